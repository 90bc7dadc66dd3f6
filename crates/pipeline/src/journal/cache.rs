//! Uses a stream as a size-bounded cache of the newest messages, as the built-in NATS of `waljet serve` does. Readers
//! get older messages from the outbox and the *journal*, the index of published events in PostgreSQL. The journal's
//! *pages* cover the sequences from its *floor* on.
//!
//! ```text
//!  sequences:  1 ········ floor ─────────────── first ─────────── end of the pages ─────── last
//!              expired          only in the database    in both                    only in the stream
//! ```
//!
//! - `fill` limits a refill (restoring lost messages from the journal) to the newest events.
//! - `credits` limits how much the sink task publishes between two checks of the size.
//! - `eviction` removes the oldest messages to free capacity for the sink task.
//! - `late` is the cache's background task. It finds readers that need evicted events and cannot read the journal.
//! - `read_back` tells the sink task which of the events that its source resends were stored and then evicted.
//!
//! An *embedded consumer* is a service that uses the Rust library without a dispatcher. It can read only the stream.
//!
//! See `docs/contributing/decisions/0024`.

mod credits;
mod eviction;
mod fill;
mod late;
mod read_back;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::warn;
use waljet_event::Position;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint, shell_operand};

pub use self::credits::{Capacity, ReplayCreditSource};
pub(crate) use self::credits::{CreditSource, stored_size};
pub(super) use self::late::Observation;
use super::{Call, JournalEntry};
use crate::log_fault;

/// The size limit of a stream that is a cache, and the state of its eviction.
#[derive(Debug)]
pub struct Cache {
    capacity: Capacity,
    database: Box<dyn Backing>,
    /// The messages before this sequence were evicted, as opposed to deleted by a user.
    evicted_before: AtomicU64,
    /// Whether the sink task should evict even if it is idle.
    is_crowded: AtomicBool,
    /// The reader that keeps the cache above its limit, if any.
    holder: watch::Sender<Option<EvictionBlocker>>,
    /// The evicted events that an embedded consumer needs, if any.
    shortfall: watch::Sender<Option<Shortfall>>,
    /// The last reader that began after older events were evicted.
    late_reader: watch::Sender<Option<LateReader>>,
    /// NATS consumers created up to this time need no warning: nothing was evicted yet, or they were already reported.
    clients_known_until: AtomicI64,
    /// Whether a non-transient fault was logged since the last eviction.
    has_warned: AtomicBool,
    /// The embedded consumers that existed before the first eviction, or were reported since then.
    known_embedded: OnceLock<Mutex<BTreeSet<String>>>,
    /// The position from which the sink task first read the stream back.
    first_read_back_from: OnceLock<Position>,
}

/// The database behind a cache.
pub trait Backing: Debug + Send + Sync {
    /// Reads the positions of all readers. After any fault other than an [`Action::Retry`], nothing is evicted.
    fn readers(&self) -> Call<'_, Vec<ReaderPosition>>;

    /// Returns the lowest ack floor among the durable consumers that a refill restores. They read only the stream.
    fn lowest_ack_floor(&self) -> Call<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns for each entry whether a table has the row of its event.
    fn has_rows<'a>(&'a self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>>;
}

/// The position of a consumer or a target (a webhook endpoint). The slowest reader sorts first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReaderPosition {
    /// The reader needs no message up to this sequence.
    pub done_to: u64,
    /// `consumer` or `target`.
    pub kind: String,
    /// The name of the consumer or target.
    pub name: String,
    /// Whether the reader is an embedded consumer, which cannot read the journal.
    pub reads_only_stream: bool,
    /// The replays whose copies it accepts.
    pub replays: Vec<String>,
}

/// Evicted events that an embedded consumer needs. Messages cannot be prepended, so only a new stream can provide them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// The name of the consumer.
    pub consumer: String,
    /// The sequences of the events.
    pub sequences: Range<u64>,
}

/// A reader that cannot use the journal, and that started after older events were evicted. Scripts rely on the field
/// names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LateReader {
    /// The name of the consumer.
    pub name: String,
    /// How the consumer can get the evicted events.
    pub hint: Hint,
}

impl LateReader {
    /// Says who may miss events.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("consumer {:?} reads only the built-in store, which lacked older events when it began", self.name)
    }
}

/// A reader that prevents eviction, and so keeps a cache above its limit. Scripts rely on the field names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct EvictionBlocker {
    /// `consumer` or `target`; or `journal`, without a name, if no reader could get the messages back.
    pub kind: String,
    /// The name of the consumer or target.
    pub name: String,
    reason: BlockerReason,
}

/// Why the database cannot give a message to a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum BlockerReason {
    /// The reader is an embedded consumer.
    NoDispatcher,
    /// The reader is a durable consumer of NATS.
    Durable,
    /// The message is a replayed copy, which the journal cannot rebuild.
    Replay,
    /// The outbox has no row for the message.
    NoRow,
    /// The journal has no page for the message.
    NoPage,
}

impl EvictionBlocker {
    /// Says who needs the messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let why = match self.reason {
            BlockerReason::NoDispatcher => "is behind, and cannot read from PostgreSQL without a dispatcher",
            BlockerReason::Durable => "is a durable consumer of NATS, and is behind",
            BlockerReason::Replay => "still needs the copies of a replay",
            BlockerReason::NoRow => "still needs events that have no row in the outbox",
            BlockerReason::NoPage => "lacks some messages",
        };
        let who = if self.reason == BlockerReason::NoPage {
            "the journal".to_owned()
        } else {
            format!("{} {:?}", self.kind, self.name)
        };
        format!("{who} {why}, so the built-in store grows beyond serve.max_store")
    }

    /// Returns a hint on how to let the eviction continue.
    #[must_use]
    pub fn hint(&self) -> Hint {
        let remove = match self.reason {
            BlockerReason::NoPage => {
                return hint!("to see which messages the journal covers, run: {}", command("check"));
            }
            BlockerReason::Durable => format!("nats consumer rm STREAM {}", shell_operand(&self.name)).into(),
            _ => command(format!("{}s remove {}", self.kind, shell_operand(&self.name))),
        };
        hint!("wait for it to catch up, or remove it if it is no longer needed: {}", remove)
    }
}

impl Cache {
    /// Creates a cache without connecting to any server.
    #[must_use]
    pub fn new(capacity: Capacity, database: impl Backing + 'static) -> Self {
        Self {
            capacity,
            database: Box::new(database),
            evicted_before: AtomicU64::new(0),
            is_crowded: AtomicBool::new(false),
            holder: watch::Sender::new(None),
            shortfall: watch::Sender::new(None),
            late_reader: watch::Sender::new(None),
            clients_known_until: AtomicI64::new(0),
            has_warned: AtomicBool::new(false),
            known_embedded: OnceLock::new(),
            first_read_back_from: OnceLock::new(),
        }
    }

    /// Watches which reader keeps the cache above its limit.
    #[must_use]
    pub fn holder(&self) -> watch::Receiver<Option<EvictionBlocker>> {
        self.holder.subscribe()
    }

    /// Watches which evicted events an embedded consumer needs.
    #[must_use]
    pub fn shortfall(&self) -> watch::Receiver<Option<Shortfall>> {
        self.shortfall.subscribe()
    }

    /// Watches which reader last started after older events had been evicted.
    #[must_use]
    pub fn late_reader(&self) -> watch::Receiver<Option<LateReader>> {
        self.late_reader.subscribe()
    }

    /// Exempts the NATS consumers that were created up to this time from the warning about evicted events.
    pub fn trust_clients_until(&self, time: waljet_event::Timestamp) {
        self.clients_known_until.fetch_max(time.0, Ordering::Relaxed);
    }

    /// Returns whether an idle sink task should evict: a replay may be filling the stream, or a reader may have caught
    /// up.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Returns the first sequence that was not evicted, in a stream that began at `first` when it was last seen.
    pub(super) fn beginning(&self, first: u64) -> u64 {
        first.max(self.evicted_before.load(Ordering::Relaxed))
    }

    /// Reads the positions of all readers. The first call remembers which embedded consumers exist.
    async fn readers(&self) -> Result<Vec<ReaderPosition>, Fault> {
        let readers = self.database.readers().await?;
        let embedded = readers.iter().filter(|reader| reader.reads_only_stream);
        self.known_embedded.get_or_init(|| Mutex::new(embedded.map(|reader| reader.name.clone()).collect()));
        Ok(readers)
    }

    /// Publishes what blocks the eviction, and warns if nothing did before.
    fn report(&self, holder: Option<EvictionBlocker>) {
        if self.holder.send_replace(holder.clone()).is_none()
            && let Some(holder) = holder
        {
            warn!(hint = %holder.hint().printed(), "{}", holder.describe());
        }
    }

    /// Turns a non-transient fault into `None`, because letting the store grow is better than blocking events.
    fn tolerate_permanent_fault<T>(&self, result: Result<T, Fault>) -> Result<Option<T>, Fault> {
        match result {
            Err(fault) if fault.action != Action::Retry => {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    log_fault!(warn, fault, "the built-in store keeps all events, also beyond serve.max_store");
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

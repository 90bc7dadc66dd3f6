//! A stream that has only the newest messages. Its readers get the others from the journal and the outbox.
//!
//! ```text
//!  sequences:  1 ········ floor ─────────────── first ─────────── end of the pages ─────── last
//!              expired          only in the database    in both                    only in the stream
//! ```
//!
//! - `fill` lets a refill begin near the end.
//! - `eviction` makes room for the lane.
//! - `late` finds the readers that cannot read the journal, and have come too late for evicted events.
//! - `read_back` tells the lane about the evicted events that its source sends again.
//!
//! See `docs/contributing/decisions/0024`.

mod eviction;
mod fill;
mod late;
mod read_back;
mod room;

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

pub use self::room::{Capacity, ReplayRoom};
pub(crate) use self::room::{Room, stored_size};
use super::{Call, Entry, StreamState};
use crate::log_fault;

/// The limit of a stream that is a cache, and what keeps it above that.
#[derive(Debug)]
pub struct Cache {
    capacity: Capacity,
    database: Box<dyn Backing>,
    /// The messages before this sequence were evicted, and nobody has deleted them.
    evicted_before: AtomicU64,
    /// Whether an idle lane should make room.
    is_crowded: AtomicBool,
    holder: watch::Sender<Option<Holder>>,
    shortfall: watch::Sender<Option<Shortfall>>,
    late_reader: watch::Sender<Option<LateReader>>,
    /// The consumers of NATS that were created up to this time have found all events, or were noticed.
    clients_known_until: AtomicI64,
    has_warned: AtomicBool,
    /// The crates without a dispatcher that were there before the first eviction, or were noticed since then.
    known_crates: OnceLock<Mutex<BTreeSet<String>>>,
    /// Where the first generation has read the stream back from.
    first_from: OnceLock<Position>,
}

/// The database behind a cache.
pub trait Backing: Debug + Send + Sync {
    /// Reads how far the readers have come. After a fault that is no [`Action::Retry`], nothing is evicted.
    fn readers(&self) -> Call<'_, Vec<ReaderPosition>>;

    /// Returns the lowest ack floor among the durable consumers that a refill restores. They read only the stream.
    fn lowest_ack_floor(&self) -> Call<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns for each entry whether a table has the row of its event.
    fn has_rows<'a>(&'a self, entries: &'a [Entry]) -> Call<'a, Vec<bool>>;
}

/// How far a consumer or a target has come. The slowest one is the least.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReaderPosition {
    /// It needs no message up to this sequence.
    pub done_to: u64,
    /// `consumer` or `target`.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// Whether it is a crate without a dispatcher, which cannot read the journal.
    pub reads_only_stream: bool,
    /// The replays whose copies it accepts.
    pub replays: Vec<String>,
}

/// Evicted events that a crate without a dispatcher needs. A stream cannot grow at its front, so only a new one helps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// The name of the consumer.
    pub consumer: String,
    /// The sequences of the events.
    pub sequences: Range<u64>,
}

/// A reader of the stream alone that has begun while the stream lacked kept events. Scripts rely on the member names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LateReader {
    /// The name of the consumer.
    pub name: String,
    /// How it gets those events.
    pub hint: Hint,
}

impl LateReader {
    /// Says who may miss events.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("consumer {:?} reads only the built-in store, which lacked older events when it began", self.name)
    }
}

/// A reader that keeps a cache above its limit. Scripts rely on the member names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Holder {
    /// `consumer` or `target`; or `journal`, without a name, if no reader could get the messages back.
    pub kind: String,
    /// Its name.
    pub name: String,
    reason: Reason,
}

/// Why the database cannot give a message to a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Reason {
    NoDispatcher,
    Durable,
    Replay,
    NoRow,
    NoPage,
}

impl Holder {
    /// Says who needs the messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let why = match self.reason {
            Reason::NoDispatcher => "is behind, and cannot read from PostgreSQL without a dispatcher",
            Reason::Durable => "is a durable consumer of NATS, and is behind",
            Reason::Replay => "still needs the copies of a replay",
            Reason::NoRow => "still needs events that have no row in the outbox",
            Reason::NoPage => "lacks some messages",
        };
        let who = if self.reason == Reason::NoPage {
            "the journal".to_owned()
        } else {
            format!("{} {:?}", self.kind, self.name)
        };
        format!("{who} {why}, so the built-in store grows beyond serve.max_store")
    }

    /// Says how to end that.
    #[must_use]
    pub fn hint(&self) -> Hint {
        let remove = match self.reason {
            Reason::NoPage => return hint!("to see which ones it has: {}", command("check")),
            Reason::Durable => format!("nats consumer rm STREAM {}", shell_operand(&self.name)).into(),
            _ => command(format!("{}s remove {}", self.kind, shell_operand(&self.name))),
        };
        hint!("let it catch up; if nobody needs it: {}", remove)
    }
}

impl Cache {
    /// Connects to nothing.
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
            known_crates: OnceLock::new(),
            first_from: OnceLock::new(),
        }
    }

    /// Returns a view of the reader that keeps it above its limit.
    #[must_use]
    pub fn holder(&self) -> watch::Receiver<Option<Holder>> {
        self.holder.subscribe()
    }

    /// Returns a view of the evicted events that a reader cannot get.
    #[must_use]
    pub fn shortfall(&self) -> watch::Receiver<Option<Shortfall>> {
        self.shortfall.subscribe()
    }

    /// Returns a view of the last reader that has begun too late.
    #[must_use]
    pub fn late_reader(&self) -> watch::Receiver<Option<LateReader>> {
        self.late_reader.subscribe()
    }

    /// Exempts the NATS consumers that were created up to this time from the warning about evicted events.
    pub fn trust_clients_until(&self, time: waljet_event::Timestamp) {
        self.clients_known_until.fetch_max(time.0, Ordering::Relaxed);
    }

    /// Returns whether an idle lane should make room: a replay may fill the stream, or a holder may have caught up.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Takes the present state of the stream.
    pub(super) fn observe(&self, state: &StreamState) {
        let has_room = self.capacity.has_room(state);
        self.is_crowded.store(!has_room, Ordering::Relaxed);
        if has_room {
            self.report(None);
        }
    }

    /// Returns the first sequence that was not evicted, in a stream that began at `first` when it was last seen.
    pub(super) fn beginning(&self, first: u64) -> u64 {
        first.max(self.evicted_before.load(Ordering::Relaxed))
    }

    async fn readers(&self) -> Result<Vec<ReaderPosition>, Fault> {
        let readers = self.database.readers().await?;
        let crates = readers.iter().filter(|reader| reader.reads_only_stream);
        self.known_crates.get_or_init(|| Mutex::new(crates.map(|reader| reader.name.clone()).collect()));
        Ok(readers)
    }

    fn report(&self, holder: Option<Holder>) {
        if self.holder.send_replace(holder.clone()).is_none()
            && let Some(holder) = holder
        {
            warn!(hint = %holder.hint().printed(), "{}", holder.describe());
        }
    }

    /// Turns a fault that may last into `None`: a growing store is better than events that stand still.
    fn unless_lasting<T>(&self, result: Result<T, Fault>) -> Result<Option<T>, Fault> {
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

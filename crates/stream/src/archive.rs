//! The second source of messages: the journal and the outbox, which can give the event at any kept sequence.
//!
//! ```text
//!  1 ········ floor ───────────────── first of the store ─────── end of the journal ─────── last of the store
//!  gone       read from the archive   read from the store
//! ```

#![allow(clippy::disallowed_methods, reason = "this is the reader of the archive")]

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use waljet_fault::Fault;

use crate::read_ahead::ReadAhead;
use crate::{Absences, Message, StreamPosition};

/// The kept events of a stream whose store in NATS is only a cache of the newest ones.
///
/// The store may evict its oldest messages at any moment, up to the archive's end. The archive must know of a deletion
/// before its sequence is evicted. No call changes anything, and each can be cancelled.
pub trait Archive: Debug + Send + Sync {
    /// Returns the name of the stream.
    fn stream(&self) -> &str;

    /// Reads which sequences it has. `None` if no relay has begun the journal yet.
    fn extent(&self) -> BoxFuture<'_, Result<Option<Extent>, Fault>>;

    /// Reads the beginning of a range, as far as its limits of count and size allow.
    fn read(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>>;

    /// Like [`read`](Self::read), for a reader that ignores the payloads.
    fn headers(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
        self.read(range)
    }

    /// Like [`read`](Self::read), without the rows. Each message has [only its id](crate::reader::Detail::Ids).
    fn ids(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>>;

    /// Finds the first event at or after a sequence, whether or not its row exists.
    fn position_from(&self, sequence: u64) -> BoxFuture<'_, Result<Option<StreamPosition>, Fault>> {
        Box::pin(async move { Ok(first_id(self, sequence).await?.map(|message| message.position)) })
    }
}

/// Reads the id of the first event at or after a sequence.
pub(crate) async fn first_id(archive: &(impl Archive + ?Sized), sequence: u64) -> Result<Option<Message>, Fault> {
    let mut range = sequence..=sequence;
    loop {
        let Excerpt { messages, last, .. } = archive.ids(range.clone()).await?;
        if !messages.is_empty() || last < *range.start() {
            return Ok(messages.into_iter().next());
        }
        range = last + 1..=u64::MAX;
    }
}

/// The sequences of an archive.
#[derive(Clone, Debug, Default)]
pub struct Extent {
    /// When the first stream with these sequences was created, as NATS writes it.
    pub history: String,
    /// The last sequence.
    pub end: u64,
    /// The first sequence, and the empty ones after it.
    pub absences: Absences,
}

/// What an archive has at consecutive sequences.
#[derive(Clone, Debug, Default)]
pub struct Excerpt {
    /// The messages as a refill would store them, in order. A deleted one is never among them.
    pub messages: Vec<Message>,
    /// The ranges without a message that the [`Extent`] does not explain. Usually, their rows are gone.
    pub lost: Vec<(u64, u64)>,
    /// The last of the sequences. It is before the range that was asked for if the archive ends there.
    pub last: u64,
}

/// An archive, and what its readers remember so that they need not ask again.
#[derive(Debug)]
pub(crate) struct SharedArchive {
    pub(crate) archive: Arc<dyn Archive>,
    /// The floor is at least this.
    pub(crate) floor: AtomicU64,
    /// The last [lost](Excerpt::lost) sequence that a search has found.
    pub(crate) last_lost: AtomicU64,
    pub(crate) read_ahead: Mutex<ReadAhead>,
}

impl SharedArchive {
    pub(crate) fn new(archive: Arc<dyn Archive>) -> Arc<Self> {
        Arc::new(Self { archive, floor: AtomicU64::new(1), last_lost: AtomicU64::new(0), read_ahead: Mutex::default() })
    }
}

//! The archive: a fallback source for messages that NATS has evicted. It rebuilds the event at any retained sequence
//! from PostgreSQL: from the outbox table, and from the *journal*, the relay's record of the event at each sequence.
//!
//! The *store* is the part of the stream that NATS still holds. The *floor* is the first retained sequence.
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
use crate::{Absences, Message};

/// The retained events of a stream whose store in NATS only caches the newest ones.
///
/// The store may evict its oldest messages at any time, up to the end of the archive. Invariant: the archive learns of
/// a deletion before that sequence is evicted. All methods are read-only and cancel safe.
pub trait Archive: Debug + Send + Sync {
    /// Returns the name of the stream.
    fn stream(&self) -> &str;

    /// Reads which sequences the archive covers. `None` if no relay has started the journal yet.
    fn extent(&self) -> BoxFuture<'_, Result<Option<Extent>, Fault>>;

    /// Reads the beginning of `range`, up to the archive's limits on count and size.
    fn read(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>>;

    /// Like [`read`](Self::read), for a reader that ignores the payloads.
    fn headers(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
        self.read(range)
    }

    /// Like [`read`](Self::read), but without reading outbox rows. Each message has [only its
    /// id](crate::reader::Detail::Ids).
    fn ids(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>>;
}

/// Reads the id of the first event at or after a sequence. It tries that one sequence first, and then reads on until it
/// finds an event or the archive ends.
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

/// The sequences that an archive covers.
#[derive(Clone, Debug, Default)]
pub struct Extent {
    /// When the first stream with these sequences was created, as NATS writes it.
    pub history: String,
    /// The last sequence.
    pub end: u64,
    /// The first retained sequence, and the empty sequences after it.
    pub absences: Absences,
}

/// The contents of an archive for a run of consecutive sequences.
#[derive(Clone, Debug, Default)]
pub struct Excerpt {
    /// The messages in order, in the form in which the relay would restore them. Deleted messages are never included.
    pub messages: Vec<Message>,
    /// Inclusive ranges that have no message for a reason not listed in the [`Extent`], usually because the outbox rows
    /// were deleted.
    pub lost: Vec<(u64, u64)>,
    /// The last sequence that this excerpt covers. It is below the requested range if the archive ends before that
    /// range.
    pub last: u64,
}

/// An archive, with the caches that its readers share.
#[derive(Debug)]
pub(crate) struct SharedArchive {
    pub(crate) archive: Arc<dyn Archive>,
    /// A cached lower bound of the archive's floor. It saves a query if the floor cannot matter to a reader.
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

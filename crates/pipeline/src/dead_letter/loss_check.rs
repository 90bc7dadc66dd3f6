//! Detects a dead-letter store that was restored to an older state, or wiped, while the checkpoint (the relay's saved
//! position) survived.
//!
//! A dead letter may be the only trace of its event, because the event's position is confirmed. So the dead-letter
//! store has a monotonic write counter, which is copied to the checkpoint's store before the events count as handled.
//! If the counter is below that copy, dead letters were lost. That is reported as a gap (events may be missing).

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_fault::{Action, Fault};

use super::{DeadLetter, DeadLetterOutcome, DeadLetters, KnownDeadLetters, OpenDeadLetter};
use crate::diagnosis::stream_mark::stream_went_back;
use crate::{Checkpoint, Checkpoints, Confirmed, Replace, StreamMark};

/// The placeholder for the stream's name in the copy of the count. No stream can have this name.
const NO_STREAM: &str = "dead letters";

/// A dead-letter store with a write counter that is stored, and lost, together with the dead letters.
pub trait Counted: DeadLetters {
    /// Reads the write counter; 0 if none was written, or the store does not exist.
    fn count(&self) -> impl Future<Output = Result<u64, Fault>> + Send;

    /// Sets the write counter.
    fn set_count(&self, count: u64) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// Wraps a dead-letter store, and fails its requests with a gap once it has lost dead letters.
#[derive(Debug)]
pub struct LossChecked<D, C> {
    store: D,
    /// Keeps the copy of the count, in the form of a checkpoint.
    count_copy: C,
    /// The name of the stream that the dead letters are for. A count that was copied for another stream is ignored.
    stream: String,
    clock: fn() -> Timestamp,
    /// The highest count that the store is known to have had.
    highest_count: AtomicU64,
}

impl<D: Counted, C: Checkpoints> LossChecked<D, C> {
    /// Watches a store. `count_copy` must not be used for anything else.
    #[must_use]
    pub fn new(store: D, count_copy: C, stream: &str, clock: fn() -> Timestamp) -> Self {
        Self { store, count_copy, stream: stream.to_owned(), clock, highest_count: AtomicU64::new(0) }
    }

    /// Returns the store itself.
    pub fn store(&self) -> &D {
        &self.store
    }

    /// Reads the copy of the count; 0 if there is none for this stream.
    async fn copied_count(&self) -> Result<u64, Fault> {
        let mark = ignore_missing_store(self.count_copy.load().await)?.and_then(|copy| copy.stream);
        Ok(mark.filter(|mark| mark.created == self.stream).map_or(0, |mark| mark.last_sequence))
    }

    /// Saves the copy of the count as a dummy checkpoint. Its stream mark carries the count in `last_sequence`, and the
    /// stream's name in `created`.
    async fn copy_count(&self, count: u64) -> Result<(), Fault> {
        let (stream, created) = (NO_STREAM.to_owned(), self.stream.clone());
        let stream = Some(StreamMark { stream, created, last_sequence: count, event: None });
        let dummy_position = Confirmed { history: History { system_id: 0, timeline: 0 }, lsn: Lsn::ZERO };
        let copy = Checkpoint { stream, ..Checkpoint::new(dummy_position, (self.clock)()) };
        ignore_missing_store(self.count_copy.save(&copy, Replace::Anything).await)
    }

    /// Returns the store's count. Fails with a gap if it is below the highest known count.
    async fn checked_count(&self) -> Result<u64, Fault> {
        let count = self.store.count().await?;
        let known = self.highest_count.fetch_max(count, Ordering::Relaxed);
        if count >= known {
            return Ok(count);
        }
        Err(stream_went_back(format!(
            "the dead letters of stream {:?} went back to an earlier state: their store had counted {known} writes, \
             but now has {count}",
            self.stream
        )))
    }
}

/// Ignores a missing store for the counter's copy: the relay can run without a checkpoint store, and has warned of it.
fn ignore_missing_store<T: Default>(result: Result<T, Fault>) -> Result<T, Fault> {
    result.or_else(|fault| if fault.action == Action::Halt { Ok(T::default()) } else { Err(fault) })
}

impl<D: Counted, C: Checkpoints + 'static> DeadLetters for LossChecked<D, C> {
    fn name(&self) -> &'static str {
        self.store.name()
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        // Reload the copy instead of trusting the count in memory: another relay may have accepted a loss meanwhile.
        self.highest_count.store(self.copied_count().await?, Ordering::Relaxed);
        self.checked_count().await?;
        self.store.load(since, ids).await
    }

    async fn put(&self, dead_letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        let count = self.checked_count().await? + 1;
        let open = self.store.put(dead_letters).await?;
        self.store.set_count(count).await?;
        self.highest_count.fetch_max(count, Ordering::Relaxed);
        self.copy_count(count).await?;
        Ok(open)
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        self.checked_count().await?;
        self.store.decisions().await
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        // Check for a loss first. Otherwise a lost dead letter would look as if an operator had removed it.
        self.checked_count().await?;
        self.store.take(numbers, sequence).await
    }

    async fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), Fault> {
        self.store.settle(outcomes).await
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        self.store.published().await
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        self.store.set_published(mark).await
    }

    async fn went_back(&self) -> Result<bool, Fault> {
        Ok(self.copied_count().await? > self.store.count().await?)
    }

    async fn accept_loss(&self) -> Result<(), Fault> {
        if self.went_back().await? {
            self.copy_count(self.store.count().await?).await?;
        }
        Ok(())
    }

    async fn forget(&self, keep: Duration, keep_payload: Duration) -> Result<(), Fault> {
        self.store.forget(keep, keep_payload).await
    }
}

//! The bounded queue between the socket reader and the pipeline. Its limit in bytes provides backpressure: while the
//! queue is full, the reader stops reading from the socket.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;
use waljet_event::{Lsn, Timestamp};
use waljet_pgoutput::PgOutputMessage;

/// The memory that a frame needs besides its bytes.
pub(crate) const FRAME_OVERHEAD: usize = 64;

/// Frames that were read together.
#[derive(Debug, Default)]
pub(crate) struct FrameBatch {
    /// The frames.
    pub(crate) frames: Vec<Received>,
    /// The size of the frames in bytes, which counts towards the [`Budget`].
    pub(crate) bytes: usize,
}

impl FrameBatch {
    /// Returns the commit time of the last transaction that begins here.
    pub(crate) fn last_commit_time(&self) -> Option<Timestamp> {
        let begin = self.frames.iter().rev().find_map(|frame| match frame {
            Received::Message { data, .. } if data.first() == Some(&b'B') => Some(data),
            _ => None,
        })?;
        let Ok(PgOutputMessage::Begin(begin)) = PgOutputMessage::decode(begin.clone()) else { return None };
        Some(begin.commit_time)
    }
}

/// A message received from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// One message of `pgoutput`, not decoded yet.
    Message {
        /// The server's position when it sent this.
        wal_end: Lsn,
        /// The message.
        data: Bytes,
    },
    /// The number of changes of other tables that were dropped from a streamed transaction at this point.
    Unrelated { count: u64 },
    /// The server has sent everything that was committed before this position, and the publication watcher has verified
    /// that no rows were skipped.
    Keepalive {
        /// The position.
        wal_end: Lsn,
    },
}

/// The limit for received bytes that the pipeline has not taken. A message that is larger than the limit is still
/// accepted.
#[derive(Debug)]
pub(crate) struct Budget {
    used: AtomicUsize,
    freed: Notify,
    limit: usize,
}

impl Budget {
    /// Creates an empty budget.
    pub(crate) fn new(limit: usize) -> Self {
        Self { used: AtomicUsize::new(0), freed: Notify::new(), limit }
    }

    /// Releases bytes.
    pub(crate) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::AcqRel);
        self.freed.notify_one();
    }

    /// Reserves bytes, even beyond the limit.
    pub(crate) fn reserve(&self, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Whether more may be read.
    pub(crate) fn has_capacity(&self) -> bool {
        self.used.load(Ordering::Acquire) < self.limit
    }

    /// Waits until bytes were released since the last call.
    ///
    /// # Cancel safety
    ///
    /// If bytes are released during a cancelled call, the next call returns at once.
    pub(crate) async fn freed(&self) {
        self.freed.notified().await;
    }
}

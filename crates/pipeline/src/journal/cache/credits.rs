//! Backpressure for a stream that is a size-bounded cache: limits how much the sink task may publish before the cache's
//! size is checked again.
//!
//! This is credit-based flow control. A *credit* is a number of bytes that the sink task may send without looking at
//! the size of the stream. When it has sent them, it waits for their acknowledgements, and asks for the next credit.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use waljet_event::Timestamp;

use crate::OutboundMessage;
use crate::journal::{Call, JournaledStream, StreamState};

const MIB: u64 = 1 << 20;
/// The upper limit of a credit. An eviction removes about two credits while the sink task waits, so a credit must not
/// grow with the cache.
const LARGEST_CREDIT: u64 = 8 * MIB;
/// The relay evicts for a replay only once a second, so a smaller credit would throttle the replay.
const SMALLEST_REPLAY_CREDIT: u64 = MIB / 4;
/// How often a replay polls for free capacity, and after how many polls it continues anyway.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLLS: u32 = 150;

/// The maximum total size of the messages in a cache, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Capacity(pub u64);

impl Capacity {
    /// The stream has all kept events.
    pub const ALL: Self = Self(u64::MAX);

    /// Returns the capacity at which the files of nats-server stay within `bytes`.
    ///
    /// A file has up to 8 MiB. The server compacts it only when it has at least 2 MiB and half of it is evicted, and
    /// copies the remainder to do so. In addition, the last message of a credit can exceed the credit by 1 MiB.
    #[must_use]
    pub fn of_directory(bytes: u64) -> Self {
        Self(bytes.saturating_sub(10 * MIB).max(bytes.saturating_sub(5 * MIB) / 3))
    }

    /// Returns the size of one credit: an eighth of the capacity, up to a limit.
    pub(super) fn credit(self) -> u64 {
        (self.0 / 8).clamp(1, LARGEST_CREDIT)
    }

    /// Returns whether there is space for two credits, one for the relay and one for a replay. A stream with a single
    /// message always has capacity, since the newest message is never evicted.
    pub(super) fn has_capacity(self, state: &StreamState) -> bool {
        state.bytes + 2 * self.credit() <= self.0 || state.first >= state.last
    }

    /// Estimates the first sequence to keep, so that a full stream gets space for four credits.
    pub(super) fn wanted_first(self, state: &StreamState) -> u64 {
        let excess = (state.bytes + 4 * self.credit()).saturating_sub(self.0);
        let average = (state.bytes / (state.last + 1 - state.first)).max(1);
        (state.first + excess.div_ceil(average)).min(state.last)
    }
}

/// Returns an upper bound for a message's size in the stream, including its framing and the sink's headers.
pub(crate) fn stored_size(message: &OutboundMessage) -> u64 {
    (message.subject.as_str().len() + message.headers.as_str().len() + message.payload.len()) as u64 + 200
}

/// Grants credits to the sink task.
pub(crate) trait CreditSource: Debug + Send + Sync {
    /// Returns the next credit, once the stream has capacity for it or none can be freed. The call may be cancelled.
    fn credit(&self, now: Timestamp) -> Call<'_, u64>;
}

/// Gives credits to a replay. It evicts nothing, and waits for the relay to do so.
#[derive(Debug)]
pub struct ReplayCreditSource {
    stream: Box<dyn JournaledStream>,
    capacity: Capacity,
    /// The polls since the stream last had capacity. They are limited, because a reader can block eviction
    /// indefinitely.
    polls: AtomicU32,
}

impl ReplayCreditSource {
    /// Creates a credit source without connecting to any server.
    #[must_use]
    pub fn new(stream: impl JournaledStream + 'static, capacity: Capacity) -> Self {
        Self { stream: Box::new(stream), capacity, polls: AtomicU32::new(0) }
    }
}

impl CreditSource for ReplayCreditSource {
    fn credit(&self, _: Timestamp) -> Call<'_, u64> {
        Box::pin(async move {
            let credit = self.capacity.credit().max(SMALLEST_REPLAY_CREDIT);
            while !self.capacity.has_capacity(&self.stream.state().await?) {
                if self.polls.fetch_add(1, Ordering::Relaxed) >= MAX_POLLS {
                    return Ok(credit);
                }
                sleep(CAPACITY_POLL_INTERVAL).await;
            }
            self.polls.store(0, Ordering::Relaxed);
            Ok(credit)
        })
    }
}

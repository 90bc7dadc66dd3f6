//! How much a lane may publish to a cache.
//!
//! This is credit-based flow control. A *credit* is a number of bytes that the lane may send without looking at the size
//! of the stream. When it has sent them, it waits for their acknowledgements, and asks for the next credit.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use waljet_event::Timestamp;

use crate::OutboundMessage;
use crate::journal::{Call, JournaledStream, StreamState};

const MIB: u64 = 1 << 20;
/// The lane waits while about two credits are evicted, so they must not grow with the cache.
const LARGEST_CREDIT: u64 = 8 * MIB;
/// The relay makes room for a replay only once a second.
const SMALLEST_REPLAY_CREDIT: u64 = MIB / 4;
/// The pause between two looks of a replay, and how many it takes before it stops waiting.
const LOOK: Duration = Duration::from_millis(100);
const LOOKS: u32 = 150;

/// The most bytes of messages in a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Capacity(pub u64);

impl Capacity {
    /// The stream has all kept events.
    pub const ALL: Self = Self(u64::MAX);

    /// Returns the capacity with which the files of nats-server stay within so many bytes.
    ///
    /// A file has up to 8 MiB. Evicted messages stay in it until they are half of it, and it has 2 MiB. The server then
    /// copies the rest. Beside that, the last message of a credit can exceed it by 1 MiB.
    #[must_use]
    pub fn of_folder(bytes: u64) -> Self {
        Self(bytes.saturating_sub(10 * MIB).max(bytes.saturating_sub(5 * MIB) / 3))
    }

    pub(super) fn credit(self) -> u64 {
        (self.0 / 8).clamp(1, LARGEST_CREDIT)
    }

    /// Returns whether both the relay and a replay can use a credit. The newest message always stays.
    pub(super) fn has_room(self, state: &StreamState) -> bool {
        state.bytes + 2 * self.credit() <= self.0 || state.first >= state.last
    }

    /// Estimates where a stream without room should begin.
    pub(super) fn wanted_first(self, state: &StreamState) -> u64 {
        let excess = (state.bytes + 4 * self.credit()).saturating_sub(self.0);
        let average = (state.bytes / (state.last + 1 - state.first)).max(1);
        (state.first + excess.div_ceil(average)).min(state.last)
    }
}

/// Returns at least the bytes that a message takes in the stream, with its record and the headers of the sink.
pub(crate) fn stored_size(message: &OutboundMessage) -> u64 {
    (message.subject.as_str().len() + message.headers.as_str().len() + message.payload.len()) as u64 + 200
}

/// Where a lane gets its credits.
pub(crate) trait Room: Debug + Send + Sync {
    /// Returns the next one, when the stream has room for it or cannot get any. The call may be cancelled.
    fn credit(&self, now: Timestamp) -> Call<'_, u64>;
}

/// Gives credits to a replay. It evicts nothing, and waits for the relay to do so.
#[derive(Debug)]
pub struct ReplayRoom {
    stream: Box<dyn JournaledStream>,
    capacity: Capacity,
    /// The looks since the stream last had room. A reader may hold its messages for as long as it likes.
    looks: AtomicU32,
}

impl ReplayRoom {
    /// Connects to nothing.
    #[must_use]
    pub fn new(stream: impl JournaledStream + 'static, capacity: Capacity) -> Self {
        Self { stream: Box::new(stream), capacity, looks: AtomicU32::new(0) }
    }
}

impl Room for ReplayRoom {
    fn credit(&self, _: Timestamp) -> Call<'_, u64> {
        Box::pin(async move {
            let credit = self.capacity.credit().max(SMALLEST_REPLAY_CREDIT);
            while !self.capacity.has_room(&self.stream.state().await?) {
                if self.looks.fetch_add(1, Ordering::Relaxed) >= LOOKS {
                    return Ok(credit);
                }
                sleep(LOOK).await;
            }
            self.looks.store(0, Ordering::Relaxed);
            Ok(credit)
        })
    }
}

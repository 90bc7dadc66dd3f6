//! Reads fast data in large blocks, which saves CPU time on both sides.
//!
//! The server writes each message to the socket at once. If the kernel wakes the reader for each message of a few hundred bytes, this costs more
//! than decoding the message. So while data arrives fast, the kernel wakes the reader only when a whole block is in the buffer (`SO_RCVLOWAT`,
//! `socket(7)`). If no block arrives in a few milliseconds, the reader takes what is there.
//!
//! With small transactions, sending a message costs the server more than making it. While the receive buffer is full, the server collects
//! messages and sends them together. So the receive buffer is small, and the reader pauses after it has emptied the buffer. A read that returns
//! little data shows that the buffer is empty.
//!
//! If the reader cannot read for a longer time, the buffer must become large again. Linux drops packets that do not fit into a full buffer. These
//! packets also acknowledge our statuses. Without them no status arrives, and the server ends the session after `wal_sender_timeout`.

use std::time::Duration;

use tokio::time::Instant;

use super::receive_buffer::ReceiveBuffer;

/// Data is fast from this many bytes per second: about 15,000 transactions with one small row.
const FAST: f64 = 8.0 * 1024.0 * 1024.0;
/// Data must be fast for this time before the reader waits for blocks.
const FAST_AFTER: Duration = Duration::from_millis(5);
/// Data must be slow for this time before the reader stops waiting for blocks. It is longer, since on a busy machine either side may pause for some
/// milliseconds.
const SLOW_AFTER: Duration = Duration::from_millis(25);
/// The size of a block.
const BLOCK: usize = 32 * 1024;
/// The longest time to wait for a block.
const BLOCK_TIMEOUT: Duration = Duration::from_millis(5);
/// The reader waits at most for the time in which this many bytes arrive. This is enough for the server to collect messages.
const COLLECTED: f64 = 128.0 * 1024.0;
/// Messages are small up to this average size. `Begin` and `Commit` have about 50 bytes.
const SMALL: usize = 320;
/// Messages are large from this average size. For large messages, a small buffer costs more than it saves.
const LARGE: usize = 1024;
/// If a read returns less than this, the buffer is empty.
const EMPTY: usize = 8 * 1024;
/// If the reader cannot read for this time, the buffer becomes large. This is longer than a delay of the broker's disk, and much shorter than any
/// useful `wal_sender_timeout`.
const BLOCKED_LIMIT: Duration = Duration::from_millis(500);
/// The size of the receive buffer at first.
const SMALL_BUFFER: usize = 32 * 1024;
/// Its size for large messages: the largest size that Linux allows by default.
const LARGE_BUFFER: usize = 208 * 1024;

/// Decides when to read, by the speed of the data.
#[derive(Debug)]
pub(crate) struct ReadPacing {
    since: Instant,
    bytes: usize,
    messages: usize,
    fast: bool,
    small_messages: bool,
    block_timeout: Duration,
    /// Whether the receive buffer is small.
    small_buffer: bool,
    /// How many bytes must be in the buffer before the kernel wakes the reader.
    wake_threshold: usize,
    /// The time of the last data, while the reader waits for a block or pauses.
    waiting_since: Option<Instant>,
    pauses: bool,
    /// Since when the reader cannot read, because the consumer is slow. Only set while the receive buffer is small.
    blocked_since: Option<Instant>,
}

impl ReadPacing {
    pub(crate) fn new(now: Instant, stream: &impl ReceiveBuffer) -> Self {
        let small_buffer = stream.set_size(SMALL_BUFFER);
        Self {
            since: now,
            bytes: 0,
            messages: 0,
            fast: false,
            small_messages: false,
            block_timeout: BLOCK_TIMEOUT,
            small_buffer,
            wake_threshold: 1,
            waiting_since: None,
            pauses: false,
            blocked_since: None,
        }
    }

    /// Records a read of this many bytes and complete messages.
    pub(crate) fn read(&mut self, bytes: usize, messages: usize, now: Instant, stream: &impl ReceiveBuffer) {
        self.bytes += bytes;
        self.messages += messages;
        let span = now.duration_since(self.since);
        if span >= if self.fast { SLOW_AFTER } else { FAST_AFTER } {
            let rate = self.bytes as f64 / span.as_secs_f64();
            self.fast = rate >= FAST;
            self.block_timeout = BLOCK_TIMEOUT.min(Duration::from_secs_f64(COLLECTED / rate.max(FAST)));
            self.small_messages = self.bytes <= self.messages * SMALL;
            if self.small_buffer && self.fast && self.bytes >= self.messages * LARGE {
                // The buffer stays large: data that was sent for a large buffer does not fit into a small one.
                self.small_buffer = !stream.set_size(LARGE_BUFFER);
            }
            (self.since, self.bytes, self.messages) = (now, 0, 0);
        }
        let collects = self.small_buffer && self.fast && self.small_messages;
        self.pauses = collects && bytes < EMPTY;
        self.set_wake_threshold(if self.fast && !collects { BLOCK } else { 1 }, stream);
        self.waiting_since = (self.pauses || self.wake_threshold > 1).then_some(now);
    }

    /// Returns whether the reader should not read until [`next_update`](Self::next_update).
    pub(crate) fn pauses(&self) -> bool {
        self.pauses
    }

    /// Returns when to call [`update`](Self::update).
    pub(crate) fn next_update(&self) -> Option<Instant> {
        let still = self.blocked_since.map(|since| since + BLOCKED_LIMIT);
        self.waiting_since.map(|last| last + self.block_timeout).into_iter().chain(still).min()
    }

    /// Ends the wait for a block after its time. Makes the receive buffer large if the reader was not allowed to read (`may_read`) for too long.
    pub(crate) fn update(&mut self, now: Instant, may_read: bool, stream: &impl ReceiveBuffer) {
        if self.waiting_since.is_some_and(|last| last + self.block_timeout <= now) {
            self.stop(stream);
        }
        self.blocked_since = (self.small_buffer && !may_read).then(|| self.blocked_since.unwrap_or(now));
        if self.blocked_since.is_some_and(|since| since + BLOCKED_LIMIT <= now) {
            // The buffer stays large: data that was sent for a large buffer does not fit into a small one.
            stream.remove_limit();
            (self.small_buffer, self.blocked_since) = (false, None);
        }
    }

    /// Reads every byte at once again, because the last answers of a server are short.
    pub(crate) fn stop(&mut self, stream: &impl ReceiveBuffer) {
        (self.pauses, self.waiting_since) = (false, None);
        self.set_wake_threshold(1, stream);
    }

    fn set_wake_threshold(&mut self, bytes: usize, stream: &impl ReceiveBuffer) {
        if std::mem::replace(&mut self.wake_threshold, bytes) != bytes {
            stream.set_wake_threshold(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The last values that were set.
    #[derive(Default)]
    struct Recorded {
        set_wake_threshold: Cell<usize>,
        set_size: Cell<usize>,
        remove_limit: Cell<bool>,
    }

    impl ReceiveBuffer for Recorded {
        fn set_wake_threshold(&self, bytes: usize) {
            self.set_wake_threshold.set(bytes);
        }

        fn set_size(&self, bytes: usize) -> bool {
            self.set_size.set(bytes);
            true
        }

        fn remove_limit(&self) {
            self.remove_limit.set(true);
        }
    }

    #[test]
    fn blocks_are_waited_for_while_data_comes_fast_and_no_longer() {
        let (begin, stream) = (Instant::now(), Recorded::default());
        let mut pacing = ReadPacing::new(begin, &stream);
        let at = |millis| begin + Duration::from_millis(millis);
        // A thousand events per second.
        for millis in 0..20 {
            pacing.read(600, 3, at(millis), &stream);
        }
        assert_eq!((stream.set_wake_threshold.get(), pacing.next_update()), (0, None));
        for millis in 20..30 {
            pacing.read(20_000, 40, at(millis), &stream);
        }
        assert_eq!(
            (stream.set_wake_threshold.get(), pacing.next_update(), pacing.pauses()),
            (BLOCK, Some(at(34)), false)
        );
        pacing.update(at(33), true, &stream);
        assert_eq!(stream.set_wake_threshold.get(), BLOCK);
        pacing.update(at(34), true, &stream);
        assert_eq!((stream.set_wake_threshold.get(), pacing.next_update()), (1, None));
        // After a pause of some milliseconds, data is still fast.
        pacing.read(1_500, 3, at(36), &stream);
        assert_eq!((stream.set_wake_threshold.get(), pacing.next_update()), (BLOCK, Some(at(41))));
        pacing.update(at(41), true, &stream);
        pacing.read(1_500, 3, at(60), &stream);
        assert_eq!((stream.set_wake_threshold.get(), pacing.next_update()), (1, None));
    }

    #[test]
    fn a_block_is_waited_for_no_longer_than_several_take_to_come() {
        let (begin, stream) = (Instant::now(), Recorded::default());
        let mut pacing = ReadPacing::new(begin, &stream);
        let last = begin + FAST_AFTER;
        pacing.read(BLOCK * 20, 1_000, last, &stream);
        let wait = pacing.next_update().map(|at| at - last);
        assert!(wait.is_some_and(|wait| (FAST_AFTER / 20..BLOCK_TIMEOUT / 2).contains(&wait)), "{wait:?}");
    }

    #[test]
    fn small_messages_gather_at_the_server_and_large_ones_have_room() {
        let (begin, stream) = (Instant::now(), Recorded::default());
        let mut pacing = ReadPacing::new(begin, &stream);
        let at = |millis| begin + Duration::from_millis(millis);
        for millis in 0..10 {
            pacing.read(20_000, 120, at(millis), &stream);
        }
        // The buffer was not empty after the last read.
        assert_eq!((pacing.pauses(), pacing.next_update(), stream.set_wake_threshold.get()), (false, None, 0));
        pacing.read(5_000, 30, at(10), &stream);
        assert!(pacing.pauses());
        pacing.update(at(15), true, &stream);
        assert_eq!((pacing.pauses(), stream.set_size.get()), (false, SMALL_BUFFER));
        for millis in 15..60 {
            pacing.read(if millis % 2 == 0 { 60_000 } else { 5_000 }, 3, at(millis), &stream);
        }
        assert_eq!((pacing.pauses(), stream.set_size.get()), (false, LARGE_BUFFER));
    }

    #[test]
    fn a_reader_that_is_frozen_keeps_more_than_little() {
        let (begin, stream) = (Instant::now(), Recorded::default());
        let mut pacing = ReadPacing::new(begin, &stream);
        // Short interruptions do not count.
        for (millis, may_read) in [(0, false), (490, false), (510, true), (520, false), (1019, false)] {
            pacing.update(begin + Duration::from_millis(millis), may_read, &stream);
        }
        assert!(!stream.remove_limit.get());
        assert_eq!(pacing.next_update(), Some(begin + Duration::from_millis(1020)));
        pacing.update(begin + Duration::from_millis(1020), false, &stream);
        assert_eq!((stream.remove_limit.get(), pacing.next_update()), (true, None));
    }
}

//! Adaptive read batching: at high data rates, reads the socket in large blocks, which saves CPU time on both sides.
//!
//! The server writes each message to the socket at once. For small messages, sending a packet costs the server more
//! than producing the message. But while our receive buffer is full, TCP flow control makes the server's kernel collect
//! messages and send them together. So the receive buffer is kept barely larger than the round trip requires, and at
//! high data rates the reader pauses whenever no message is queued at the server.
//!
//! With large messages, or without a small buffer, there are no pauses. Instead, the kernel wakes the reader only when
//! a whole *block* is in the buffer (`SO_RCVLOWAT`, `socket(7)`). If no block arrives within a few milliseconds, the
//! reader reads what is there.
//!
//! The socket reader calls `message` for each message, `read` after each read, and `update` before it waits. There is a
//! *backlog* if the server sends transactions long after their commit. Latency then hardly matters, so pauses may be
//! much longer.
//!
//! If the reader cannot read for a longer time, the buffer must become large again. Linux drops packets that do not fit
//! into a full buffer, and those packets also carry the TCP acknowledgements of our status updates. Without the
//! acknowledgements, no status update reaches the server, which then ends the session after `wal_sender_timeout`.

mod length;
mod queue;

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Timestamp;

use self::length::PauseLength;
use self::queue::{QueueState, ServerQueue};
use super::receive_buffer::{ReceiveBuffer, SMALL_BUFFER};

/// The rate, in bytes per second, from which reads are batched: about 15,000 transactions with one small row.
const FAST_RATE: f64 = 8.0 * 1024.0 * 1024.0;
/// The rate from which reads are batched during a backlog. A slow server only exceeds this rate after it has begun to
/// collect messages.
const FAST_BACKLOG_RATE: f64 = FAST_RATE / 4.0;
/// The rate must be high for this long before batching starts.
const FAST_RATE_WINDOW: Duration = Duration::from_millis(5);
/// The rate must be low for this long before batching stops. This window is longer, since on a busy machine either side
/// may stall for some milliseconds.
const SLOW_RATE_WINDOW: Duration = Duration::from_millis(25);
/// How many bytes the kernel collects before it wakes the reader, when reads are batched without pauses.
const BLOCK: usize = 32 * 1024;
/// The longest wait for a block, and the longest pause without a backlog.
const MAX_BLOCK_DELAY: Duration = Duration::from_millis(5);
/// There is a backlog if the server sends transactions this long after their commit.
const BACKLOG_THRESHOLD: Duration = Duration::from_millis(500);
/// The longest pause with a backlog.
const MAX_BACKLOG_DELAY: Duration = Duration::from_millis(150);
/// A wait lasts at most as long as the server needs to write this many small buffers or blocks. The server's send
/// buffer usually has room for that much.
const BUFFERS_PER_WAIT: usize = 4;
/// From this average size in bytes, messages count as large, and a small buffer costs more than it saves.
const LARGE_MESSAGE_BYTES: usize = 1024;
/// If the reader cannot read for this long, the buffer becomes large. This is longer than a stall of nats-server's
/// disk, and much shorter than any useful `wal_sender_timeout`.
const BLOCKED_THRESHOLD: Duration = Duration::from_millis(500);
/// If messages wait at the server for this time although the reader is ready for them, the buffer is too small for the
/// network.
const STARVED_THRESHOLD: Duration = Duration::from_secs(2);
/// Passing on a batch takes less than this, unless the consumer is slow.
const HANDOVER_THRESHOLD: Duration = Duration::from_millis(1);
/// A server with a shorter round trip is on this machine. Its socket can hold the messages of two pauses.
const LOCAL_ROUND_TRIP_THRESHOLD: Duration = Duration::from_micros(50);
/// The throughput, in bytes per second, for which the small buffer is sized. No server decodes small messages faster.
const SMALL_BUFFER_THROUGHPUT: f64 = 128.0 * 1024.0 * 1024.0;
/// A larger buffer than this would not fill during a pause.
const LARGEST_SMALL_BUFFER: usize = 1024 * 1024;

/// The result of one read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Read {
    pub(crate) bytes: usize,
    /// The number of complete messages.
    pub(crate) messages: usize,
    /// The commit time of the last transaction that began in them.
    pub(crate) committed: Option<Timestamp>,
}

/// Decides when to read from the socket, based on the data rate.
#[derive(Debug)]
pub(crate) struct ReadPacing {
    /// The start of the current window for measuring the rate. `bytes` and `messages` are counted since then.
    since: Instant,
    bytes: usize,
    messages: usize,
    /// Whether the rate of the last window was high enough for batching.
    fast: bool,
    /// Whether the server sends transactions long after their commit.
    backlog: bool,
    /// Whether the server is on this machine.
    is_local: bool,
    /// The length of a pause, or the time limit for a block.
    wait: Duration,
    /// The size of the receive buffer while it is kept small; `None` if the kernel chooses the size.
    small_buffer: Option<usize>,
    /// Whether the data rate fills the small buffer during a pause. Only then does a pause make the server send larger
    /// packets.
    fills_during_pause: bool,
    queue: ServerQueue,
    length: PauseLength,
    /// When the server wrote the last message of the current read.
    written: Option<Timestamp>,
    /// How many bytes must be in the buffer before the kernel wakes the reader.
    wake_threshold: usize,
    /// The end of the pause, or of the wait for a block.
    waits_until: Option<Instant>,
    /// Whether the reader must not read until `waits_until`.
    pauses: bool,
    /// Since when the reader cannot read, because the pipeline is slow. Only set while the receive buffer is small.
    blocked_since: Option<Instant>,
    /// Since when every message has been queued at the server although the reader could read, and the bytes read since.
    starved: Option<(Instant, usize)>,
}

impl ReadPacing {
    pub(crate) fn new(now: Instant, stream: &impl ReceiveBuffer) -> Self {
        let round_trip = stream.round_trip();
        let size =
            round_trip.map(|round_trip| SMALL_BUFFER + (SMALL_BUFFER_THROUGHPUT * round_trip.as_secs_f64()) as usize);
        Self {
            since: now,
            bytes: 0,
            messages: 0,
            fast: false,
            backlog: false,
            is_local: round_trip.is_some_and(|round_trip| round_trip < LOCAL_ROUND_TRIP_THRESHOLD),
            wait: MAX_BLOCK_DELAY,
            small_buffer: size.filter(|size| *size <= LARGEST_SMALL_BUFFER && stream.set_size(*size)),
            fills_during_pause: false,
            queue: ServerQueue::new(now, round_trip.unwrap_or_default()),
            length: PauseLength::new(),
            written: None,
            wake_threshold: 1,
            waits_until: None,
            pauses: false,
            blocked_since: None,
            starved: None,
        }
    }

    /// Records when the server wrote a message.
    #[inline]
    pub(crate) fn message(&mut self, written: Timestamp) {
        self.written = Some(written);
        self.length.message(written);
    }

    /// Records a read, after its messages, and decides whether to pause or to wait for a block before the next one.
    pub(crate) fn read(&mut self, read: Read, now: Instant, stream: &impl ReceiveBuffer) {
        let written = self.written.take();
        self.bytes += read.bytes;
        self.messages += read.messages;
        if let (Some(written), Some(committed)) = (written, read.committed) {
            self.backlog = written.0.saturating_sub(committed.0) >= BACKLOG_THRESHOLD.as_micros() as i64;
        }
        // Measure the rate once per window. During batching, a window spans at least four pauses, to average over them.
        let window = if self.fast { SLOW_RATE_WINDOW.max(4 * self.wait) } else { FAST_RATE_WINDOW };
        if now - self.since >= window {
            self.adapt(now, stream);
        }
        if !self.backlog {
            self.wait = self.wait.min(MAX_BLOCK_DELAY);
        }
        // During a local backlog, pause even though some messages are still queued at the server. They fill the buffer
        // at once, so the server does not send single messages at the start of the pause.
        let allowed_queueing = if self.backlog && self.is_local { self.length.of(self.wait) } else { Duration::ZERO };
        let queue_state = written.map(|written| self.queue.arrived(written, now, allowed_queueing));
        self.detect_starvation(queue_state, read.bytes, now, stream);
        // Batch by pausing if a pause fills the small buffer, and otherwise by waiting for a block.
        self.pauses = self.fills_during_pause && queue_state == Some(QueueState::Short);
        self.set_wake_threshold(if self.fast && !self.fills_during_pause { BLOCK } else { 1 }, stream);
        self.waits_until = if self.pauses {
            Some(now + self.length.begin(self.wait, self.queue.server_time(now)))
        } else {
            (self.wake_threshold > 1).then_some(now + self.wait)
        };
    }

    /// Makes the buffer large if messages keep waiting at the server although the reader reads all it can. The small
    /// buffer then limits the throughput. `queue_state` is `None` after a read without a complete message.
    fn detect_starvation(
        &mut self,
        queue_state: Option<QueueState>,
        bytes_read: usize,
        now: Instant,
        stream: &impl ReceiveBuffer,
    ) {
        match (queue_state, self.small_buffer) {
            (Some(QueueState::Waiting) | None, Some(size)) => {
                let (since, bytes) = self.starved.get_or_insert((now, 0));
                *bytes += bytes_read;
                if *since + STARVED_THRESHOLD <= now && *bytes > BUFFERS_PER_WAIT * size {
                    self.remove_limit(stream);
                }
            }
            _ => self.starved = None,
        }
    }

    /// Ends a window: computes its data rate, and from that whether to batch and how long to wait between reads.
    fn adapt(&mut self, now: Instant, stream: &impl ReceiveBuffer) {
        let rate = self.bytes as f64 / (now - self.since).as_secs_f64();
        let (fast_rate, max_pause) =
            if self.backlog { (FAST_BACKLOG_RATE, MAX_BACKLOG_DELAY) } else { (FAST_RATE, MAX_BLOCK_DELAY) };
        // How long the server needs to write this many bytes.
        let time_for = |bytes: usize| Duration::from_secs_f64(bytes as f64 / rate.max(fast_rate));
        self.fast = rate >= fast_rate;
        let has_large_messages = self.bytes >= self.messages * LARGE_MESSAGE_BYTES;
        if self.fast && has_large_messages {
            self.remove_limit(stream);
        }
        let filling_buffer_size = self.small_buffer.filter(|size| self.fast && time_for(*size) < max_pause);
        self.fills_during_pause = filling_buffer_size.is_some();
        self.wait = match filling_buffer_size {
            // A low rate may be the result of long pauses, and must not make them ever longer.
            Some(size) => {
                Duration::from_secs_f64((BUFFERS_PER_WAIT * size) as f64 / rate.max(2.0 * FAST_RATE)).min(max_pause)
            }
            None => time_for(BUFFERS_PER_WAIT * BLOCK).min(MAX_BLOCK_DELAY),
        };
        (self.since, self.bytes, self.messages) = (now, 0, 0);
    }

    /// Returns whether the reader should not read until [`next_update`](Self::next_update).
    pub(crate) fn pauses(&self) -> bool {
        self.pauses
    }

    /// Returns when to call [`update`](Self::update).
    pub(crate) fn next_update(&self) -> Option<Instant> {
        let blocked_deadline = self.blocked_since.map(|since| since + BLOCKED_THRESHOLD);
        self.waits_until.into_iter().chain(blocked_deadline).min()
    }

    /// Ends a wait after its time. Makes the receive buffer large if the reader was not allowed to read (`may_read`)
    /// for too long.
    pub(crate) fn update(&mut self, now: Instant, may_read: bool, stream: &impl ReceiveBuffer) {
        if self.waits_until.is_some_and(|until| until <= now) {
            self.stop(stream);
        }
        // The messages are queued because the consumer is slow, not because the buffer is too small.
        if self.blocked_since.is_some_and(|since| since + HANDOVER_THRESHOLD <= now) {
            self.starved = None;
        }
        self.blocked_since = (self.small_buffer.is_some() && !may_read).then(|| self.blocked_since.unwrap_or(now));
        if self.blocked_since.is_some_and(|since| since + BLOCKED_THRESHOLD <= now) {
            self.remove_limit(stream);
        }
    }

    /// Stops batching, because the server's final responses are too short to fill a block.
    pub(crate) fn stop(&mut self, stream: &impl ReceiveBuffer) {
        (self.pauses, self.waits_until) = (false, None);
        self.set_wake_threshold(1, stream);
    }

    /// Makes the buffer large. It stays so: data that was sent for a large buffer does not fit into a small one.
    fn remove_limit(&mut self, stream: &impl ReceiveBuffer) {
        if self.small_buffer.take().is_some() {
            stream.remove_limit();
            (self.fills_during_pause, self.blocked_since, self.wait) = (false, None, self.wait.min(MAX_BLOCK_DELAY));
        }
    }

    fn set_wake_threshold(&mut self, bytes: usize, stream: &impl ReceiveBuffer) {
        if std::mem::replace(&mut self.wake_threshold, bytes) != bytes {
            stream.set_wake_threshold(bytes);
        }
    }
}

#[cfg(test)]
mod tests;

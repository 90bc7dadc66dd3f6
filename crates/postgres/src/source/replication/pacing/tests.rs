//! Tests with a simulated server and network. No real time passes.

use std::cell::Cell;
use std::collections::VecDeque;

use super::*;

const STEP_INTERVAL: Duration = Duration::from_micros(20);
const MILLI: Duration = Duration::from_millis(1);

/// A fake socket that records the last values that were set.
#[derive(Default)]
struct Socket {
    round_trip: Option<Duration>,
    wake_threshold: Cell<usize>,
    size: Cell<Option<usize>>,
}

impl ReceiveBuffer for Socket {
    fn set_wake_threshold(&self, bytes: usize) {
        self.wake_threshold.set(bytes);
    }

    fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    fn set_size(&self, bytes: usize) -> bool {
        self.size.set(Some(bytes));
        true
    }

    fn remove_limit(&self) {
        self.size.set(None);
    }
}

/// The simulated server and network. Times are in steps of `STEP_INTERVAL`.
#[derive(Clone, Copy)]
struct Load {
    /// How long the simulation runs.
    steps: u32,
    /// The time between two messages, and their size in bytes.
    every: u32,
    size: usize,
    /// The network latency in one direction.
    one_way: u32,
    /// The round trip that the kernel reports at the start; `None` for the real one.
    first_round_trip: Option<Duration>,
    /// How long after their commit the server writes messages.
    lag: Duration,
    /// The speed of the server's clock relative to ours.
    clock: f64,
    /// The bytes that can wait in the server's socket.
    capacity: usize,
}

/// 25 MB per second from the same data center.
const LOAD: Load = Load {
    steps: 200_000,
    every: 1,
    size: 500,
    one_way: 12,
    first_round_trip: None,
    lag: Duration::ZERO,
    clock: 1.0,
    capacity: usize::MAX,
};

/// The results of one simulation.
#[derive(Debug, Default)]
struct Measurement {
    /// The share of messages that were sent in a packet of their own.
    alone: f64,
    /// The longest delay of a message beyond the network latency, in the second half of the simulation.
    delay: Duration,
    /// The steps in which the server could not write.
    stopped: u32,
    reads: u32,
    /// Whether the receive buffer was still small at the end.
    small_buffer: bool,
}

/// Simulates a server that writes messages, TCP flow control, and a reader that follows `ReadPacing`.
fn simulate(load: Load) -> Measurement {
    let socket =
        Socket { round_trip: load.first_round_trip.or(Some(STEP_INTERVAL * 2 * load.one_way)), ..Socket::default() };
    let (begin, mut seen) = (Instant::now(), Measurement::default());
    let mut pacing = ReadPacing::new(begin, &socket);
    // A message is identified by the step in which it was written. `queue` has those that wait in the server's socket.
    // `sent` has (step written, step of arrival) for those that are sent and unread. `freed` has the steps in which the
    // server learns that a message was read, which makes room in the receive window.
    let (mut queue, mut sent, mut freed) = (VecDeque::new(), VecDeque::<(u32, u32)>::new(), VecDeque::new());
    for step in 0..load.steps {
        let now = begin + STEP_INTERVAL * step;
        let has_capacity = queue.len() * load.size < load.capacity;
        seen.stopped += u32::from(!has_capacity);
        queue.extend((has_capacity && step % load.every == 0).then_some(step));
        freed.drain(..freed.partition_point(|at| *at <= step));
        // The server sends as much as the receive window allows.
        while socket.size.get().is_none_or(|size| (sent.len() + freed.len()) * load.size < size)
            && let Some(written) = queue.pop_front()
        {
            seen.alone += f64::from(u32::from(written == step) * load.every) / f64::from(load.steps);
            sent.push_back((written, step + load.one_way));
        }
        pacing.update(now, true, &socket);
        let messages = sent.partition_point(|(_, arrives)| *arrives <= step);
        if pacing.pauses() || messages * load.size < socket.wake_threshold.get().max(1) {
            continue;
        }
        if step > load.steps / 2 {
            seen.delay = seen.delay.max(STEP_INTERVAL * (step - sent[0].0 - load.one_way));
        }
        // The clocks differ by years.
        let time = |step: u32| Timestamp((1 << 49) + (STEP_INTERVAL * step).mul_f64(load.clock).as_micros() as i64);
        sent.range(..messages).for_each(|(written, _)| pacing.message(time(*written)));
        let committed = Some(Timestamp(time(sent[messages - 1].0).0 - load.lag.as_micros() as i64));
        pacing.read(Read { bytes: messages * load.size, messages, committed }, now, &socket);
        freed.extend(sent.drain(..messages).map(|_| step + load.one_way));
        seen.reads += 1;
    }
    Measurement { small_buffer: socket.size.get().is_some(), ..seen }
}

#[test]
fn at_a_low_rate_each_message_is_read_at_once() {
    for (one_way, every) in [(1, 50), (12, 50), (125, 50), (12, 5)] {
        let seen = simulate(Load { every, one_way, ..LOAD });
        assert_eq!((seen.delay, seen.small_buffer), (Duration::ZERO, true), "{one_way}");
    }
}

#[test]
fn a_backlog_of_small_messages_is_sent_together_and_the_reader_keeps_up() {
    // Each latency has its own limit for the share of messages that are sent alone.
    for (one_way, alone) in [(1, 0.05), (12, 0.4), (125, 0.4)] {
        let seen = simulate(Load { one_way, lag: BACKLOG_THRESHOLD, ..LOAD });
        assert!(
            seen.alone < alone && seen.delay < MAX_BACKLOG_DELAY + 10 * MILLI && seen.small_buffer,
            "{one_way}: {seen:?}"
        );
    }
}

#[test]
fn without_a_backlog_fast_data_is_delayed_by_one_short_wait() {
    for one_way in [1, 12, 125] {
        let seen = simulate(Load { one_way, ..LOAD });
        assert!(seen.delay <= MAX_BLOCK_DELAY + MILLI && seen.reads < LOAD.steps / 10, "{one_way}: {seen:?}");
    }
}

#[test]
fn pauses_hardly_stop_a_server_whose_socket_is_small() {
    for one_way in [1, 12] {
        let seen = simulate(Load { one_way, capacity: 64 * 1024, lag: BACKLOG_THRESHOLD, ..LOAD });
        assert!(seen.stopped < LOAD.steps / 6, "{one_way}: {seen:?}");
    }
}

#[test]
fn clocks_that_drift_neither_end_the_pauses_nor_add_to_the_delay() {
    for clock in [0.9996, 1.0004] {
        let seen = simulate(Load { steps: 1_000_000, one_way: 4, clock, ..LOAD });
        assert!(
            seen.alone < 0.6 && seen.delay <= MAX_BLOCK_DELAY + 2 * MILLI && seen.small_buffer,
            "{clock}: {seen:?}"
        );
    }
}

#[test]
fn a_network_that_has_become_slower_gets_a_large_buffer() {
    let seen = simulate(Load { steps: 300_000, one_way: 250, first_round_trip: Some(STEP_INTERVAL), ..LOAD });
    assert!(!seen.small_buffer && seen.delay <= MAX_BLOCK_DELAY, "{seen:?}");
}

#[test]
fn large_messages_and_distant_servers_get_a_large_buffer_and_are_read_in_blocks() {
    for load in [Load { size: 2_000, ..LOAD }, Load { one_way: 1_000, ..LOAD }] {
        let seen = simulate(load);
        assert!(!seen.small_buffer && seen.reads < load.steps / 10 && seen.delay < 2 * MILLI, "{seen:?}");
    }
}

#[test]
fn blocks_are_waited_for_while_data_comes_fast_and_no_longer() {
    let (begin, socket) = (Instant::now(), Socket::default());
    let mut pacing = ReadPacing::new(begin, &socket);
    let at = |millis| begin + MILLI * millis;
    let read = |bytes| Read { bytes, messages: 3, ..Read::default() };
    for millis in 0..10 {
        pacing.read(read(20_000), at(millis), &socket);
    }
    assert_eq!((socket.wake_threshold.get(), pacing.next_update(), pacing.pauses()), (BLOCK, Some(at(14)), false));
    pacing.update(at(13), true, &socket);
    assert_eq!(socket.wake_threshold.get(), BLOCK);
    pacing.update(at(14), true, &socket);
    assert_eq!((socket.wake_threshold.get(), pacing.next_update()), (1, None));
    // After a pause of some milliseconds, data is still fast.
    pacing.read(read(1_500), at(16), &socket);
    assert_eq!((socket.wake_threshold.get(), pacing.next_update()), (BLOCK, Some(at(21))));
    pacing.read(read(1_500), at(40), &socket);
    assert_eq!((socket.wake_threshold.get(), pacing.next_update()), (1, None));
}

#[test]
fn a_reader_that_cannot_read_for_long_gets_a_large_buffer() {
    let (begin, socket) = (Instant::now(), Socket { round_trip: Some(MILLI), ..Socket::default() });
    let mut pacing = ReadPacing::new(begin, &socket);
    // Short interruptions do not count.
    for (millis, may_read) in [(0, false), (490, false), (510, true), (520, false), (1019, false)] {
        pacing.update(begin + MILLI * millis, may_read, &socket);
    }
    assert!(socket.size.get().is_some());
    assert_eq!(pacing.next_update(), Some(begin + MILLI * 1020));
    pacing.update(begin + MILLI * 1020, false, &socket);
    assert_eq!((socket.size.get(), pacing.next_update()), (None, None));
}

//! Buffers the messages that follow a *hole* (a jump in the stream's sequence numbers) until the hole is known to be
//! harmless.
//!
//! A reader receives only the messages of its subjects, so most holes are messages for others. But a hole can also be
//! an event that was deleted or has expired, and then no later event of the same aggregate may be processed. So the
//! messages after a hole wait here until NATS confirms that the stream still has the messages in the hole.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};
use waljet_stream::{Broker, Event, Refused};

use super::ready;
use crate::rules::Position;
use crate::rules::gap::{GapDetector, Seen};

/// The maximum number of buffered messages, and of their bytes.
const MAX_MESSAGES: usize = 2_000;
const MAX_BYTES: usize = 4 << 20;
/// The minimum interval between checks. If every message follows a hole, many messages share one check.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The delay after a failed check, which is also the maximum interval between checks.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The response from NATS about the holes up to sequence `read`.
pub(super) struct HoleCheck {
    pub(super) read: u64,
    pub(super) seen: Result<Seen, Refused>,
    took: Duration,
}

/// The buffered messages, and the check that they wait for.
pub(super) struct Holes {
    waiting: VecDeque<(Position, Event)>,
    bytes: usize,
    check: Option<BoxFuture<'static, HoleCheck>>,
    next_check: Instant,
}

impl Holes {
    pub(super) fn new() -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, check: None, next_check: Instant::now() }
    }

    pub(super) fn has_buffered_messages(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= MAX_MESSAGES || self.bytes >= MAX_BYTES
    }

    pub(super) fn push(&mut self, position: Position, event: Event) {
        self.bytes += event.size();
        self.waiting.push_back((position, event));
    }

    /// Returns whether a message waits, and no hole before it still has to be checked.
    pub(super) fn can_pop(&self, read_state: &GapDetector) -> bool {
        self.waiting.front().is_some_and(|(position, _)| position.sequence <= read_state.checked())
    }

    pub(super) fn pop(&mut self) -> Option<(Position, Event)> {
        self.waiting.pop_front().inspect(|(_, event)| self.bytes -= event.size())
    }

    /// Asks the stream about the holes, if there are any and no request is under way.
    pub(super) fn begin_check(&mut self, read_state: &GapDetector, broker: &Broker) {
        let checked = read_state.checked();
        let read = read_state.read();
        if checked == read || self.check.is_some() {
            return;
        }
        let broker = broker.clone();
        let begin = self.next_check.max(Instant::now());
        self.check = Some(Box::pin(async move {
            if begin > Instant::now() {
                sleep_until(begin).await;
            }
            let seen = broker.inspect_ahead(Position::default(), checked, u64::MAX).await;
            HoleCheck { read, seen, took: begin.elapsed() }
        }));
    }

    /// Waits for the response to the pending check. Cancel safe.
    pub(super) async fn response(&mut self) -> HoleCheck {
        let check = ready(self.check.as_mut()).await;
        // Listing many deleted messages is slow, and NATS must have time for other work.
        let pause = if check.seen.is_ok() { check.took.clamp(MIN_CHECK_INTERVAL, RETRY_DELAY) } else { RETRY_DELAY };
        self.check = None;
        self.next_check = Instant::now() + pause;
        check
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::Arc;

    use waljet_fault::Fault;
    use waljet_stream::{Archive, Excerpt, Extent, PackedHeaders};

    use super::*;

    fn event(bytes: usize) -> Event {
        Event::from_parts("1".into(), "a".into(), PackedHeaders::new(&[("A", "b")]), vec![0; bytes].into())
    }

    #[test]
    fn a_message_waits_until_the_hole_before_it_is_checked() {
        let (mut holes, mut read_state) = (Holes::new(), GapDetector::new(Position::new(1, 0)));
        read_state.received(3);
        holes.push(Position::new(3, 0), event(0));
        assert!(holes.has_buffered_messages() && !holes.can_pop(&read_state));
        read_state.check_holes(3, &Seen::default()).unwrap();
        assert!(holes.can_pop(&read_state));
        assert_eq!((holes.pop().unwrap().0.sequence, holes.has_buffered_messages()), (3, false));
    }

    #[test]
    fn waiting_messages_are_limited_by_count_and_by_bytes() {
        for (count, bytes) in [(MAX_MESSAGES, 0), (2, MAX_BYTES / 2)] {
            let mut holes = Holes::new();
            (0..count).for_each(|_| holes.push(Position::default(), event(bytes)));
            assert!(holes.is_full());
            let (position, first) = holes.pop().unwrap();
            assert!(!holes.is_full());
            holes.push(position, first);
            assert!(holes.is_full());
        }
    }

    #[tokio::test]
    async fn the_pause_after_a_check_is_as_long_as_the_check() {
        let (mut holes, took, before) = (Holes::new(), RETRY_DELAY / 2, Instant::now());
        holes.check = Some(Box::pin(async move { HoleCheck { read: 3, seen: Ok(Seen::default()), took } }));
        assert_eq!(holes.response().await.read, 3);
        assert!(holes.check.is_none() && (before + took..=Instant::now() + took).contains(&holes.next_check));
    }

    /// A stream of which nothing is known.
    #[derive(Debug)]
    struct Unknown;

    impl Archive for Unknown {
        fn stream(&self) -> &str {
            "S"
        }

        fn extent(&self) -> BoxFuture<'_, Result<Option<Extent>, Fault>> {
            Box::pin(async { Ok(None) })
        }

        fn read(&self, _: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
            Box::pin(async { Ok(Excerpt::default()) })
        }

        fn ids(&self, _: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
            Box::pin(async { Ok(Excerpt::default()) })
        }
    }

    #[tokio::test]
    async fn the_stream_is_asked_only_about_holes_one_request_at_a_time_and_after_the_pause() {
        let (mut holes, mut read_state) = (Holes::new(), GapDetector::new(Position::new(1, 0)));
        let (broker, pause_ends) =
            (Broker::archived(Arc::new(Unknown), vec![">".into()]), Instant::now() + RETRY_DELAY / 10);
        holes.next_check = pause_ends;
        // Sequence 2 follows the position without a hole. 4 starts a check, and 6 must not start a second one.
        for (sequence, is_asked) in [(2, false), (4, true), (6, true)] {
            read_state.received(sequence);
            holes.begin_check(&read_state, &broker);
            assert_eq!(holes.check.is_some(), is_asked);
        }
        assert_eq!(holes.response().await.read, 4);
        assert!(Instant::now() >= pause_ends);
    }
}

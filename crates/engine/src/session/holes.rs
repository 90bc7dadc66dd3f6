//! Holds back the messages that follow a hole in the stream's sequences.
//!
//! A reader gets only the messages of its subjects, so most holes are messages for others. But a hole can also be an
//! event that was deleted or has expired. A later event of the same aggregate must not take effect then. So the messages
//! after a hole wait here until the stream has confirmed that it still has the messages of the hole.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};
use waljet_stream::{Broker, Event, Refused};

use super::ready;
use crate::rules::Position;
use crate::rules::gap::{Reading, Seen};

/// The most messages that wait, and their bytes.
const MOST_MESSAGES: usize = 2_000;
const MOST_BYTES: usize = 4 << 20;
/// The shortest pause between two checks. If every message follows a hole, many of them share a check.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
/// The pause after a check that got no answer.
const AFTER_FAILURE: Duration = Duration::from_secs(1);

/// What the stream has said about the holes up to a sequence.
pub(super) struct HoleCheck {
    pub(super) read: u64,
    pub(super) seen: Result<Seen, Refused>,
    took: Duration,
}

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

    pub(super) fn holds_messages(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= MOST_MESSAGES || self.bytes >= MOST_BYTES
    }

    pub(super) fn push(&mut self, position: Position, event: Event) {
        self.bytes += event.size();
        self.waiting.push_back((position, event));
    }

    /// Returns whether a message waits, and no hole before it still has to be checked.
    pub(super) fn can_pop(&self, reading: &Reading) -> bool {
        self.waiting.front().is_some_and(|(position, _)| position.sequence <= reading.checked())
    }

    pub(super) fn pop(&mut self) -> Option<(Position, Event)> {
        self.waiting.pop_front().inspect(|(_, event)| self.bytes -= event.size())
    }

    /// Asks the stream about the holes, if there are any and no request is under way.
    pub(super) fn begin_check(&mut self, reading: &Reading, broker: &Broker) {
        let checked = reading.checked();
        let read = reading.read();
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

    /// Waits for the answer. Cancel safe.
    pub(super) async fn answer(&mut self) -> HoleCheck {
        let check = ready(self.check.as_mut()).await;
        // A stream with many deleted messages needs long to list them, and must have time for other work.
        let pause = if check.seen.is_ok() { check.took.clamp(SHORTEST_PAUSE, AFTER_FAILURE) } else { AFTER_FAILURE };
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
        let (mut holes, mut reading) = (Holes::new(), Reading::new(Position::new(1, 0)));
        reading.received(3);
        holes.push(Position::new(3, 0), event(0));
        assert!(holes.holds_messages() && !holes.can_pop(&reading));
        reading.check_holes(3, &Seen::default()).unwrap();
        assert!(holes.can_pop(&reading));
        assert_eq!((holes.pop().unwrap().0.sequence, holes.holds_messages()), (3, false));
    }

    #[test]
    fn waiting_messages_are_limited_by_count_and_by_bytes() {
        for (count, bytes) in [(MOST_MESSAGES, 0), (2, MOST_BYTES / 2)] {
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
        let (mut holes, took, before) = (Holes::new(), AFTER_FAILURE / 2, Instant::now());
        holes.check = Some(Box::pin(async move { HoleCheck { read: 3, seen: Ok(Seen::default()), took } }));
        assert_eq!(holes.answer().await.read, 3);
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
        let (mut holes, mut reading) = (Holes::new(), Reading::new(Position::new(1, 0)));
        let (broker, pause_ends) =
            (Broker::archived(Arc::new(Unknown), vec![">".into()]), Instant::now() + AFTER_FAILURE / 10);
        holes.next_check = pause_ends;
        for (sequence, is_asked) in [(2, false), (4, true), (6, true)] {
            reading.received(sequence);
            holes.begin_check(&reading, &broker);
            assert_eq!(holes.check.is_some(), is_asked);
        }
        assert_eq!(holes.answer().await.read, 4);
        assert!(Instant::now() >= pause_ends);
    }
}

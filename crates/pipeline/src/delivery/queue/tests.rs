//! The lane's rules, step by step. The simulated broker lacks the mode `fast`, and rarely meets an exact limit.

mod dead_letters;
mod opening;
mod reports;

use std::collections::VecDeque;

use tokio::time::advance;
use waljet_event::History;
use waljet_fault::{Action, Code};

use super::*;
use crate::PublisherMode::{self, Atomic, Chain, Fast, Lanes, Serial};
use crate::delivery::window::KnownId;
use crate::journal::{Journal, Source as PageSource};
use crate::testing::{
    Broker, BrokerFaults, Fence, ListSource, MemoryCheckpoints, MemoryJournal, message, monitor, options,
};
use crate::{
    Ack, Confirmed, DeadLetterOrder, IdDigest, LastCommit, Missing, RawEvent, ReadBack, Rejection, StoredEvent,
    StoredIds, WindowOptions, error,
};

const HISTORY: History = History { system_id: 7, timeline: 1 };
/// The stream's last sequence when it is opened.
const LAST: u64 = 50;

fn at(lsn: u64) -> Position {
    Position { history: HISTORY, commit_lsn: Lsn(lsn), ordinal: 0 }
}

fn server() -> Identity {
    Identity::new(HISTORY, Lsn(100))
}

fn event(lsn: u64) -> Item {
    Item::Message(Arc::new(message(at(lsn), &lsn.to_string())))
}

fn refused_row(lsn: u64, fault: Fault) -> Item {
    let raw = RawEvent {
        id: Some("row".into()),
        aggregate_type: Some("order".into()),
        aggregate_id: Some("1".into()),
        ..RawEvent::default()
    };
    Item::Refused(Box::new(RefusedEvent { position: at(lsn), commit_time: Timestamp(0), raw, fault }))
}

fn too_large() -> Fault {
    Fault::new(Code::dead_letter("too-large"), "too large")
}

fn opened(mode: PublisherMode) -> Opened {
    let (stream, created, stored, read_back) = ("S".into(), "a".into(), StoredIds::default(), ReadBack::default());
    Opened { stream, created, mode, last_sequence: LAST, tail: None, stored, read_back, max_in_flight: 8, max_batch: 3 }
}

fn with_tail(position: Position) -> Opened {
    Opened { tail: Some(StoredEvent { sequence: LAST, position }), ..opened(Chain) }
}

/// A connected queue that has a transaction with one event at each of these positions.
fn queue_of(commits: &[u64]) -> Queue {
    let (options, source) = (options(), ListSource::new(server(), VecDeque::new(), Lsn::ZERO));
    let (budget, progress) = (Arc::new(Budget::new(options.window)), watch::Sender::default());
    let links = Links { items: mpsc::channel(1).1, budget, monitor: monitor(options.window), progress };
    let mut queue = Queue::new(links, &source, &options, 0);
    queue.connected(server(), None).unwrap();
    queue.receive(commits.iter().flat_map(|lsn| [event(*lsn), Item::Mark(Lsn(lsn + 1))]));
    queue
}

impl Queue {
    fn receive(&mut self, items: impl IntoIterator<Item = Item>) {
        self.take(Some(items.into_iter().collect()), Instant::now()).unwrap();
    }

    /// Sends what may be sent, and returns the numbers of those entries.
    fn send_all(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.next().inspect(|number| self.was_sent(*number, Placement::ALONE, Instant::now())))
            .collect()
    }

    fn reopen(&mut self, opened: Opened) -> Vec<u64> {
        self.begin(opened).unwrap();
        self.send_all()
    }

    /// Lets dead letter 1, of an event at position 5, return to the end of the window.
    fn retry_dead_letter(&mut self, place: Position) {
        let (open, state) = (&mut self.dead_letters.open, crate::DeadLetterState::Retry);
        open.load(vec![crate::OpenDeadLetter { number: 1, key: None, state, reason: "too-large".into(), size: 1 }]);
        open.release(1, 100);
        let admission = open.enter(1, self.window.end()).unwrap();
        self.window.admit_dead_letter(Arc::new(message(at(5), "5")), place, admission, Instant::now());
    }

    fn store(&mut self, token: u64, sequence: u64) {
        self.acknowledged(Ack { token, sequence, duplicate: false });
    }

    fn report_duplicate(&mut self, token: u64, sequence: u64) {
        self.acknowledged(Ack { token, sequence, duplicate: true });
    }

    fn confirmed_lsn(&self) -> Option<u64> {
        self.progress.borrow().confirmed.map(|confirmed| confirmed.lsn.0)
    }

    /// Returns how many events the metrics count as stored, duplicate and skipped.
    fn counts(&self) -> [u64; 3] {
        let metrics = &self.monitor.metrics;
        [metrics.stored.get(), metrics.duplicate.get(), metrics.skipped.get()]
    }
}

#[test]
fn a_fast_batch_takes_half_the_window_and_a_repeated_event_goes_alone() {
    let mut queue = queue_of(&[10, 20, 30, 40, 50, 60]);
    assert_eq!(queue.reopen(opened(Fast)), [0, 1, 2, 3]);
    assert!(!queue.generation.sent_again && !queue.is_idle());
    assert_eq!(queue.reopen(opened(Fast)), [0]);
    queue.store(0, LAST + 1);
    assert!(queue.is_idle() && queue.generation.sent_again);
    assert_eq!(queue.send_all(), [1, 2, 3, 4]);
    assert!(queue.generation.sent_again);
    assert_eq!(queue.reopen(opened(Chain)), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn only_the_end_of_a_fast_batch_confirms_it_and_silence_causes_a_read_back() {
    let mut queue = queue_of(&[10, 20, 30]);
    queue.reopen(opened(Fast));
    queue.store(1, LAST);
    assert_eq!((queue.confirmed_lsn(), queue.window.len()), (None, 3));
    queue.store(1, LAST + 2);
    assert_eq!((queue.confirmed_lsn(), queue.counts()), (Some(21), [2, 0, 0]));
    let stream = queue.progress.borrow().stream.clone().unwrap();
    assert_eq!(
        (stream.last_sequence, stream.event),
        (LAST + 2, Some(StoredEvent { sequence: LAST + 2, position: at(20) }))
    );

    queue.store(2, LAST + 2);
    for (seconds, is_void) in [(7, false), (1, true), (1, true)] {
        advance(Duration::from_secs(seconds)).await;
        queue.check_silent_batch();
        assert_eq!(queue.generation.void, is_void);
    }
}

#[test]
fn a_duplicate_confirms_nothing_until_the_stream_shows_its_event() {
    for (token, known, counts) in [(0, KnownId::Its, [0, 1, 0]), (1, KnownId::OneOfBatch, [1, 0, 0])] {
        let mut queue = queue_of(&[10, 20]);
        queue.reopen(opened(Fast));
        queue.report_duplicate(token, LAST);
        assert!(queue.generation.void);
        assert_eq!((queue.confirmed_lsn(), queue.window.get(0).unwrap().known_id), (None, Some(known)));
        queue.found_stored(0);
        assert_eq!((queue.confirmed_lsn(), queue.counts()), (Some(11), counts));
    }
}

#[test]
fn in_a_replay_or_a_catch_up_a_duplicate_counts_as_stored() {
    for (mode, is_replay) in [(Chain, true), (Fast, false), (Serial, false)] {
        let mut queue = queue_of(&[10, 20, 30]);
        (queue.omits_refused, queue.dead_letters.options.by_id) = (is_replay, !is_replay);
        queue.reopen(opened(mode));
        queue.report_duplicate(1, LAST);
        assert_eq!((queue.confirmed_lsn(), queue.counts()), (Some(21), [1, 1, 0]), "{mode}");
        assert!(!queue.generation.has_stored && queue.stream.as_ref().unwrap().event.is_none());
        // In a chain, the third message expects a sequence for the second.
        assert_eq!((queue.generation.void, queue.allowance.permits(1)), (mode == Chain, mode == Serial), "{mode}");
    }
}

#[test]
fn a_duplicate_needs_no_read_back_only_if_the_last_one_has_shown_that_its_message_is_gone() {
    let is_confirmed = |mode, missing, lsn, sequence| {
        let mut queue = queue_of(&[lsn]);
        queue.reopen(Opened {
            read_back: ReadBack { missing, first_sequence: 40, ..ReadBack::default() },
            ..opened(mode)
        });
        queue.report_duplicate(0, sequence);
        assert_eq!(queue.generation.void, queue.confirmed_lsn().is_none());
        !queue.generation.void
    };
    let front = Some(Missing::Before(at(20)));
    assert!(is_confirmed(Chain, front, 10, LAST) && is_confirmed(Chain, Some(Missing::Between), 30, LAST));
    assert!(!is_confirmed(Chain, None, 10, LAST) && !is_confirmed(Chain, front, 10, LAST + 1));
    assert!(!is_confirmed(Chain, front, 20, 39));
    // In lanes, a former relay may have stored it before earlier events, unless it was committed after the takeover.
    assert!(is_confirmed(Lanes, front, 20, 39));
    assert!(
        !is_confirmed(Lanes, front, 20, 40)
            && !is_confirmed(Lanes, None, 20, 39)
            && !is_confirmed(Lanes, front, 100, 39)
    );
}

#[test]
fn a_stored_event_shows_that_no_later_one_was_removed() {
    let mut queue = queue_of(&[10, 20, 30, 40]);
    let read_back = ReadBack { missing: Some(Missing::Between), ..ReadBack::default() };
    queue.reopen(Opened { read_back, ..with_tail(at(35)) });
    let doubts = |queue: &Queue| [30, 40].map(|lsn| queue.generation.still_may_be_removed(&at(lsn)));
    assert_eq!(doubts(&queue), [true, true]);
    queue.found_stored(0);
    assert_eq!(doubts(&queue), [true, false]);
    for token in [1, 2] {
        queue.store(token, LAST + token);
        assert_eq!(doubts(&queue), [false, false]);
    }
}

#[test]
fn after_a_refusal_each_stored_message_allows_one_more_in_flight() {
    let mut queue = queue_of(&[10, 20, 30, 40, 50, 60, 70, 80]);
    queue.rejected(Rejection { token: Some(0), fault: Fault::new(Code::retry("full"), "full") });
    assert_eq!(queue.reopen(opened(Chain)), [0]);
    for (token, next) in [(0, [1, 2]), (1, [3, 4])] {
        queue.store(token, LAST + 1 + token);
        assert_eq!(queue.send_all(), next);
    }
}

#[test]
fn a_message_that_goes_alone_takes_its_batch_with_it() {
    let mut queue = queue_of(&[10, 20, 30]);
    queue.begin(opened(Atomic)).unwrap();
    queue.generation.go_alone();
    for (number, last) in [(0, false), (1, true)] {
        assert_eq!(queue.next(), Some(number));
        queue.was_sent(number, Placement { first: !last, last, whole: true }, Instant::now());
    }
    assert_eq!(queue.next(), None);
    queue.store(1, LAST + 2);
    assert_eq!(queue.next(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_refused_event_is_tried_again_later_unless_a_replay_omits_it() {
    let mut queue = queue_of(&[10]);
    queue.reopen(opened(Chain));
    assert_eq!(queue.rejected(Rejection { token: Some(0), fault: too_large() }).action, Action::Retry);
    assert_eq!(queue.window.get(0).unwrap().refusal.as_ref().unwrap().retry_at, Instant::now() + REFUSED_AGAIN);
    assert!(queue.shares_id(0) && queue.confirmed_lsn().is_none());
    queue.omits_refused = true;
    assert!(queue.refuse(0, too_large()) && queue.confirmed_lsn() == Some(11));
}

#[test]
fn without_dead_letters_a_blocked_lane_advises_them_unless_the_broker_names_a_limit() {
    let advises_them = |order, fault| {
        let mut queue = queue_of(&[]);
        queue.dead_letters.options.order = order;
        queue.receive([refused_row(10, fault)]);
        queue.blocked(0);
        let hint = queue.window.get(0).unwrap().refusal.as_ref().unwrap().fault.printed_hint();
        hint.is_some_and(|hint| hint.to_string().contains("dead_letter.order"))
    };
    assert!(
        advises_them(DeadLetterOrder::Halt, too_large()) && advises_them(DeadLetterOrder::Halt, outcome::same_id())
    );
    assert!(!advises_them(DeadLetterOrder::Halt, too_large().hint("raise the limit")));
    assert!(!advises_them(DeadLetterOrder::Park, too_large()));
}

#[tokio::test(start_paused = true)]
async fn durations_reach_the_metrics_after_a_second_or_when_the_window_is_empty() {
    let mut queue = queue_of(&[10, 20, 30]);
    queue.clock = || Timestamp(2_000_000);
    queue.reopen(opened(Chain));
    for (token, pause, seconds) in [(0, 0, 0.0), (1, 1, 4.0), (2, 0, 6.0)] {
        advance(Duration::from_secs(pause)).await;
        queue.store(token, LAST + 1 + token);
        assert_eq!(queue.monitor.metrics.commit_to_ack.get_sample_sum(), seconds);
    }
}

#[test]
fn nothing_is_admitted_or_confirmed_after_another_relay_has_taken_the_dead_letters() {
    let mut queue = queue_of(&[]);
    queue.dead_letters.in_transit.taken_over = true;
    queue.receive([event(10), refused_row(10, too_large()), Item::Mark(Lsn(11))]);
    assert_eq!((queue.window.len(), queue.confirmed_lsn(), queue.is_drained()), (0, None, true));
    queue.dead_letters.in_transit.left_events = true;
    assert!(!queue.is_drained());
}

#[tokio::test(start_paused = true)]
async fn a_stop_withdraws_an_unfinished_transaction_and_gives_the_others_a_limited_time() {
    let mut queue = queue_of(&[10]);
    queue.receive([event(20), event(20)]);
    queue.begin(opened(Atomic)).unwrap();
    assert_eq!((queue.next(), queue.place(0)), (Some(0), Readiness::Now(Placement::ALONE)));
    assert_eq!((queue.next(), queue.place(1)), (Some(1), Readiness::Later));
    queue.hold(1);
    queue.take(None, Instant::now()).unwrap();
    assert_eq!((queue.window.len(), queue.next()), (1, None));
    assert!(!queue.finished() && !queue.is_late());
    advance(queue.drain_timeout).await;
    assert!(queue.finished() && queue.is_late() && !queue.is_drained());
}

#[test]
fn a_stop_finishes_a_transaction_of_which_a_part_was_sent() {
    for is_stored in [false, true] {
        let mut queue = queue_of(&[]);
        queue.receive([10; 4].map(event));
        queue.begin(opened(Atomic)).unwrap();
        let part = |first, last| Readiness::Now(Placement { first, last, whole: false });
        assert_eq!(
            [0, 1, 2, 3].map(|number| queue.place(number)),
            [part(true, false), part(false, false), part(false, true), Readiness::Later]
        );
        if is_stored {
            (0..3).for_each(|number| queue.done(number));
        }
        queue.take(None, Instant::now()).unwrap();
        assert_eq!(queue.place(3), part(true, true));
    }
}

#[test]
fn a_batch_ends_before_an_event_that_must_not_be_sent() {
    let place_after = |change: fn(&mut Queue)| {
        let mut queue = queue_of(&[]);
        let second = message(Position { ordinal: 1, ..at(10) }, "second");
        queue.receive([event(10), Item::Message(Arc::new(second)), Item::Mark(Lsn(11))]);
        queue.begin(opened(Atomic)).unwrap();
        change(&mut queue);
        queue.place(0)
    };
    let cut = Readiness::Now(Placement { whole: false, ..Placement::ALONE });
    assert_eq!(place_after(|_| {}), Readiness::Now(Placement { last: false, ..Placement::ALONE }));
    assert_eq!(place_after(|queue| queue.done(1)), cut);
    assert_eq!(place_after(|queue| queue.generation.stored.through = Some(at(10))), cut);
    assert_eq!(place_after(|queue| queue.generation.stored.ids.extend([IdDigest::of("second")])), cut);
    assert_eq!(place_after(|queue| queue.dead_letters.known.ids.extend([IdDigest::of("second")])), cut);
    let blocked = place_after(|queue| assert!(!queue.refuse(1, Fault::new(Code::retry("limit"), "limit"))));
    assert_eq!(blocked, Readiness::Blocked(1));
}

#[test]
fn a_stored_id_counts_for_one_event_of_its_transaction_even_if_it_was_trimmed() {
    let mut queue = queue_of(&[10]);
    queue.receive([Item::Message(Arc::new(message(at(20), " 20 "))), refused_row(30, too_large())]);
    let entries = [0, 1, 2].map(|number| queue.window.get(number).unwrap());
    let held = |stored: &StoredIds| entries.map(|entry| stored.holds(entry));
    let ids = [IdDigest::of("10").at(Lsn(10)), IdDigest::of("20").at(Lsn(20)), IdDigest::of("row")].into();
    let mut stored = StoredIds { ids, ..StoredIds::default() };
    assert_eq!(held(&stored), [true; 3]);
    entries.iter().for_each(|entry| stored.take(entry));
    assert_eq!(held(&stored), [false, false, true]);
    assert_eq!(held(&StoredIds { before: Some(Lsn(20)), ..StoredIds::default() }), [true, false, false]);
}

#[test]
fn the_budget_counts_events_and_bytes_of_dead_letters_too() {
    let budget = Budget::new(WindowOptions { max_events: 3, max_bytes: 10 });
    budget.add(3);
    budget.add(4);
    assert!(!budget.try_take(4) && budget.try_take(3) && !budget.try_take(0));
}

#[test]
fn withdrawing_and_clearing_return_what_the_entries_have_used() {
    let mut window = queue_of(&[10, 20, 30, 40, 50]).window;
    let size = message(at(10), "10").size();
    assert_eq!((window.done(0), window.withdraw(3)), ((1, size), (2, 2 * size)));
    assert_eq!((window.bytes(), window.oldest_commit(), window.last_mark()), (2 * size, Some(Timestamp(0)), Lsn(51)));
    assert_eq!(window.newest().unwrap().position, at(30));
    assert_eq!((window.clear(), window.front(), window.last_mark()), ((2, 2 * size), 3, Lsn::ZERO));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_transaction_is_cut_only_if_it_alone_fills_the_window() {
    let (mut queue, (sender, items)) = (queue_of(&[10]), mpsc::channel(1));
    (queue.items, queue.budget) = (items, Arc::new(Budget::new(WindowOptions { max_events: 1, max_bytes: 100 })));
    queue.receive([event(20)]);
    queue.begin(opened(Atomic)).unwrap();
    (0..3).for_each(|_| queue.budget.add(1));
    tokio::time::timeout(TICK, queue.budget.starving()).await.unwrap_err();
    tokio::time::timeout(TICK, queue.budget.take(1)).await.unwrap_err();
    assert_eq!(queue.place(1), Readiness::Later, "the transaction before it will make room");
    queue.done(0);
    sender.try_send(vec![event(20)]).unwrap();
    assert_eq!(queue.place(1), Readiness::Later, "more of it is on its way");
    queue.take_ready().unwrap();
    assert_eq!(queue.place(1), Readiness::Now(Placement { first: true, last: false, whole: false }));
}

#[test]
fn a_stop_keeps_a_held_event_of_a_complete_transaction() {
    let mut queue = queue_of(&[10]);
    queue.receive([event(20)]);
    queue.begin(opened(Atomic)).unwrap();
    assert_eq!(queue.next(), Some(0));
    queue.hold(0);
    queue.take(None, Instant::now()).unwrap();
    assert_eq!(queue.send_all(), [0]);
}

#[test]
fn a_duplicate_at_the_end_of_a_chain_keeps_the_generation_of_a_replay() {
    let mut queue = queue_of(&[10, 20]);
    queue.omits_refused = true;
    queue.reopen(opened(Chain));
    queue.report_duplicate(1, LAST);
    assert_eq!((queue.generation.void, queue.confirmed_lsn()), (false, Some(21)));
}

#[test]
fn a_repeated_event_may_have_been_removed_but_a_batch_is_always_read_back() {
    let trimmed = |mode, missing| Opened {
        read_back: ReadBack { missing: Some(missing), first_sequence: 40, ..ReadBack::default() },
        ..opened(mode)
    };
    let mut queue = queue_of(&[200]);
    queue.reopen(opened(Lanes));
    queue.reopen(trimmed(Lanes, Missing::Before(at(20))));
    queue.report_duplicate(0, 39);
    assert_eq!((queue.confirmed_lsn(), queue.counts()), (Some(201), [0, 1, 0]));

    let mut queue = queue_of(&[10, 20]);
    queue.reopen(trimmed(Fast, Missing::Everything));
    queue.report_duplicate(1, 39);
    assert_eq!((queue.generation.void, queue.counts()), (true, [0; 3]));
    assert!(!queue.shares_id(0) && queue.confirmed_lsn() == Some(11));
}

#[test]
fn only_an_atomic_batch_waits_for_its_commit_and_the_rest_of_a_transaction_is_not_whole() {
    let mut queue = queue_of(&[]);
    queue.receive([10; 4].map(event));
    queue.begin(opened(Chain)).unwrap();
    assert_eq!(queue.place(3), Readiness::Now(Placement::ALONE));
    queue.receive([Item::Mark(Lsn(11))]);
    queue.begin(opened(Atomic)).unwrap();
    assert_eq!(queue.place(3), Readiness::Now(Placement { whole: false, ..Placement::ALONE }));
}

#[test]
fn a_position_that_the_server_sends_again_does_not_lower_a_later_one() {
    let mut queue = queue_of(&[10]);
    queue.receive([50, 30].map(|lsn| Item::Mark(Lsn(lsn))));
    queue.found_stored(0);
    assert_eq!(queue.confirmed_lsn(), Some(50));
}

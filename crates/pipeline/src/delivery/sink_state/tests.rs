//! Unit tests of the sink task's state. They cover what the simulations miss, such as exact limits.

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
use crate::journal::{Journal, PageSource};
use crate::testing::{
    Broker, BrokerFaults, Fence, ListSource, MemoryCheckpoints, MemoryJournal, message, options, status_tracker,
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

fn event(lsn: u64) -> SourceItem {
    SourceItem::Message(Arc::new(message(at(lsn), &lsn.to_string())))
}

fn refused_row(lsn: u64, fault: Fault) -> SourceItem {
    let raw = RawEvent {
        id: Some("row".into()),
        aggregate_type: Some("order".into()),
        aggregate_id: Some("1".into()),
        ..RawEvent::default()
    };
    SourceItem::Refused(Box::new(RefusedEvent { position: at(lsn), commit_time: Timestamp(0), raw, fault }))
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

/// Creates a connected state with a one-event transaction at each of these positions.
fn queue_of(commits: &[u64]) -> SinkState {
    let (options, source) = (options(), ListSource::new(server(), VecDeque::new(), Lsn::ZERO));
    let (budget, progress) = (Arc::new(WindowBudget::new(options.window)), watch::Sender::default());
    let handles =
        SharedHandles { items: mpsc::channel(1).1, budget, status_tracker: status_tracker(options.window), progress };
    let mut state = SinkState::new(handles, &source, &options, 0);
    state.handle_connection(server(), None).unwrap();
    state.receive(commits.iter().flat_map(|lsn| [event(*lsn), SourceItem::Mark(Lsn(lsn + 1))]));
    state
}

impl SinkState {
    fn receive(&mut self, items: impl IntoIterator<Item = SourceItem>) {
        self.receive_items(Some(items.into_iter().collect()), Instant::now()).unwrap();
    }

    /// Sends what may be sent, and returns the numbers of those entries.
    fn send_all(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| {
            self.next_to_send().inspect(|number| self.record_sent(*number, Placement::ALONE, Instant::now()))
        })
        .collect()
    }

    /// Begins a new generation, sends what may be sent, and returns the numbers of those entries.
    fn reopen(&mut self, opened: Opened) -> Vec<u64> {
        self.begin_generation(opened).unwrap();
        self.send_all()
    }

    /// Lets dead letter 1, of an event at position 5, return to the end of the window.
    fn retry_dead_letter(&mut self, position: Position) {
        let (open, state) = (&mut self.dead_letters.open, crate::DeadLetterState::Retry);
        open.load(vec![crate::OpenDeadLetter { number: 1, key: None, state, reason: "too-large".into(), size: 1 }]);
        open.release(1, 100);
        let admission = open.enter(1, self.window.end()).unwrap();
        self.window.admit_dead_letter(Arc::new(message(at(5), "5")), position, admission, Instant::now());
    }

    /// Acknowledges the message with this token as stored at this sequence.
    fn store(&mut self, token: u64, sequence: u64) {
        self.handle_ack(Ack { token, sequence, duplicate: false });
    }

    fn report_duplicate(&mut self, token: u64, sequence: u64) {
        self.handle_ack(Ack { token, sequence, duplicate: true });
    }

    fn confirmed_lsn(&self) -> Option<u64> {
        self.progress.borrow().confirmed.map(|confirmed| confirmed.lsn.0)
    }

    /// Returns how many events the metrics count as stored, duplicate and skipped.
    fn counts(&self) -> [u64; 3] {
        let metrics = &self.status_tracker.metrics;
        [metrics.stored.get(), metrics.duplicate.get(), metrics.skipped.get()]
    }
}

#[test]
fn a_fast_batch_takes_half_the_window_and_a_repeated_event_goes_alone() {
    let mut state = queue_of(&[10, 20, 30, 40, 50, 60]);
    assert_eq!(state.reopen(opened(Fast)), [0, 1, 2, 3]);
    assert!(!state.generation.sent_again && !state.is_idle());
    assert_eq!(state.reopen(opened(Fast)), [0]);
    state.store(0, LAST + 1);
    assert!(state.is_idle() && state.generation.sent_again);
    assert_eq!(state.send_all(), [1, 2, 3, 4]);
    assert!(state.generation.sent_again);
    assert_eq!(state.reopen(opened(Chain)), [1, 2, 3, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn only_the_end_of_a_fast_batch_confirms_it_and_silence_causes_a_read_back() {
    let mut state = queue_of(&[10, 20, 30]);
    state.reopen(opened(Fast));
    // An acknowledgement with the old last sequence only reports progress. One with a new sequence ends the batch.
    state.store(1, LAST);
    assert_eq!((state.confirmed_lsn(), state.window.len()), (None, 3));
    state.store(1, LAST + 2);
    assert_eq!((state.confirmed_lsn(), state.counts()), (Some(21), [2, 0, 0]));
    let stream = state.progress.borrow().stream.clone().unwrap();
    assert_eq!(
        (stream.last_sequence, stream.event),
        (LAST + 2, Some(StoredEvent { sequence: LAST + 2, position: at(20) }))
    );

    // The next batch reports progress and then stays silent. After 8 s, the generation is invalidated.
    state.store(2, LAST + 2);
    for (seconds, is_void) in [(7, false), (1, true), (1, true)] {
        advance(Duration::from_secs(seconds)).await;
        state.check_silent_batch();
        assert_eq!(state.generation.is_invalidated, is_void);
    }
}

#[test]
fn a_duplicate_confirms_nothing_until_the_stream_shows_its_event() {
    for (token, known, counts) in [(0, KnownId::Its(LAST), [0, 1, 0]), (1, KnownId::OneOfBatch, [1, 0, 0])] {
        let mut state = queue_of(&[10, 20]);
        state.reopen(opened(Fast));
        state.report_duplicate(token, LAST);
        assert!(state.generation.is_invalidated);
        assert_eq!((state.confirmed_lsn(), state.window.get(0).unwrap().known_id), (None, Some(known)));
        state.skip_stored_entry(0);
        assert_eq!((state.confirmed_lsn(), state.counts()), (Some(11), counts));
    }
}

#[test]
fn in_a_replay_or_a_catch_up_a_duplicate_counts_as_stored() {
    for (mode, is_replay) in [(Chain, true), (Fast, false), (Serial, false)] {
        let mut state = queue_of(&[10, 20, 30]);
        (state.omits_refused, state.dead_letters.options.by_id) = (is_replay, !is_replay);
        state.reopen(opened(mode));
        state.report_duplicate(1, LAST);
        assert_eq!((state.confirmed_lsn(), state.counts()), (Some(21), [1, 1, 0]), "{mode}");
        assert!(!state.generation.has_stored && state.stream.as_ref().unwrap().event.is_none());
        // In a chain, the third message expects a sequence for the second.
        assert_eq!(
            (state.generation.is_invalidated, state.slow_start.permits(1)),
            (mode == Chain, mode == Serial),
            "{mode}"
        );
    }
}

#[test]
fn a_duplicate_needs_no_read_back_only_if_the_last_one_has_shown_that_its_message_is_gone() {
    // Reports a duplicate at `sequence` for an event at `lsn`, in a stream that begins at sequence 40. Returns whether
    // the event is confirmed without another read-back.
    let is_confirmed = |mode, missing, lsn, sequence| {
        let mut state = queue_of(&[lsn]);
        state.reopen(Opened {
            read_back: ReadBack { missing, first_sequence: 40, ..ReadBack::default() },
            ..opened(mode)
        });
        state.report_duplicate(0, sequence);
        assert_eq!(state.generation.is_invalidated, state.confirmed_lsn().is_none());
        !state.generation.is_invalidated
    };
    let front = Some(Missing::Before(at(20)));
    assert!(is_confirmed(Chain, front, 10, LAST) && is_confirmed(Chain, Some(Missing::Between), 30, LAST));
    assert!(!is_confirmed(Chain, None, 10, LAST) && !is_confirmed(Chain, front, 10, LAST + 1));
    // A former relay may have stored it before earlier events, unless it was committed after the takeover.
    for mode in [Chain, Lanes] {
        assert!(is_confirmed(mode, front, 20, 39));
        assert!(!is_confirmed(mode, front, 20, 40) && !is_confirmed(mode, None, 20, 39));
        assert!(!is_confirmed(mode, front, 100, 39) && !is_confirmed(mode, Some(Missing::Between), 100, 39));
    }
}

#[test]
fn a_stored_event_shows_that_no_later_one_was_removed() {
    let mut state = queue_of(&[10, 20, 30, 40]);
    let read_back = ReadBack { missing: Some(Missing::Between), ..ReadBack::default() };
    state.reopen(Opened { read_back, ..with_tail(at(35)) });
    // Whether the events before and after the stream's last event (at 35) may have been stored and removed.
    let doubts = |state: &SinkState| [30, 40].map(|lsn| state.generation.still_may_be_removed(&at(lsn)));
    assert_eq!(doubts(&state), [true, true]);
    state.skip_stored_entry(0);
    assert_eq!(doubts(&state), [true, false]);
    for token in [1, 2] {
        state.store(token, LAST + token);
        assert_eq!(doubts(&state), [false, false]);
    }
}

#[test]
fn after_a_refusal_each_stored_message_allows_one_more_in_flight() {
    let mut state = queue_of(&[10, 20, 30, 40, 50, 60, 70, 80]);
    state.handle_rejection(Rejection { token: Some(0), fault: Fault::new(Code::retry("full"), "full") });
    assert_eq!(state.reopen(opened(Chain)), [0]);
    for (token, next) in [(0, [1, 2]), (1, [3, 4])] {
        state.store(token, LAST + 1 + token);
        assert_eq!(state.send_all(), next);
    }
}

#[test]
fn a_message_that_goes_alone_takes_its_batch_with_it() {
    let mut state = queue_of(&[10, 20, 30]);
    state.begin_generation(opened(Atomic)).unwrap();
    state.generation.send_next_alone();
    for (number, last) in [(0, false), (1, true)] {
        assert_eq!(state.next_to_send(), Some(number));
        state.record_sent(number, Placement { first: !last, last, whole: true }, Instant::now());
    }
    assert_eq!(state.next_to_send(), None);
    state.store(1, LAST + 2);
    assert_eq!(state.next_to_send(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_refused_event_is_tried_again_later_unless_a_replay_omits_it() {
    let mut state = queue_of(&[10]);
    state.reopen(opened(Chain));
    assert_eq!(state.handle_rejection(Rejection { token: Some(0), fault: too_large() }).action, Action::Retry);
    assert_eq!(state.window.get(0).unwrap().refusal.as_ref().unwrap().retry_at, Instant::now() + REJECTED_RETRY_DELAY);
    state.window.get_mut(0).unwrap().known_id = Some(KnownId::Its(LAST));
    assert!(state.handle_shared_id(0) && state.confirmed_lsn().is_none());
    state.omits_refused = true;
    assert!(state.reject_entry(0, too_large()) && state.confirmed_lsn() == Some(11));
}

#[test]
fn without_dead_letters_a_blocked_lane_advises_them_unless_the_broker_names_a_limit() {
    let advises_them = |order, item, rejection: Option<Fault>| {
        let mut state = queue_of(&[]);
        state.dead_letters.options.order = order;
        state.receive([item]);
        if let Some(fault) = rejection {
            state.reject_entry(0, fault);
        }
        state.report_blocked(0);
        let hint = state.window.get(0).unwrap().refusal.as_ref().unwrap().fault.printed_hint();
        hint.is_some_and(|hint| hint.to_string().contains("dead_letter.order"))
    };
    let with_hint = || too_large().hint("raise the limit");
    assert!(advises_them(DeadLetterOrder::Halt, event(10), Some(too_large())));
    assert!(advises_them(DeadLetterOrder::Halt, event(10), Some(acks::same_id())));
    assert!(advises_them(DeadLetterOrder::Halt, refused_row(10, with_hint()), None));
    assert!(!advises_them(DeadLetterOrder::Halt, event(10), Some(with_hint())));
    assert!(!advises_them(DeadLetterOrder::Park, event(10), Some(too_large())));
}

#[tokio::test(start_paused = true)]
async fn durations_reach_the_metrics_after_a_second_or_when_the_window_is_empty() {
    let mut state = queue_of(&[10, 20, 30]);
    state.clock = || Timestamp(2_000_000);
    state.reopen(opened(Chain));
    // Each event has a latency of 2 s. `seconds` is the sum that has reached the shared histogram.
    for (token, pause, seconds) in [(0, 0, 0.0), (1, 1, 4.0), (2, 0, 6.0)] {
        advance(Duration::from_secs(pause)).await;
        state.store(token, LAST + 1 + token);
        assert_eq!(state.status_tracker.metrics.commit_to_ack.get_sample_sum(), seconds);
    }
}

#[test]
fn nothing_is_admitted_or_confirmed_after_another_relay_has_taken_the_dead_letters() {
    let mut state = queue_of(&[]);
    state.dead_letters.in_transit.taken_over = true;
    state.receive([event(10), refused_row(10, too_large()), SourceItem::Mark(Lsn(11))]);
    assert_eq!((state.window.len(), state.confirmed_lsn(), state.is_drained()), (0, None, true));
    state.dead_letters.in_transit.left_events = true;
    assert!(!state.is_drained());
}

#[tokio::test(start_paused = true)]
async fn a_stop_withdraws_an_unfinished_transaction_and_gives_the_others_a_limited_time() {
    let mut state = queue_of(&[10]);
    state.receive([event(20), event(20)]);
    state.begin_generation(opened(Atomic)).unwrap();
    assert_eq!((state.next_to_send(), state.readiness(0)), (Some(0), Readiness::Now(Placement::ALONE)));
    assert_eq!((state.next_to_send(), state.readiness(1)), (Some(1), Readiness::Later));
    state.put_back(1);
    state.receive_items(None, Instant::now()).unwrap();
    assert_eq!((state.window.len(), state.next_to_send()), (1, None));
    assert!(!state.is_finished() && !state.is_past_drain_deadline());
    advance(crate::DEFAULT_DRAIN_TIMEOUT).await;
    assert!(state.is_finished() && state.is_past_drain_deadline() && !state.is_drained());
}

#[test]
fn a_stop_finishes_a_transaction_of_which_a_part_was_sent() {
    for is_stored in [false, true] {
        let mut state = queue_of(&[]);
        state.receive([10; 4].map(event));
        state.begin_generation(opened(Atomic)).unwrap();
        // A batch holds at most three events, so the fourth waits for the end of its transaction.
        let part = |first, last| Readiness::Now(Placement { first, last, whole: false });
        assert_eq!(
            [0, 1, 2, 3].map(|number| state.readiness(number)),
            [part(true, false), part(false, false), part(false, true), Readiness::Later]
        );
        if is_stored {
            (0..3).for_each(|number| state.finish_entry(number));
        }
        state.receive_items(None, Instant::now()).unwrap();
        assert_eq!(state.readiness(3), part(true, true));
    }
}

#[test]
fn a_batch_ends_before_an_event_that_must_not_be_sent() {
    // Returns how the first of a transaction's two events is sent, after `change` has affected the second.
    let readiness_after = |change: fn(&mut SinkState)| {
        let mut state = queue_of(&[]);
        let second = message(Position { ordinal: 1, ..at(10) }, "second");
        state.receive([event(10), SourceItem::Message(Arc::new(second)), SourceItem::Mark(Lsn(11))]);
        state.begin_generation(opened(Atomic)).unwrap();
        change(&mut state);
        state.readiness(0)
    };
    let cut = Readiness::Now(Placement { whole: false, ..Placement::ALONE });
    assert_eq!(readiness_after(|_| {}), Readiness::Now(Placement { last: false, ..Placement::ALONE }));
    assert_eq!(readiness_after(|state| state.finish_entry(1)), cut);
    assert_eq!(readiness_after(|state| state.generation.stored.through = Some(at(10))), cut);
    assert_eq!(readiness_after(|state| state.generation.stored.ids.extend([IdDigest::of("second")])), cut);
    assert_eq!(readiness_after(|state| state.dead_letters.known.ids.extend([IdDigest::of("second")])), cut);
    let blocked = readiness_after(|state| assert!(!state.reject_entry(1, Fault::new(Code::retry("limit"), "limit"))));
    assert_eq!(blocked, Readiness::Blocked(1));
}

#[test]
fn a_stored_id_counts_for_one_event_of_its_transaction_even_if_it_was_trimmed() {
    let mut state = queue_of(&[10]);
    state.receive([SourceItem::Message(Arc::new(message(at(20), " 20 "))), refused_row(30, too_large())]);
    let entries = [0, 1, 2].map(|number| state.window.get(number).unwrap());
    let held = |stored: &StoredIds| entries.map(|entry| stored.contains(entry));
    let ids =
        [IdDigest::of("10").at(Lsn(10)), IdDigest::of("20").at(Lsn(20)), IdDigest::of("row")].into_iter().collect();
    let mut stored = StoredIds { ids, ..StoredIds::default() };
    assert_eq!(held(&stored), [true; 3]);
    entries.iter().for_each(|entry| stored.remove(entry));
    assert_eq!(held(&stored), [false, false, true]);
    assert_eq!(held(&StoredIds { before: Some(Lsn(20)), ..StoredIds::default() }), [true, false, false]);
}

#[test]
fn the_budget_counts_events_and_bytes_of_dead_letters_too() {
    let budget = WindowBudget::new(WindowOptions { max_events: 3, max_bytes: 10 });
    budget.force_reserve(3);
    budget.force_reserve(4);
    assert!(!budget.try_reserve(4) && budget.try_reserve(3) && !budget.try_reserve(0));
}

#[test]
fn withdrawing_and_clearing_return_what_the_entries_have_used() {
    let mut window = queue_of(&[10, 20, 30, 40, 50]).window;
    let size = message(at(10), "10").size();
    assert_eq!((window.mark_done(0), window.withdraw_from(3)), ((1, size), (2, 2 * size)));
    assert_eq!((window.bytes(), window.oldest_commit(), window.last_mark()), (2 * size, Some(Timestamp(0)), Lsn(51)));
    assert_eq!(window.newest().unwrap().position, at(30));
    assert_eq!((window.clear(), window.front(), window.last_mark()), ((2, 2 * size), 3, Lsn::ZERO));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_transaction_is_cut_only_if_it_alone_fills_the_window() {
    let (mut state, (sender, items)) = (queue_of(&[10]), mpsc::channel(1));
    (state.items, state.budget) = (items, Arc::new(WindowBudget::new(WindowOptions { max_events: 1, max_bytes: 100 })));
    state.receive([event(20)]);
    state.begin_generation(opened(Atomic)).unwrap();
    (0..3).for_each(|_| state.budget.force_reserve(1));
    tokio::time::timeout(TICK_INTERVAL, state.budget.wait_until_full()).await.unwrap_err();
    tokio::time::timeout(TICK_INTERVAL, state.budget.reserve(1)).await.unwrap_err();
    assert_eq!(state.readiness(1), Readiness::Later, "the transaction before it will make room");
    state.finish_entry(0);
    sender.try_send(vec![event(20)]).unwrap();
    assert_eq!(state.readiness(1), Readiness::Later, "more of it is on its way");
    state.receive_ready_items().unwrap();
    assert_eq!(state.readiness(1), Readiness::Now(Placement { first: true, last: false, whole: false }));
}

#[test]
fn a_stop_keeps_a_held_event_of_a_complete_transaction() {
    let mut state = queue_of(&[10]);
    state.receive([event(20)]);
    state.begin_generation(opened(Atomic)).unwrap();
    assert_eq!(state.next_to_send(), Some(0));
    state.put_back(0);
    state.receive_items(None, Instant::now()).unwrap();
    assert_eq!(state.send_all(), [0]);
}

#[test]
fn a_duplicate_at_the_end_of_a_chain_keeps_the_generation_of_a_replay() {
    let mut state = queue_of(&[10, 20]);
    state.omits_refused = true;
    state.reopen(opened(Chain));
    state.report_duplicate(1, LAST);
    assert_eq!((state.generation.is_invalidated, state.confirmed_lsn()), (false, Some(21)));
}

#[test]
fn a_repeated_event_may_have_been_removed_but_a_batch_is_always_read_back() {
    let trimmed = |mode, missing| Opened {
        read_back: ReadBack { missing: Some(missing), first_sequence: 40, ..ReadBack::default() },
        ..opened(mode)
    };
    let mut state = queue_of(&[200]);
    state.reopen(opened(Lanes));
    state.reopen(trimmed(Lanes, Missing::Before(at(20))));
    state.report_duplicate(0, 39);
    assert_eq!((state.confirmed_lsn(), state.counts()), (Some(201), [0, 1, 0]));

    let mut state = queue_of(&[10, 20]);
    state.reopen(trimmed(Fast, Missing::Everything));
    state.report_duplicate(1, 39);
    assert_eq!((state.generation.is_invalidated, state.counts()), (true, [0; 3]));
    assert!(!state.handle_shared_id(0) && state.confirmed_lsn() == Some(11));
}

#[test]
fn only_an_atomic_batch_waits_for_its_commit_and_the_rest_of_a_transaction_is_not_whole() {
    let mut state = queue_of(&[]);
    state.receive([10; 4].map(event));
    state.begin_generation(opened(Chain)).unwrap();
    assert_eq!(state.readiness(3), Readiness::Now(Placement::ALONE));
    state.receive([SourceItem::Mark(Lsn(11))]);
    state.begin_generation(opened(Atomic)).unwrap();
    assert_eq!(state.readiness(3), Readiness::Now(Placement { whole: false, ..Placement::ALONE }));
}

#[test]
fn a_position_that_the_server_sends_again_does_not_lower_a_later_one() {
    let mut state = queue_of(&[10]);
    state.receive([50, 30].map(|lsn| SourceItem::Mark(Lsn(lsn))));
    state.skip_stored_entry(0);
    assert_eq!(state.confirmed_lsn(), Some(50));
}

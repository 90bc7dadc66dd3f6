//! Tests of the checks after a server has connected, and of what the sink task writes to the journal.

use std::collections::{HashMap, HashSet};

use super::*;
use crate::dead_letter::{LetterSearch, StoreRequest};
use crate::journal::{JournalChange, PageWriter};

#[test]
fn a_new_connection_must_have_the_received_events_unless_another_relay_had_the_slot() {
    let connect = |identity| {
        let mut state = queue_of(&[10, 20]);
        state.handle_connection(identity, None).map(|()| state.window.len()).map_err(|fault| fault.code)
    };
    let shorter = Identity::new(HISTORY, Lsn(15));
    assert_eq!((connect(server()), connect(shorter.clone())), (Ok(2), Err(error::DATABASE_CHANGED)));
    assert_eq!(connect(Identity { handed_over: true, ..shorter }), Ok(0));
    assert_eq!(connect(Identity::new(History { system_id: 8, ..HISTORY }, Lsn(100))), Err(error::OTHER_CLUSTER));
}

#[test]
fn a_checkpoint_covers_events_only_up_to_its_last_transaction() {
    // The checkpoint is at 40, but its last transaction at 20. Only events up to that one count as stored.
    for (first, expected) in
        [(10, at(21)), (21, Position { ordinal: 1, ..at(21) }), (30, Position { ordinal: 1, ..at(30) })]
    {
        let mut state = queue_of(&[]);
        let mut stored = Checkpoint::new(Confirmed { history: HISTORY, lsn: Lsn(40) }, Timestamp(0));
        stored.last_commit = Some(LastCommit { lsn: Lsn(20), at: Timestamp(0) });
        state.handle_connection(server(), Some(Box::new(stored))).unwrap();
        let position = Position { ordinal: 1, ..at(first) };
        state.receive([SourceItem::Message(Arc::new(message(position, "a")))]);
        assert_eq!((state.read_from(), state.publish_from()), (position, expected));
        state.begin_generation(opened(Chain)).unwrap();
        assert_eq!(state.generation.stored.contains(state.window.get(0).unwrap()), first == 10);
    }
}

#[test]
fn a_last_event_that_the_database_lacks_is_a_gap_unless_it_is_known_or_accepted() {
    let begin = |tail, prepare: fn(&mut SinkState)| {
        let mut state = queue_of(&[]);
        prepare(&mut state);
        state.begin_generation(with_tail(tail))
    };
    let foreign = Position { history: History { system_id: 8, ..HISTORY }, ..at(10) };
    // The server's WAL ends at 100. A stream mark is written as name, creation time and last sequence.
    assert!(begin(at(100), |_| {}).is_ok());
    assert!(begin(at(101), |state| state.accept_gap = true).is_ok());
    assert!(begin(at(101), |state| state.source_checks_stream = true).is_ok());
    assert!(begin(at(101), |state| state.stream = "S a 50".parse().ok()).is_ok());
    assert_eq!(begin(at(101), |state| state.stream = "S a 49".parse().ok()).unwrap_err().code, error::STREAM_AHEAD);
    let fault = begin(foreign, |state| state.source_checks_stream = true).unwrap_err();
    assert_eq!(fault.advice, Some(error::other_databases_stream()));
}

#[tokio::test(start_paused = true)]
async fn the_lane_waits_a_limited_time_for_a_last_event_that_the_database_may_still_get() {
    let foreign = Position { history: History { timeline: 2, ..HISTORY }, ..at(150) };
    // The WAL ended at 100 when the source connected, and now ends at 200. Each case has the stream's last event,
    // whether the source polls, and the expected wait.
    for (tail, polls, millis) in
        [(at(100), false, 0), (at(150), false, 50), (at(250), false, 5000), (at(150), true, 0), (foreign, false, 0)]
    {
        let (mut state, (_sender, items), began) = (queue_of(&[]), mpsc::channel(1), Instant::now());
        (state.items, state.wal_ends, state.source_checks_stream) = (items, Some(watch::channel(Lsn(200)).1), polls);
        state.wait_for_tail(&with_tail(tail)).await.unwrap();
        assert_eq!(began.elapsed().as_millis(), millis, "{tail}");
    }
}

#[test]
fn a_stream_whose_last_event_has_expired_cannot_have_had_later_ones() {
    let is_unsure = |known: &str, mode, first_sequence, lsn| {
        let mut state = queue_of(&[lsn]);
        state.stream = known.parse().ok();
        let read_back = ReadBack { missing: Some(Missing::Everything), first_sequence, ..ReadBack::default() };
        state.reopen(Opened { read_back, ..opened(mode) });
        state.status_tracker.metrics.read_back_unsure.get() > 0
    };
    // The last known event had sequence 50 and LSN 8. The last argument below is the LSN of the event that is sent.
    let known = "S earlier 50 50 7:1:0/8:0";
    assert!(!is_unsure(known, Chain, LAST + 1, 9));
    assert!(is_unsure(known, Chain, LAST + 1, 8) && is_unsure(known, Lanes, LAST + 1, 9));
    assert!(is_unsure(known, Chain, LAST, 9), "the stream still has a message");
    for other in ["OTHER a 50 50 7:1:0/8:0", "S a 49 49 7:1:0/8:0"] {
        assert!(is_unsure(other, Chain, LAST + 1, 9), "{other}");
    }
}

/// A stream that has each id at this position, and can only be searched.
struct HasAllAt(Position);

impl Sink for HasAllAt {
    async fn find_recent(&mut self, ids: &HashSet<IdDigest>) -> Result<HashMap<IdDigest, Position>, Fault> {
        Ok(ids.iter().map(|id| (*id, self.0)).collect())
    }
    async fn open(
        &mut self,
        _: &Position,
        _: Option<&StreamMark>,
        _: Option<crate::LowWatermark>,
    ) -> Result<Opened, Fault> {
        unreachable!()
    }
    async fn send(&mut self, _: u64, _: &Arc<OutboundMessage>, _: Placement) -> Result<(), Fault> {
        unreachable!()
    }
    async fn flush(&mut self) -> Result<(), Fault> {
        unreachable!()
    }
    async fn find(&mut self, _: &HashSet<IdDigest>, _: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        unreachable!()
    }
    async fn find_dead_letters(&mut self, _: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        unreachable!()
    }
    async fn ack(&mut self) -> Result<Ack, Rejection> {
        unreachable!()
    }
}

#[tokio::test]
async fn only_a_duplicate_uuid_from_a_lost_commit_is_the_same_event() {
    const UUID: &str = "0198c0de-0000-4000-8000-00000000abcd";
    let (lost, known) = (Position { history: History { system_id: 6, ..HISTORY }, ..at(5) }, Some(KnownId::Its(LAST)));
    for (id, known_id, stored, is_same) in
        [(UUID, known, lost, true), (UUID, known, at(5), false), (UUID, None, lost, false), ("1", known, lost, false)]
    {
        let mut state = queue_of(&[]);
        state.receive([SourceItem::Message(Arc::new(message(at(10), id)))]);
        state.window.get_mut(0).unwrap().known_id = known_id;
        state.find_committed_again(&mut HasAllAt(stored)).await.unwrap().unwrap().unwrap();
        assert_eq!(
            state.generation.stored.contains(state.window.get(0).unwrap()),
            is_same,
            "{id} {known_id:?} {stored}"
        );
    }
}

/// Opens an empty stream with a journal. The returned sender keeps the item channel open.
async fn journaled(commits: &[u64]) -> (SinkState, MemoryJournal, mpsc::Sender<Vec<SourceItem>>) {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::ZERO, 0);
    let journal = MemoryJournal::new(&MemoryCheckpoints::new(0.0, 0), 0.0, 0);
    let (mut state, (sender, items)) = (queue_of(commits), mpsc::channel(1));
    let opened = broker.sink().open(&at(0), None, None).await.unwrap();
    (state.items, state.recorder) = (items, Some(Arc::new(Recorder::new(journal.clone(), broker))));
    assert!(!state.has_journal());
    state.attach_journal(&opened).await.unwrap().unwrap().unwrap();
    assert!(state.has_journal());
    state.begin_generation(opened).unwrap();
    (state, journal, sender)
}

#[tokio::test(start_paused = true)]
async fn the_journal_takes_sequences_only_from_acknowledgements_that_show_each_of_them() {
    let (mut state, journal, _sender) = journaled(&[10, 20, 30, 40, 50, 60, 70]).await;
    state.send_all();
    // Another publisher's message is somewhere among the last two.
    for (token, sequence) in [(1, 2), (4, 5), (6, 8)] {
        state.store(token, sequence);
    }
    state.recorder.unwrap().write_notes().await.unwrap();
    let entries: Vec<_> = journal.entries().iter().map(|entry| (entry.sequence, entry.position)).collect();
    assert_eq!(entries, [1, 2, 3, 4, 5].map(|sequence| (sequence, at(sequence * 10))));
    assert_eq!(journal.pages(1, 0).await.unwrap()[0].source(), PageSource::Sent);
}

#[tokio::test(start_paused = true)]
async fn in_lanes_mode_the_journal_has_each_sequence_and_never_ends_with_an_event_that_has_overtaken_another() {
    let (mut state, journal, _sender) = journaled(&[10, 20, 30]).await;
    state.generation.mode = Lanes;
    (0..3).for_each(|number| state.record_sent(number, Placement::ALONE, Instant::now()));
    for (token, sequence, written) in [(1, 1, &[][..]), (2, 2, &[]), (0, 3, &[(1, 20), (2, 30), (3, 10)])] {
        state.store(token, sequence);
        state.recorder.as_ref().unwrap().write_notes().await.unwrap();
        let entries = journal.entries().into_iter().map(|entry| (entry.sequence, entry.position.commit_lsn.0));
        assert_eq!(Vec::from_iter(entries), written);
    }
}

#[tokio::test(start_paused = true)]
async fn a_catch_up_plans_the_events_that_it_will_send_and_other_events_remove_the_plan() {
    let (mut state, journal, _sender) = journaled(&[10, 20, 30, 40, 50]).await;
    assert!(!state.needs_plan(0));
    state.dead_letters.options.by_id = true;
    assert!(state.needs_plan(0));
    state.finish_entry(1);
    state.generation.stored.ids.insert(IdDigest::of("30"));
    state.dead_letters.known.ids.insert(IdDigest::of("40"));
    state.write_plan(0).await.unwrap().unwrap().unwrap();
    let plan = journal.head().await.unwrap().unwrap().plan.unwrap().entries().unwrap();
    assert_eq!(plan.iter().map(|entry| (entry.sequence, &*entry.id)).collect::<Vec<_>>(), [(1, "10"), (2, "50")]);
    assert!(!state.needs_plan(0) && state.needs_plan(4));
    state.record_sent(0, Placement::ALONE, Instant::now());
    assert!(!state.needs_plan(4));

    state.generation.planned.clear();
    state.dead_letters.options.by_id = false;
    assert!(state.needs_plan(4));
    state.generation.in_flight.record_sent(3);
    assert!(!state.needs_plan(4), "its sequence is past the plan");
    state.write_plan(4).await.unwrap().unwrap().unwrap();
    assert_eq!(journal.head().await.unwrap().unwrap().plan, None);
}

#[tokio::test(start_paused = true)]
async fn the_journal_is_compared_again_after_a_takeover_a_pause_or_a_new_stream() {
    let finds_gap = async |change: fn(&mut SinkState)| {
        let (mut state, journal, _sender) = journaled(&[]).await;
        let opened = Opened { created: state.stream.clone().unwrap().created, last_sequence: 0, ..opened(Chain) };
        journal.change(JournalChange::Plan(Some(PageWriter::new(1, PageSource::Sent).finish(1)))).await.unwrap();
        change(&mut state);
        state.attach_journal(&opened).await.unwrap().unwrap().is_err()
    };
    assert!(!finds_gap(|_| {}).await);
    assert!(finds_gap(|state| state.takeover.tail_checked = false).await);
    assert!(finds_gap(|state| state.recorder.as_ref().unwrap().stop()).await);
    assert!(finds_gap(|state| state.stream = "SIM earlier 0".parse().ok()).await);
    assert!(!finds_gap(|state| (state.stream, state.accept_gap) = (None, true)).await);
    assert!(!finds_gap(|state| (state.stream, state.dead_letters.options.by_id) = (None, true)).await);
}

#[tokio::test(start_paused = true)]
async fn only_a_catch_up_with_a_journal_knows_the_removed_messages() {
    for (by_id, mode, is_known) in [(true, Chain, true), (false, Chain, false), (true, Lanes, true)] {
        let (mut state, _, _sender) = journaled(&[]).await;
        state.dead_letters.options.by_id = by_id;
        let opened = Opened {
            read_back: ReadBack { missing: Some(Missing::Everything), ..ReadBack::default() },
            ..opened(mode)
        };
        state.attach_journal(&opened).await.unwrap().unwrap().unwrap();
        state.receive([event(10)]);
        state.reopen(opened);
        assert_eq!(state.needs_plan(0), is_known && mode != Lanes);
        assert_eq!(state.status_tracker.metrics.read_back_unsure.get(), u64::from(!is_known));
    }
}

#[tokio::test(start_paused = true)]
async fn a_plan_has_a_dead_letter_and_later_events_only_while_their_store_lacks_a_change() {
    for (is_writing, expected) in [(false, 4..=4), (true, 4..=5)] {
        let (mut state, journal, _sender) = journaled(&[10, 20, 30]).await;
        state.send_all();
        state.store(2, 3);
        state.retry_dead_letter(at(30));
        state.receive([event(40)]);
        state.dead_letters.in_transit.is_writing = is_writing;
        assert_eq!([3, 4].map(|number| state.needs_plan(number)), [true, is_writing]);
        state.write_plan(3).await.unwrap().unwrap().unwrap();
        let head = journal.head().await.unwrap().unwrap();
        assert_eq!((head.end, head.plan.unwrap().range), (3, expected));
        state.record_sent(3, Placement::ALONE, Instant::now());
        assert!(!state.needs_plan(4));
    }
}

#[tokio::test(start_paused = true)]
async fn the_journal_is_written_before_a_new_dead_letter_and_for_a_cache_or_in_lanes_mode_before_a_closed_one() {
    let (put, settle) = (StoreRequest::Put(Vec::new(), Vec::new()), StoreRequest::Settle(Vec::new(), None));
    // Each case has the request, the mode, whether the stream is a cache, and where the journal ends afterwards.
    for (job, mode, is_cache, end) in [
        (&put, Chain, false, 1),
        (&settle, Chain, false, 0),
        (&settle, Lanes, false, 1),
        (&settle, Chain, true, 1),
        (&StoreRequest::Decisions, Lanes, true, 0),
    ] {
        let (mut state, journal, _sender) = journaled(&[10]).await;
        state.generation.mode = mode;
        if is_cache {
            let recorder = Arc::into_inner(state.recorder.take().unwrap()).unwrap();
            state.recorder = Some(Arc::new(recorder.with_cache(crate::journal::tests::cache())));
        }
        state.send_all();
        state.store(0, 1);
        state.write_journal_before(job).await.unwrap();
        assert_eq!(journal.head().await.unwrap().unwrap().end, end);
    }
}

#[tokio::test(start_paused = true)]
async fn the_journal_gets_the_time_of_a_row_that_a_catch_up_publishes() {
    let (mut state, journal, _sender) = journaled(&[]).await;
    state.receive([SourceItem::Message(crate::delivery::transaction::tests::event_at(15))]);
    state.send_all();
    state.store(0, 1);
    state.recorder.unwrap().write_notes().await.unwrap();
    assert_eq!(journal.pages(1, 0).await.unwrap()[0].oldest_row_at, Some(Timestamp(1_000_000)));
}

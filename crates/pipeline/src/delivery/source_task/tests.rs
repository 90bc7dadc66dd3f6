use std::collections::VecDeque;
use std::time::Duration;

use waljet_event::History;
use waljet_fault::Code;
use waljet_pgoutput::Xid;

use super::*;
use crate::delivery::checkpoint_writer::SinkProgress;
use crate::log::tests::TestLog;
use crate::testing::{MemoryCheckpoints, options, status_tracker};
use crate::{Checkpoint, Identity, LastCommit, Replace, ReplayWindow, Resume, SourceChange, database_went_back};

const HISTORY: History = History { system_id: 7, timeline: 1 };
const LAST: LastCommit = LastCommit { lsn: Lsn(80), at: Timestamp(1) };

/// A mock source that records the calls that it receives. Each connection attempt fails with the last of `refusals`,
/// until none is left.
#[derive(Default)]
struct MockSource {
    slot: u64,
    refusals: Vec<Fault>,
    frames: VecDeque<Frame>,
    resumes: Vec<Option<Resume>>,
    reports: Vec<u64>,
}

impl ChangeSource for MockSource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        self.resumes.push(resume);
        self.refusals
            .pop()
            .map_or(Ok(Identity { slot_confirmed: Lsn(self.slot), ..Identity::new(HISTORY, Lsn(1000)) }), Err)
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        self.frames.pop_front().ok_or_else(|| Fault::new(Code::retry("closed"), "closed"))
    }

    fn report(&mut self, flushed: Lsn) {
        self.reports.push(flushed.0);
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        Ok(())
    }
}

type Tested = SourceTask<MockSource, MemoryCheckpoints>;

fn checkpoint(lsn: u64) -> Checkpoint {
    Checkpoint {
        last_commit: Some(LAST),
        ..Checkpoint::new(Confirmed { history: HISTORY, lsn: Lsn(lsn) }, Timestamp(0))
    }
}

/// A new process, whose checkpoint is at position 100 and outside the database.
async fn source_task(slot: u64) -> (Tested, watch::Sender<Requests>) {
    let (options, store) = (options(), MemoryCheckpoints::new(0.0, 0));
    store.save(&checkpoint(100), Replace::Anything).await.unwrap();
    let (status_tracker, (sender, requests)) = (status_tracker(options.window), watch::channel(Requests::default()));
    let checkpoint_writer = Arc::new(CheckpointWriter::new(
        store,
        &options,
        Arc::clone(&status_tracker),
        watch::channel(SinkProgress::default()).1,
    ));
    let source_task = SourceTask {
        source: MockSource { slot, ..MockSource::default() },
        assembler: Assembler::new(&options.outbox, options.route, options.headers),
        backoff: Backoff::new(options.retry, 0),
        logged: FailureLog::default(),
        budget: Arc::new(WindowBudget::new(options.window)),
        status_tracker,
        confirmed: checkpoint_writer.released.subscribe(),
        checkpoint_writer,
        requests,
        handled_takeovers: 0,
        accept_gap: false,
        republisher: None,
        replay_window: ReplayWindowTracker::new(options.replay_window),
        clock: options.clock,
        waits_for_fix: true,
        gap: None,
        resume: None,
        drain: DrainDeadline::new(options.drain_timeout),
        unfinished: None,
        last_mark: Lsn::ZERO,
        is_routine_reconnect: false,
    };
    (source_task, sender)
}

async fn connect(source_task: &mut Tested) -> Identity {
    let SourceItem::Connected(identity, _) = source_task.open_connection().await.unwrap() else {
        panic!("expected a connection")
    };
    *identity
}

fn hour() -> ReplayWindowTracker {
    ReplayWindowTracker::new(ReplayWindow { age: Duration::from_secs(3600), max_bytes: None })
}

#[tokio::test(start_paused = true)]
async fn a_keepalive_counts_only_between_transactions_and_after_the_proof_of_history() {
    let (mut source_task, _requests) = source_task(50).await;
    let change = |change| Frame::Change { wal_end: Lsn::ZERO, size: 1, change };
    let keepalive = |lsn| Frame::Keepalive { wal_end: Lsn(lsn) };
    // A new process reports nothing before the sink task has checked what the slot holds.
    for reports in [&[][..], &[81]] {
        let begin = change(SourceChange::Begin { commit_lsn: LAST.lsn, commit_time: LAST.at, xid: Xid(1) });
        let commit = change(SourceChange::Commit { commit_lsn: LAST.lsn, end_lsn: Lsn(85) });
        source_task.source.frames = [keepalive(60), begin, keepalive(90), commit, keepalive(95)].into();
        let (items, mut sink_task) = mpsc::channel(8);
        let (_running, stop) = watch::channel(false);
        assert_eq!(source_task.run_connection(&items, stop).await.unwrap_err().message, "closed");
        let items: Vec<_> = std::iter::from_fn(|| sink_task.try_recv().ok()).flatten().collect();
        assert!(matches!(items[..], [SourceItem::Connected(..), SourceItem::Mark(Lsn(95))]), "{items:?}");
        assert_eq!(source_task.source.reports, reports);
    }
    assert_eq!(source_task.final_position(Some(Lsn(95))).unwrap().lsn, Lsn(95));
    connect(&mut source_task).await;
    assert_eq!(source_task.final_position(Some(Lsn(95))), None);
}

#[tokio::test(start_paused = true)]
async fn a_later_checkpoint_or_a_takeover_of_the_dead_letters_shows_another_relay() {
    let (mut source_task, requests) = source_task(100).await;
    assert!(!connect(&mut source_task).await.handed_over && source_task.source.reports.is_empty());
    assert!(!connect(&mut source_task).await.handed_over && source_task.source.reports == [100]);
    assert_eq!([0, 1].map(|index| source_task.source.resumes[index].unwrap().from_slot), [true, false]);
    // Each case has the stored position, the number of takeovers so far, and whether another relay is detected.
    for (lsn, takeovers, expected) in [(200, 0, true), (200, 1, true), (300, 2, true), (300, 2, false)] {
        source_task.checkpoint_writer.store.save(&checkpoint(lsn), Replace::Earlier).await.unwrap();
        source_task.source.slot = lsn;
        requests.send_modify(|requests| requests.takeovers = takeovers);
        assert_eq!(connect(&mut source_task).await.handed_over, expected, "{lsn} {takeovers}");
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_replay_window_reading_begins_at_the_checkpoint_and_the_slot_stays() {
    let (mut source_task, _requests) = source_task(90).await;
    source_task.replay_window = hour();
    assert_eq!(connect(&mut source_task).await.slot_confirmed, Lsn(100));
    assert_eq!(source_task.source.resumes[0].unwrap().start(), LAST.lsn);
    assert_eq!(source_task.final_position(None), None);
    tokio::time::advance(Duration::from_secs(3600)).await;
    assert_eq!(source_task.final_position(Some(Lsn(200))).unwrap().lsn, Lsn(100));
}

#[tokio::test(start_paused = true)]
async fn an_accepted_gap_gives_up_the_checkpoint_unless_a_replay_window_can_use_it() {
    let gap = || database_went_back("a test");
    let away = Fault::new(Code::retry("away"), "away");
    // The slot is at 50, and the checkpoint at 100. `start` is the position that is stored afterwards, or `None` if
    // connecting fails.
    for (accept_gap, has_window, refusals, start) in [
        (false, false, vec![gap()], None),
        (true, false, vec![], Some(50)),
        (true, false, vec![gap()], None),
        (true, true, vec![], Some(100)),
        (true, true, vec![gap()], Some(50)),
        (true, true, vec![away], None),
    ] {
        let (mut source_task, _requests) = source_task(50).await;
        (source_task.accept_gap, source_task.source.refusals) = (accept_gap, refusals);
        if has_window {
            source_task.replay_window = hour();
        }
        let stored =
            source_task.open_connection().await.ok().and_then(|_| source_task.checkpoint_writer.store.stored());
        assert_eq!(stored.map(|stored| stored.confirmed.lsn.0), start, "{accept_gap} {has_window}");
        assert!(source_task.source.resumes.iter().flatten().all(|resume| resume.last_commit.is_none() == accept_gap));
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_endless_source_that_has_run_waits_for_an_operator() {
    let (mut source_task, _requests) = source_task(100).await;
    let denied = || Fault::new(Code::halt("denied"), "denied");
    assert_eq!(source_task.handle_connection_loss(denied()).action, Action::Halt);
    connect(&mut source_task).await;
    assert_eq!(source_task.handle_connection_loss(denied()).action, Action::Retry);
    assert_eq!(source_task.handle_connection_loss(database_went_back("a test")).action, Action::Gap);
    source_task.waits_for_fix = false;
    assert_eq!(source_task.handle_connection_loss(denied()).action, Action::Halt);
    assert_eq!(source_task.status_tracker.metrics.reconnects.with_label_values(&["postgres"]).get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_session_wakes_only_for_a_request_that_it_does_not_know() {
    for (takeovers, is_paused, knows_pause, wakes) in [
        (1, false, false, false),
        (1, true, true, false),
        (2, false, false, true),
        (1, true, false, true),
        (1, false, true, true),
    ] {
        let paused = is_paused.then(|| crate::Paused { by: "me".into(), reason: None, at: Timestamp(0) });
        let (_sender, mut requests) = watch::channel(Requests { takeovers, paused });
        let woken = tokio::time::timeout(Duration::from_secs(1), wait_for_request(&mut requests, 1, knows_pause)).await;
        assert_eq!(woken.is_ok(), wakes, "{takeovers} {is_paused} {knows_pause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_ends_the_reading_and_is_stored_unless_the_next_start_repairs_it() {
    for (fault, is_stored) in
        [(database_went_back("a test"), true), (Fault::new(PUBLICATION_CHANGED, "changed"), false)]
    {
        let ((mut source_task, _requests), (_stop, stopped), code) =
            (source_task(100).await, watch::channel(false), fault.code);
        source_task.source.refusals = vec![fault, Fault::new(Code::retry("away"), "away")];
        source_task.run(mpsc::channel(1).0, stopped).await.unwrap();
        assert_eq!(
            (
                source_task.gap.unwrap().code,
                source_task
                    .checkpoint_writer
                    .store
                    .stored()
                    .unwrap()
                    .gap
                    .is_some_and(|gap| gap.ends_with(&format!("[{code}]")))
            ),
            (code, is_stored)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_lost_again_and_again_is_logged_once() {
    let ((mut source_task, _requests), log) = (source_task(100).await, TestLog::start());
    source_task.handle_connection_loss(Fault::new(Code::halt("denied"), "denied"));
    connect(&mut source_task).await;
    log.assert_new(&["started"]);
    for lines in [&["WARN source lost", "started"][..], &[]] {
        source_task.handle_connection_loss(Fault::new(Code::retry("away"), "away"));
        connect(&mut source_task).await;
        log.assert_new(lines);
    }
    source_task.checkpoint_writer.store.save(&checkpoint(200), Replace::Earlier).await.unwrap();
    source_task.source.slot = 200;
    connect(&mut source_task).await;
    log.assert_new(&["started"]);
    source_task.handle_connection_loss(database_went_back("a test"));
    log.assert_new(&["WARN source stopped at a gap"]);
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_meets_another_reader_has_lost_the_source_only_if_it_was_reading() {
    for (was_connected, line) in [(false, "WARN the source has another reader"), (true, "WARN source lost")] {
        let (mut source_task, _requests) = source_task(100).await;
        if was_connected {
            connect(&mut source_task).await;
        }
        let log = TestLog::start();
        source_task.handle_connection_loss(Fault::new(SLOT_ACTIVE, "another relay reads the slot"));
        log.assert_new(&[line]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slot_before_the_checkpoint_is_logged_and_read_again_unless_it_is_held_back() {
    for (has_window, lines) in [(false, &["started", "the slot went back"][..]), (true, &["started"])] {
        let ((mut source_task, _requests), log) = (source_task(50).await, TestLog::start());
        if has_window {
            source_task.replay_window = hour();
        }
        assert!(!connect(&mut source_task).await.handed_over);
        log.assert_new(lines);
        source_task.checkpoint_writer.released.send_replace(Some(Lsn(100)));
        assert_eq!(connect(&mut source_task).await.handed_over, !has_window);
        assert_eq!(*source_task.checkpoint_writer.released.borrow(), Some(Lsn(if has_window { 100 } else { 81 })));
    }
}

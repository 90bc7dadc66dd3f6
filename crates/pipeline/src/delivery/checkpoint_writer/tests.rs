use waljet_event::History;
use waljet_fault::Code;

use super::schedule::Due;
use super::*;
use crate::journal::tests::TestServers;
use crate::log::tests::TestLog;
use crate::testing::{MemoryCheckpoints, options, status_tracker};
use crate::{Visible, database_went_back};

fn at(timeline: u32, lsn: u64) -> Confirmed {
    Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
}

fn reached(lsn: u64) -> SinkProgress {
    SinkProgress { confirmed: Some(at(1, lsn)), ..SinkProgress::default() }
}

/// Creates a checkpoint writer whose sink task has reached position 200.
fn checkpoint_writer() -> CheckpointWriter<MemoryCheckpoints> {
    let (options, progress) = (options(), watch::channel(reached(200)).1);
    let checkpoint_writer =
        CheckpointWriter::new(MemoryCheckpoints::new(0.0, 0), &options, status_tracker(options.window), progress);
    checkpoint_writer.set_history_verified(true);
    checkpoint_writer
}

/// Creates a checkpoint writer at position 200 whose store has a checkpoint at position 100.
async fn begun() -> CheckpointWriter<MemoryCheckpoints> {
    let checkpoint_writer = checkpoint_writer();
    checkpoint_writer.save_initial(at(1, 100), false).await.unwrap();
    checkpoint_writer
}

#[tokio::test(start_paused = true)]
async fn only_the_wal_of_the_save_itself_is_reported_without_a_save() {
    let checkpoint_writer = begun().await;
    let (state, interval) = (checkpoint_writer.lock(), checkpoint_writer.interval);
    // The checkpoint is at 100, and a save writes 10 bytes of WAL. So 110 needs no save, but 111 does.
    assert_eq!([110, 111].map(|lsn| state.needs_no_save(&reached(lsn), 10)), [Some(Lsn(110)), None]);
    assert!(matches!([110, 111].map(|lsn| state.due(&reached(lsn), 10, interval)), [Due::Never, Due::AfterDelay]));
    let with_events = SinkProgress { stream: "S a 1".parse().ok(), ..reached(101) };
    let promoted = SinkProgress { confirmed: Some(at(2, 100)), ..SinkProgress::default() };
    for urgent in [reached(100 + 64 * 1024), with_events, promoted] {
        assert!(
            matches!(state.due(&urgent, 10, interval), Due::At(due) if due == Instant::now() + interval),
            "{urgent:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_position_is_stored_before_the_proof_of_history_or_after_a_gap() {
    // Returns the stored position and the released one, after a change and the final save.
    let last_after = async |change: fn(&CheckpointWriter<MemoryCheckpoints>)| {
        let checkpoint_writer = begun().await;
        change(&checkpoint_writer);
        checkpoint_writer.save_final().await;
        (checkpoint_writer.store.stored().unwrap().confirmed, *checkpoint_writer.released.borrow())
    };
    assert_eq!(last_after(|_| {}).await, (at(1, 200), Some(Lsn(200))));
    assert_eq!(last_after(|checkpoint_writer| checkpoint_writer.set_history_verified(false)).await, (at(1, 100), None));
    assert_eq!(last_after(CheckpointWriter::begin_connection).await, (at(1, 100), None));
    assert_eq!(
        last_after(|checkpoint_writer| checkpoint_writer.lock().gap = GapState::Detected).await,
        (at(1, 100), None)
    );
    assert_eq!(last_after(|checkpoint_writer| checkpoint_writer.store.refuse_writes(true)).await, (at(1, 100), None));
}

#[tokio::test(start_paused = true)]
async fn a_stop_does_not_repeat_a_save_and_only_a_restart_lowers_the_position() {
    let checkpoint_writer = begun().await;
    checkpoint_writer.restart_from(Lsn(90));
    assert_eq!(*checkpoint_writer.released.borrow(), None);
    checkpoint_writer.save_final().await;
    checkpoint_writer.save_final().await;
    checkpoint_writer.release_position(Lsn(150));
    assert_eq!((checkpoint_writer.store.writes(), *checkpoint_writer.released.borrow()), (2, Some(Lsn(200))));
    let others =
        [at(1, 199), at(1, 200), at(1, 201), at(2, 1)].map(|stored| checkpoint_writer.is_from_another_relay(stored));
    assert_eq!(others, [false, false, true, true]);
    let released = checkpoint_writer.released.subscribe();
    checkpoint_writer.restart_from(Lsn(150));
    assert!(released.has_changed().unwrap() && *released.borrow() == Some(Lsn(150)));
}

#[tokio::test(start_paused = true)]
async fn only_a_store_that_has_never_worked_is_left_out_and_it_is_tried_again() {
    let denied = || Fault::new(Code::halt("denied"), "denied");
    assert!(begun().await.continue_without(denied()).is_err());
    let checkpoint_writer = checkpoint_writer();
    assert!(checkpoint_writer.continue_without(Fault::new(Code::retry("away"), "away")).is_err());
    checkpoint_writer.continue_without(denied()).unwrap();
    for (seconds, is_due) in [(30, false), (1, true)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        assert_eq!(
            matches!(checkpoint_writer.lock().due(&reached(200), 0, checkpoint_writer.interval), Due::At(_)),
            is_due
        );
    }
    checkpoint_writer.store.fail();
    assert!(checkpoint_writer.load().await.unwrap_err().message.starts_with("checkpoint: "));
    assert!(checkpoint_writer.save(&reached(200)).await.is_err());
    assert_eq!(*checkpoint_writer.released.borrow(), Some(Lsn(200)));
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_stored_once_even_after_a_save_whose_answer_was_lost() {
    for (fault, is_stored) in [
        (database_went_back("a test"), true),
        (Fault::new(crate::error::STREAM_WENT_BACK, "lost"), true),
        (Fault::new(STREAM_AHEAD, "ahead"), false),
    ] {
        let checkpoint_writer = begun().await;
        checkpoint_writer.store.lose_responses(true);
        checkpoint_writer.save_final().await;
        checkpoint_writer.store.lose_responses(false);
        checkpoint_writer.record_gap(&fault).await;
        checkpoint_writer.record_gap(&fault).await;
        let stored = checkpoint_writer.store.stored().unwrap();
        assert_eq!(
            (
                stored.gap.as_ref().is_some_and(|gap| gap.ends_with(&format!("[{}]", fault.code))),
                checkpoint_writer.store.writes()
            ),
            (is_stored, 2 + u64::from(is_stored))
        );
        assert!(!stored.has_gap(crate::diagnosis::Cause::OtherCluster));
    }
}

#[tokio::test(start_paused = true)]
async fn an_accepted_gap_does_not_cover_the_next_one() {
    assert_eq!(begun().await.store.stored().unwrap().last_commit, Some(LastCommit::NONE));
    let checkpoint_writer = checkpoint_writer();
    checkpoint_writer.save_initial(at(1, 100), true).await.unwrap();
    let stored = checkpoint_writer.store.stored().unwrap();
    assert_eq!(stored.last_commit, None);
    checkpoint_writer
        .store
        .save(&Checkpoint { gap: Some("another".into()), ..stored }, Replace::Earlier)
        .await
        .unwrap();
    assert_eq!(checkpoint_writer.save(&reached(200)).await.unwrap_err().code, GAP_PENDING);
}

#[tokio::test(start_paused = true)]
async fn the_next_process_knows_that_the_publication_may_have_skipped_rows() {
    let first = checkpoint_writer();
    first.set_publication(Some("p".into()));
    first.save_initial(at(1, 100), false).await.unwrap();
    assert_eq!(first.store.stored().unwrap().publication.unwrap(), "p");
    first.mark_skipped().await;
    first.mark_skipped().await;
    assert_eq!(first.store.writes(), 2);
    let next = CheckpointWriter { store: first.store, ..checkpoint_writer() };
    next.load().await.unwrap();
    next.save_final().await;
    assert_eq!(next.store.stored().unwrap().publication.unwrap(), "p?");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_saved_once_after_events_and_never_for_another_connection() {
    let checkpoint_writer = begun().await;
    let progress = SinkProgress { stream: "S a 1".parse().ok(), connections: 1, ..reached(200) };
    let snapshot_at = |snapshot: &str, after| SnapshotAtLsn {
        lsn: Lsn(200),
        visible: Visible { snapshot: snapshot.into(), after: Lsn(after) },
    };
    let is_due = || matches!(checkpoint_writer.lock().due(&progress, 0, checkpoint_writer.interval), Due::At(_));
    checkpoint_writer.add_snapshot(snapshot_at("1:1:", 0));
    checkpoint_writer.begin_connection();
    checkpoint_writer.save(&progress).await.unwrap();
    assert!(checkpoint_writer.store.stored().unwrap().visible.is_none() && !is_due());
    for (snapshot, after, is_worth_saving) in [("2:2:", 5, true), ("3:3:", 0, false)] {
        checkpoint_writer.add_snapshot(snapshot_at(snapshot, after));
        assert_eq!(is_due(), is_worth_saving);
        checkpoint_writer.save(&progress).await.unwrap();
        assert_eq!(checkpoint_writer.store.stored().unwrap().visible, Some(snapshot_at(snapshot, 5).visible));
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_without_new_events_needs_no_snapshot() {
    let checkpoint_writer = begun().await;
    let progress = |lsn| SinkProgress { stream: "S a 1".parse().ok(), ..reached(lsn) };
    let snapshot_at =
        |lsn| SnapshotAtLsn { lsn: Lsn(lsn), visible: Visible { snapshot: format!("{lsn}:{lsn}:"), after: Lsn::ZERO } };
    checkpoint_writer.add_snapshot(snapshot_at(200));
    checkpoint_writer.save(&progress(200)).await.unwrap();
    checkpoint_writer.save(&progress(300)).await.unwrap();
    checkpoint_writer.add_snapshot(snapshot_at(300));
    assert_eq!(checkpoint_writer.lock().due(&progress(300), 0, checkpoint_writer.interval), Due::Never);
    assert_eq!(
        checkpoint_writer.lock().due(&reached(300), 0, checkpoint_writer.interval),
        Due::Never,
        "the sink task has not seen the stream"
    );
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_is_logged_once_and_so_is_its_return() {
    let (checkpoint_writer, log) = (begun().await, TestLog::start());
    for (code, line) in
        [(Code::retry("away"), "WARN checkpoint not stored yet"), (Code::halt("denied"), "ERROR checkpoint not stored")]
    {
        for lines in [&[line][..], &[]] {
            checkpoint_writer.report_failure(&Fault::new(code, "it failed"));
            log.assert_new(lines);
        }
        assert_eq!(checkpoint_writer.status_tracker.status().checkpoint.fault.unwrap().code, code);
    }
    checkpoint_writer.save_final().await;
    log.assert_new(&["checkpoint stored again"]);
}

#[tokio::test(start_paused = true)]
async fn without_a_store_each_position_is_reported_at_once() {
    let options = options();
    let checkpoint_writer = CheckpointWriter::new(
        crate::NoCheckpoints,
        &options,
        status_tracker(options.window),
        watch::channel(reached(200)).1,
    );
    checkpoint_writer.set_history_verified(true);
    checkpoint_writer.save_initial(at(1, 100), false).await.unwrap();
    timeout(Duration::from_millis(1), checkpoint_writer.run()).await.unwrap_err();
    assert_eq!(*checkpoint_writer.released.borrow(), Some(Lsn(200)));
    checkpoint_writer.save_final().await;
    let status = checkpoint_writer.status_tracker.status().checkpoint;
    assert_eq!(
        (status.store, status.writes, checkpoint_writer.store.own_wal(), checkpoint_writer.store.in_database()),
        ("none", 0, 0, false)
    );
}

#[tokio::test(start_paused = true)]
async fn the_journal_is_written_before_a_checkpoint_and_at_a_stop() {
    let (checkpoint_writer, servers) = (begun().await, TestServers::with(0).await);
    checkpoint_writer.recorder.set(Arc::clone(&servers.recorder)).unwrap();
    servers.note(1..=2);
    checkpoint_writer.save(&SinkProgress { stream: "S a 2".parse().ok(), ..reached(200) }).await.unwrap();
    servers.note(3..=3);
    assert_eq!(servers.head().await.end, 2);
    checkpoint_writer.save_final().await;
    assert_eq!(servers.head().await.end, 3);
    // A relay without a journal has published more.
    let later = Checkpoint { stream: "S a 9".parse().ok(), ..Checkpoint::new(at(1, 300), Timestamp(0)) };
    checkpoint_writer.store.save(&later, Replace::Earlier).await.unwrap();
    checkpoint_writer.load().await.unwrap();
    assert_eq!(servers.recorded_to().await, 9);
}

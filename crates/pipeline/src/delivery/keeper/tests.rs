use waljet_event::History;
use waljet_fault::Code;

use super::schedule::Due;
use super::*;
use crate::journal::tests::Servers;
use crate::log::tests::Log;
use crate::testing::{MemoryCheckpoints, monitor, options};
use crate::{Visible, database_went_back};

fn at(timeline: u32, lsn: u64) -> Confirmed {
    Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
}

fn reached(lsn: u64) -> Progress {
    Progress { confirmed: Some(at(1, lsn)), ..Progress::default() }
}

/// A keeper whose lane has reached position 200.
fn keeper() -> Keeper<MemoryCheckpoints> {
    let (options, progress) = (options(), watch::channel(reached(200)).1);
    let keeper = Keeper::new(MemoryCheckpoints::new(0.0, 0), &options, monitor(options.window), progress);
    keeper.prove(true);
    keeper
}

/// The same, with a checkpoint at position 100.
async fn begun() -> Keeper<MemoryCheckpoints> {
    let keeper = keeper();
    keeper.begin(at(1, 100), false).await.unwrap();
    keeper
}

#[tokio::test(start_paused = true)]
async fn only_the_wal_of_the_save_itself_is_reported_without_a_save() {
    let keeper = begun().await;
    let (state, interval) = (keeper.lock(), keeper.interval);
    assert_eq!([110, 111].map(|lsn| state.needs_no_save(&reached(lsn), 10)), [Some(Lsn(110)), None]);
    assert!(matches!([110, 111].map(|lsn| state.due(&reached(lsn), 10, interval)), [Due::Never, Due::AfterDelay]));
    let with_events = Progress { stream: "S a 1".parse().ok(), ..reached(101) };
    let promoted = Progress { confirmed: Some(at(2, 100)), ..Progress::default() };
    for urgent in [reached(100 + 64 * 1024), with_events, promoted] {
        assert!(
            matches!(state.due(&urgent, 10, interval), Due::At(due) if due == Instant::now() + interval),
            "{urgent:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_position_is_stored_before_the_proof_of_history_or_after_a_gap() {
    let last_after = async |change: fn(&Keeper<MemoryCheckpoints>)| {
        let keeper = begun().await;
        change(&keeper);
        keeper.finish().await;
        (keeper.store.stored().unwrap().confirmed, *keeper.released.borrow())
    };
    assert_eq!(last_after(|_| {}).await, (at(1, 200), Some(Lsn(200))));
    assert_eq!(last_after(|keeper| keeper.prove(false)).await, (at(1, 100), None));
    assert_eq!(last_after(Keeper::connected).await, (at(1, 100), None));
    assert_eq!(last_after(|keeper| keeper.lock().gap = Gap::Detected).await, (at(1, 100), None));
    assert_eq!(last_after(|keeper| keeper.store.refuse_writes(true)).await, (at(1, 100), None));
}

#[tokio::test(start_paused = true)]
async fn a_stop_does_not_repeat_a_save_and_only_a_restart_lowers_the_position() {
    let keeper = begun().await;
    keeper.restart_from(Lsn(90));
    assert_eq!(*keeper.released.borrow(), None);
    keeper.finish().await;
    keeper.finish().await;
    keeper.release(Lsn(150));
    assert_eq!((keeper.store.writes(), *keeper.released.borrow()), (2, Some(Lsn(200))));
    let others = [at(1, 199), at(1, 200), at(1, 201), at(2, 1)].map(|stored| keeper.is_from_another_relay(stored));
    assert_eq!(others, [false, false, true, true]);
    let released = keeper.released.subscribe();
    keeper.restart_from(Lsn(150));
    assert!(released.has_changed().unwrap() && *released.borrow() == Some(Lsn(150)));
}

#[tokio::test(start_paused = true)]
async fn only_a_store_that_has_never_worked_is_left_out_and_it_is_tried_again() {
    let denied = || Fault::new(Code::halt("denied"), "denied");
    assert!(begun().await.continue_without(denied()).is_err());
    let keeper = keeper();
    assert!(keeper.continue_without(Fault::new(Code::retry("away"), "away")).is_err());
    keeper.continue_without(denied()).unwrap();
    for (seconds, is_due) in [(30, false), (1, true)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        assert_eq!(matches!(keeper.lock().due(&reached(200), 0, keeper.interval), Due::At(_)), is_due);
    }
    keeper.store.fail();
    assert!(keeper.load().await.unwrap_err().message.starts_with("checkpoint: "));
    assert!(keeper.save(&reached(200)).await.is_err());
    assert_eq!(*keeper.released.borrow(), Some(Lsn(200)));
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_stored_once_even_after_a_save_whose_answer_was_lost() {
    for (fault, is_stored) in [
        (database_went_back("a test"), true),
        (Fault::new(crate::error::STREAM_WENT_BACK, "lost"), true),
        (Fault::new(STREAM_AHEAD, "ahead"), false),
    ] {
        let keeper = begun().await;
        keeper.store.lose_answers(true);
        keeper.finish().await;
        keeper.store.lose_answers(false);
        keeper.end_at(&fault).await;
        keeper.end_at(&fault).await;
        let stored = keeper.store.stored().unwrap();
        assert_eq!((stored.has_gap(fault.code), keeper.store.writes()), (is_stored, 2 + u64::from(is_stored)));
        assert!(!stored.has_gap(OTHER_CLUSTER));
    }
}

#[tokio::test(start_paused = true)]
async fn an_accepted_gap_does_not_cover_the_next_one() {
    assert_eq!(begun().await.store.stored().unwrap().last_commit, Some(LastCommit::NONE));
    let keeper = keeper();
    keeper.begin(at(1, 100), true).await.unwrap();
    let stored = keeper.store.stored().unwrap();
    assert_eq!(stored.last_commit, None);
    keeper.store.save(&Checkpoint { gap: Some("another".into()), ..stored }, Replace::Earlier).await.unwrap();
    assert_eq!(keeper.save(&reached(200)).await.unwrap_err().code, GAP_PENDING);
}

#[tokio::test(start_paused = true)]
async fn the_next_process_knows_that_the_publication_may_have_skipped_rows() {
    let first = keeper();
    first.set_publication(Some("p".into()));
    first.begin(at(1, 100), false).await.unwrap();
    assert_eq!(first.store.stored().unwrap().publication.unwrap(), "p");
    first.mark_skipped().await;
    first.mark_skipped().await;
    assert_eq!(first.store.writes(), 2);
    let next = Keeper { store: first.store, ..keeper() };
    next.load().await.unwrap();
    next.finish().await;
    assert_eq!(next.store.stored().unwrap().publication.unwrap(), "p?");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_saved_once_after_events_and_never_for_another_connection() {
    let keeper = begun().await;
    let progress = Progress { stream: "S a 1".parse().ok(), connections: 1, ..reached(200) };
    let horizon = |snapshot: &str, after| Horizon {
        lsn: Lsn(200),
        visible: Visible { snapshot: snapshot.into(), after: Lsn(after) },
    };
    let is_due = || matches!(keeper.lock().due(&progress, 0, keeper.interval), Due::At(_));
    keeper.take_horizon(horizon("1:1:", 0));
    keeper.connected();
    keeper.save(&progress).await.unwrap();
    assert!(keeper.store.stored().unwrap().visible.is_none() && !is_due());
    for (snapshot, after, has_news) in [("2:2:", 5, true), ("3:3:", 0, false)] {
        keeper.take_horizon(horizon(snapshot, after));
        assert_eq!(is_due(), has_news);
        keeper.save(&progress).await.unwrap();
        assert_eq!(keeper.store.stored().unwrap().visible, Some(horizon(snapshot, 5).visible));
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_without_new_events_needs_no_snapshot() {
    let keeper = begun().await;
    let progress = |lsn| Progress { stream: "S a 1".parse().ok(), ..reached(lsn) };
    let horizon =
        |lsn| Horizon { lsn: Lsn(lsn), visible: Visible { snapshot: format!("{lsn}:{lsn}:"), after: Lsn::ZERO } };
    keeper.take_horizon(horizon(200));
    keeper.save(&progress(200)).await.unwrap();
    keeper.save(&progress(300)).await.unwrap();
    keeper.take_horizon(horizon(300));
    assert_eq!(keeper.lock().due(&progress(300), 0, keeper.interval), Due::Never);
    assert_eq!(keeper.lock().due(&reached(300), 0, keeper.interval), Due::Never, "the lane has not seen the stream");
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_is_logged_once_and_so_is_its_return() {
    let (keeper, log) = (begun().await, Log::start());
    for (code, line) in
        [(Code::retry("away"), "WARN checkpoint not stored yet"), (Code::halt("denied"), "ERROR checkpoint not stored")]
    {
        for lines in [&[line][..], &[]] {
            keeper.report_failure(&Fault::new(code, "it failed"));
            log.assert_new(lines);
        }
        assert_eq!(keeper.monitor.status().checkpoint.fault.unwrap().code, code.name());
    }
    keeper.finish().await;
    log.assert_new(&["checkpoint stored again"]);
}

#[tokio::test(start_paused = true)]
async fn without_a_store_each_position_is_reported_at_once() {
    let options = options();
    let keeper = Keeper::new(crate::NoCheckpoints, &options, monitor(options.window), watch::channel(reached(200)).1);
    keeper.prove(true);
    keeper.begin(at(1, 100), false).await.unwrap();
    timeout(Duration::from_millis(1), keeper.run()).await.unwrap_err();
    assert_eq!(*keeper.released.borrow(), Some(Lsn(200)));
    keeper.finish().await;
    let status = keeper.monitor.status().checkpoint;
    assert_eq!(
        (status.store, status.writes, keeper.store.own_wal(), keeper.store.in_database()),
        ("none", 0, 0, false)
    );
}

#[tokio::test(start_paused = true)]
async fn the_journal_is_written_before_a_checkpoint_and_at_a_stop() {
    let (keeper, servers) = (begun().await, Servers::with(0).await);
    keeper.recorder.set(Arc::clone(&servers.recorder)).unwrap();
    servers.note(1..=2);
    keeper.save(&Progress { stream: "S a 2".parse().ok(), ..reached(200) }).await.unwrap();
    servers.note(3..=3);
    assert_eq!(servers.head().await.end, 2);
    keeper.finish().await;
    assert_eq!(servers.head().await.end, 3);
    // A relay without a journal has published more.
    let later = Checkpoint { stream: "S a 9".parse().ok(), ..Checkpoint::new(at(1, 300), Timestamp(0)) };
    keeper.store.save(&later, Replace::Earlier).await.unwrap();
    keeper.load().await.unwrap();
    assert_eq!(servers.recorded_to().await, 9);
}

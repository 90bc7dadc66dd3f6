//! Tests that the stored checkpoint lets the relay detect a slot that somebody else has moved, and that the relay does
//! not save it unnecessarily.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, ScriptedSource, SimulatedDatabase, SimulatedSink,
    SimulatedTransaction, SourceFaults, options, status_tracker,
};
use waljet_pipeline::{
    Checkpoints, Confirmed, NoDeadLetters, Pipeline, PipelineOptions, PipelineParts, Replace, ReplayWindow,
    StatusTracker, Stopped, WindowOptions,
};

/// One event every 100 ms.
fn transaction(number: u64) -> SimulatedTransaction {
    SimulatedTransaction {
        at: Duration::from_millis(number * 100),
        commit_lsn: Lsn(number * 1000),
        end_lsn: Lsn(number * 1000 + 50),
        changes: vec![Some(format!("event-{number}"))],
    }
}

struct Setup {
    broker: Broker,
    database: SimulatedDatabase,
    checkpoints: MemoryCheckpoints,
}

impl Setup {
    fn new(events: u64) -> Self {
        // The broker forgets each id at once, so that it detects no duplicates.
        let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_millis(1), 1);
        let transactions = (1..=events).map(transaction).collect();
        let database = SimulatedDatabase::new(transactions, broker.clone(), SourceFaults::default(), 1);
        Self { broker, database, checkpoints: MemoryCheckpoints::new(0.0, 1) }
    }

    fn ends(&self) -> PipelineParts<ScriptedSource, SimulatedSink, MemoryCheckpoints, NoDeadLetters> {
        self.database.parts(self.checkpoints.clone(), NoDeadLetters)
    }

    fn status_tracker() -> Arc<StatusTracker> {
        status_tracker(WindowOptions::default())
    }

    /// Runs a relay for a while; `Err` if it ended by itself.
    async fn relay(
        &self,
        status_tracker: Arc<StatusTracker>,
        accept_gap: bool,
        length: Duration,
    ) -> Result<Stopped, Fault> {
        self.relay_with(status_tracker, PipelineOptions { accept_gap, ..options() }, length).await
    }

    async fn relay_with(
        &self,
        status_tracker: Arc<StatusTracker>,
        options: PipelineOptions,
        length: Duration,
    ) -> Result<Stopped, Fault> {
        let pipeline = Pipeline::new(self.ends(), options, status_tracker, 1);
        let (stop, stopped) = watch::channel(false);
        let end = async {
            tokio::time::sleep(length).await;
            stop.send_replace(true);
            std::future::pending().await
        };
        tokio::select! {
            result = pipeline.run(stopped) => result,
            never = end => never,
        }
    }

    /// Like `run`, with a replay window.
    async fn run_holding(&self, window: ReplayWindow, accept_gap: bool, length: Duration) -> Result<u64, Fault> {
        let status_tracker = Self::status_tracker();
        let options = PipelineOptions { accept_gap, replay_window: window, ..options() };
        self.relay_with(Arc::clone(&status_tracker), options, length).await?;
        Ok(status_tracker.metrics.skipped.get() + status_tracker.metrics.duplicate.get())
    }

    async fn run(&self, length: Duration) -> Result<Stopped, Fault> {
        self.relay(Self::status_tracker(), false, length).await
    }

    /// Like `run`, but the relay is killed at the end.
    async fn run_and_kill(&self, length: Duration) {
        let pipeline = Pipeline::new(self.ends(), options(), Self::status_tracker(), 1);
        let (_stop, stopped) = watch::channel(false);
        assert!(tokio::time::timeout(length, pipeline.run(stopped)).await.is_err(), "it ended by itself");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_was_moved_while_no_relay_ran_is_a_gap_until_it_is_accepted() {
    let setup = Setup::new(50);
    setup.run(Duration::from_secs(2)).await.unwrap();
    let before = setup.broker.stored().len();
    setup.database.advance(Lsn(30_050));
    for _ in 0..2 {
        let fault = setup.run(Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(fault.action, Action::Gap, "{fault}");
        assert_eq!(setup.broker.stored().len(), before, "published over a gap");
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    setup.relay(Setup::status_tracker(), true, Duration::from_secs(5)).await.unwrap();
    assert_eq!(setup.broker.stored().last().unwrap(), "event-50");
    assert!(setup.broker.stored().len() < 50, "the slot was moved over events");
    setup.run(Duration::from_secs(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slot_that_was_moved_before_the_first_event_is_a_gap() {
    let setup = Setup::new(1);
    setup.run(Duration::from_millis(50)).await.unwrap();
    assert_eq!(setup.broker.stored().len(), 0);
    tokio::time::sleep(Duration::from_secs(1)).await;
    setup.database.advance(Lsn(1_050));
    let fault = setup.run(Duration::from_secs(5)).await.unwrap_err();
    assert_eq!(fault.action, Action::Gap, "{fault}");
}

#[tokio::test(start_paused = true)]
async fn a_publication_that_was_changed_is_a_gap_once_all_before_it_is_stored() {
    let setup = Setup::new(50);
    setup.run(Duration::from_secs(2)).await.unwrap();
    setup.run(Duration::from_secs(1)).await.unwrap();
    let before = setup.broker.stored().len();
    setup.database.change_publication();
    for _ in 0..2 {
        let fault = setup.run(Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(fault.action, Action::Gap, "{fault}");
        assert_eq!(setup.broker.stored().len(), before, "published over a gap");
    }
    setup.relay(Setup::status_tracker(), true, Duration::from_secs(1)).await.unwrap();
    // Once accepted, the change is known.
    let changed = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        setup.database.change_publication();
        setup.database.disconnect();
        std::future::pending::<()>().await;
    };
    let fault = tokio::select! {
        ended = setup.run(Duration::from_secs(3)) => ended.unwrap_err(),
        () = changed => unreachable!(),
    };
    assert_eq!(fault.action, Action::Gap, "{fault}");
    let stored = setup.broker.stored();
    assert_eq!(stored, (1..=stored.len()).map(|number| format!("event-{number}")).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn the_slot_is_never_past_what_is_stored_and_a_relay_that_is_killed_continues() {
    let setup = Setup::new(100);
    for round in 0..40 {
        setup.run_and_kill(Duration::from_millis(137 + round * 7)).await;
        let stored = setup.checkpoints.stored().unwrap().confirmed.lsn;
        assert!(setup.database.slot_confirmed() <= stored, "{stored}");
    }
    setup.run(Duration::from_secs(20)).await.unwrap();
    assert_eq!(setup.broker.stored().len(), 100);
    assert_eq!(setup.database.violations(), Vec::<String>::new());
    assert_eq!(setup.database.slot_confirmed(), Lsn(100_050));
}

#[tokio::test(start_paused = true)]
async fn the_checkpoint_is_saved_once_in_an_interval_and_not_when_idle() {
    let setup = Setup::new(100);
    setup.run(Duration::from_secs(12)).await.unwrap();
    let writes = setup.checkpoints.writes();
    assert!((8..=13).contains(&writes), "{writes} writes in 10 s of events");
    setup.run(Duration::from_secs(600)).await.unwrap();
    assert_eq!(setup.checkpoints.writes(), writes);
}

#[tokio::test(start_paused = true)]
async fn a_little_wal_of_others_is_confirmed_after_growing_pauses() {
    let mut setup = Setup::new(5);
    // For ten minutes, each transaction writes far less WAL than is worth a save at once.
    let of_others = (0..100).map(|n| SimulatedTransaction {
        at: Duration::from_secs(60 + n * 6),
        commit_lsn: Lsn(10_000 + n * 100),
        end_lsn: Lsn(10_050 + n * 100),
        changes: vec![None],
    });
    let transactions = (1..=5).map(transaction).chain(of_others).collect();
    setup.database = SimulatedDatabase::new(transactions, setup.broker.clone(), SourceFaults::default(), 1);
    let running = setup.relay(Setup::status_tracker(), false, Duration::from_secs(1_200));
    let script = async {
        tokio::time::sleep(Duration::from_secs(50)).await;
        let before = setup.checkpoints.writes();
        tokio::time::sleep(Duration::from_secs(14)).await;
        assert_eq!(setup.database.slot_confirmed(), Lsn(10_050));
        assert_eq!(setup.checkpoints.writes(), before + 1);
        tokio::time::sleep(Duration::from_secs(1_000)).await;
        assert_eq!(setup.database.slot_confirmed(), Lsn(10_050 + 99 * 100));
        assert!(setup.checkpoints.writes() <= before + 10, "{} writes", setup.checkpoints.writes() - before);
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_delays_the_slot_but_not_the_events_and_is_reported() {
    let setup = Setup::new(50);
    let status_tracker = Setup::status_tracker();
    let running = setup.relay(Arc::clone(&status_tracker), false, Duration::from_secs(60));
    let script = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        setup.checkpoints.fail();
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(setup.broker.stored().len(), 50);
        assert!(setup.database.slot_confirmed() < Lsn(10_000));
        let status = status_tracker.status();
        let reason = status.reason.unwrap_or_default();
        assert!(!status.ready && reason.starts_with("checkpoint: the store does not answer"), "{reason}");
        setup.checkpoints.heal();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(setup.database.slot_confirmed(), Lsn(50_050));
        assert!(status_tracker.status().ready);
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
}

#[tokio::test(start_paused = true)]
async fn a_saved_position_without_an_answer_is_not_regarded_as_another_relays() {
    let setup = Setup::new(100);
    let running = setup.relay(Setup::status_tracker(), false, Duration::from_secs(30));
    let script = async {
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            setup.checkpoints.lose_responses(true);
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            // The checkpoint is past what this process knows to be stored, and before the last event in the stream.
            setup.database.disconnect();
            setup.checkpoints.lose_responses(false);
        }
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    let stored = setup.broker.stored();
    let expected: Vec<String> = (1..=100).map(|number| format!("event-{number}")).collect();
    assert_eq!(stored, expected);
    assert_eq!(setup.database.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_returns_after_another_one_duplicates_nothing() {
    let setup = Setup::new(100);
    let running = setup.relay(Setup::status_tracker(), false, Duration::from_secs(30));
    let script = async {
        tokio::time::sleep(Duration::from_millis(2_950)).await;
        // Another relay had the slot for a moment, and its checkpoint is before the events that the first one stored.
        let mut other = setup.checkpoints.stored().unwrap();
        other.confirmed.lsn = Lsn(other.confirmed.lsn.0 + 1_000);
        setup.checkpoints.save(&other, Replace::Earlier).await.unwrap();
        setup.database.disconnect();
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    assert_eq!(setup.broker.stored().len(), 100);
    assert_eq!(setup.database.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn slot_and_checkpoint_follow_the_database_to_a_new_timeline() {
    let setup = Setup::new(50);
    let running = setup.relay(Setup::status_tracker(), false, Duration::from_secs(600));
    let script = async {
        tokio::time::sleep(Duration::from_millis(2_950)).await;
        setup.database.promote();
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(setup.database.slot_confirmed(), Lsn(50_050));
        let Confirmed { history, lsn } = setup.checkpoints.stored().unwrap().confirmed;
        assert_eq!((history.timeline, lsn), (2, Lsn(50_050)));
        // The saves come to an end.
        let writes = setup.checkpoints.writes();
        tokio::time::sleep(Duration::from_secs(300)).await;
        assert_eq!(setup.checkpoints.writes(), writes);
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    assert_eq!(setup.broker.stored().len(), 50);
    assert_eq!(setup.database.violations(), Vec::<String>::new());
    setup.run(Duration::from_secs(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_from_the_old_primary_does_not_cover_events_of_the_new_one() {
    let setup = Setup::new(50);
    let running = setup.relay(Setup::status_tracker(), false, Duration::from_secs(60));
    let script = async {
        tokio::time::sleep(Duration::from_millis(1_950)).await;
        setup.database.promote();
        tokio::time::sleep(Duration::from_millis(1_000)).await;
        // A position of the old timeline, after the point where the new one began.
        let mut other = setup.checkpoints.stored().unwrap();
        other.confirmed.history.timeline = 1;
        other.confirmed.lsn = Lsn(45_050);
        setup.checkpoints.save(&other, Replace::Anything).await.unwrap();
        setup.database.disconnect();
        // Wait until the stream is opened again, too.
        tokio::time::sleep(Duration::from_millis(500)).await;
        setup.broker.fill_for(Duration::from_secs(1));
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    assert_eq!(setup.broker.stored().len(), 50);
    assert_eq!(setup.database.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn an_accepted_gap_stays_accepted_until_that_is_stored() {
    let setup = Setup::new(50);
    setup.run(Duration::from_secs(2)).await.unwrap();
    setup.database.advance(Lsn(30_050));
    tokio::time::sleep(Duration::from_secs(3)).await;
    // This run also stores the gap.
    setup.run(Duration::from_secs(1)).await.unwrap_err();
    let running = setup.relay(Setup::status_tracker(), true, Duration::from_secs(30));
    let script = async {
        // The store responds but stores nothing, so that the first attempt to store the acceptance fails.
        setup.checkpoints.refuse_writes(true);
        tokio::time::sleep(Duration::from_secs(3)).await;
        setup.checkpoints.refuse_writes(false);
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    assert_eq!(setup.broker.stored().last().unwrap(), "event-50");
    setup.run(Duration::from_secs(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_replay_window_holds_the_slot_back_and_the_next_relay_begins_at_the_checkpoint() {
    let setup = Setup::new(300);
    let window = ReplayWindow { age: Duration::from_secs(10), max_bytes: None };
    let mut began = 0;
    for round in 1..=3_u64 {
        let again = setup.run_holding(window, false, Duration::from_secs(7)).await.unwrap();
        // The last event comes again, and proves that the database has the same history.
        assert_eq!(again, u64::from(round > 1), "events came again in round {round}");
        let stored = setup.checkpoints.stored().unwrap().confirmed.lsn;
        let held = stored.bytes_since(setup.database.slot_confirmed());
        // One event every 100 ms, each of 1,000 bytes.
        assert!(held >= 7_000.max(90_000_u64.min(round * 60_000)), "{held} bytes are held back at {stored}");
        assert!(setup.broker.stored().len() > began, "nothing was stored in round {round}");
        began = setup.broker.stored().len();
    }
    let names: Vec<String> = (1..=began).map(|number| format!("event-{number}")).collect();
    assert_eq!(setup.broker.stored(), names);
    // Without a window, the slot moves to the last event.
    setup.run(Duration::from_secs(2)).await.unwrap();
    let stored = setup.checkpoints.stored().unwrap().confirmed.lsn;
    assert_eq!(setup.database.slot_confirmed(), stored);
}

#[tokio::test(start_paused = true)]
async fn a_replay_window_is_bounded_by_bytes_and_moves_while_nothing_happens() {
    let setup = Setup::new(50);
    let window = ReplayWindow { age: Duration::from_secs(20), max_bytes: Some(10_000) };
    setup.run_holding(window, false, Duration::from_secs(10)).await.unwrap();
    let stored = setup.checkpoints.stored().unwrap().confirmed.lsn;
    assert_eq!(stored.bytes_since(setup.database.slot_confirmed()), 10_000);
    setup.run_holding(window, false, Duration::from_secs(30)).await.unwrap();
    assert_eq!(setup.database.slot_confirmed(), setup.checkpoints.stored().unwrap().confirmed.lsn);
}

#[tokio::test(start_paused = true)]
async fn accepting_a_gap_does_not_publish_the_replay_window_again() {
    let setup = Setup::new(50);
    let window = ReplayWindow { age: Duration::from_secs(60), max_bytes: None };
    setup.run_holding(window, false, Duration::from_secs(6)).await.unwrap();
    assert_eq!(setup.broker.stored().len(), 50);
    let again = setup.run_holding(window, true, Duration::from_secs(6)).await.unwrap();
    assert_eq!((again, setup.broker.stored().len()), (0, 50));
    // If the slot was moved, its position is the only one that counts.
    setup.database.advance(Lsn(60_000));
    let fault = setup.run_holding(window, false, Duration::from_secs(6)).await.unwrap_err();
    assert_eq!(fault.action, Action::Gap);
    setup.run_holding(window, true, Duration::from_secs(6)).await.unwrap();
}

//! Dead letters that outlive a relay, and the cost of a retry long after the event was first sent.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction, SourceFaults, options,
    status_tracker,
};
use waljet_pipeline::{DeadLetterOutcome, DeadLetters, NoCheckpoints, Pipeline, WindowOptions};

/// Twenty events a second, and the last ones all at the same time.
fn transaction(number: u64) -> SimulatedTransaction {
    SimulatedTransaction {
        at: Duration::from_millis(number.min(2_000) * 50),
        commit_lsn: Lsn(number * 100),
        end_lsn: Lsn(number * 100 + 50),
        changes: vec![Some(format!("event-{number}"))],
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_for_a_sent_parked_event_starts_shortly_before_it_was_sent() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let transactions = (1..=2_020).map(transaction).collect();
    let database = SimulatedDatabase::new(transactions, broker.clone(), SourceFaults::default(), 1);
    // Every seventh event has the same key: one of them was already sent when the event before it is rejected.
    broker.refuse(["event-2001".to_owned()]);
    let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), 1);
    let ends = database.parts(NoCheckpoints, dead_letters.clone());
    let pipeline = Pipeline::new(ends, options(), status_tracker(WindowOptions::default()), 1);
    let (stop, stopped) = watch::channel(false);
    let script = async {
        tokio::time::sleep(Duration::from_secs(200)).await;
        assert_eq!((broker.stored().len(), dead_letters.open()), (2_017, 3));
        let after = dead_letters.sent_after("event-2008").expect("it was on its way");
        assert!((1_800..=2_000).contains(&after), "searched after {after}");
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(result.unwrap().drained);
}

#[tokio::test(start_paused = true)]
async fn parked_events_are_released_if_the_relay_before_closes_their_discarded_dead_letter_late() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let database =
        SimulatedDatabase::new((1..=20).map(transaction).collect(), broker.clone(), SourceFaults::default(), 1);
    broker.refuse(["event-1".to_owned()]);
    let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), 1);
    let relay = async || {
        let ends = database.parts(NoCheckpoints, dead_letters.clone());
        let (_stop, stopped) = watch::channel(false);
        let running = Pipeline::new(ends, options(), status_tracker(WindowOptions::default()), 1).run(stopped);
        assert!(tokio::time::timeout(Duration::from_secs(60), running).await.is_err(), "the relay has ended");
    };
    relay().await;
    assert_eq!((broker.stored().len(), dead_letters.open()), (17, 3));

    dead_letters.discard(1);
    // It arrives after the new relay has read the dead letters, and before that relay reads the decisions.
    let last_request_of_the_first_relay = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        dead_letters.settle(&[(1, DeadLetterOutcome::Discarded)]).await.unwrap();
    };
    tokio::join!(relay(), last_request_of_the_first_relay);
    assert_eq!((broker.stored().len(), dead_letters.open()), (19, 0));
}

#[tokio::test(start_paused = true)]
async fn events_that_a_takeover_removes_while_the_relay_stops_do_not_count_as_stored() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let database = SimulatedDatabase::new([1, 200].map(transaction).into(), broker.clone(), SourceFaults::default(), 1);
    broker.refuse(["event-1".to_owned()]);
    let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), 1);
    let (ends, status_tracker) =
        (database.parts(NoCheckpoints, dead_letters.clone()), status_tracker(WindowOptions::default()));
    let pipeline = Pipeline::new(ends, options(), Arc::clone(&status_tracker), 1);
    let (stop, stopped) = watch::channel(false);
    let script = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        broker.lose_all_messages();
        // The second event is committed after 10 s, and waits for its acknowledgement.
        tokio::time::sleep(Duration::from_millis(5_500)).await;
        assert_eq!((status_tracker.status().window.events, dead_letters.open()), (1, 1));
        stop.send_replace(true);
        dead_letters.take_over();
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(!result.unwrap().drained);
    let status = status_tracker.status();
    assert_eq!((status.window.events, status.dead_letters.dead), (0, 0), "the other relay reports them");
}

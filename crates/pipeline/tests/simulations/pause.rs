//! A pause: no new events are received, the earlier ones are finished, and nothing is lost or duplicated.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use waljet_event::{Lsn, Timestamp};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, SimulatedDatabase, SimulatedTransaction, SourceFaults, options,
    status_tracker,
};
use waljet_pipeline::{NoDeadLetters, Pause, Paused, Pipeline, PipelineOptions, WindowOptions};

/// Transactions of three events, one every 100 ms.
fn transaction(number: u64) -> SimulatedTransaction {
    SimulatedTransaction {
        at: Duration::from_millis(number * 100),
        commit_lsn: Lsn(number * 1000),
        end_lsn: Lsn(number * 1000 + 50),
        changes: (1..=3).map(|row| Some(format!("event-{number}-{row}"))).collect(),
    }
}

fn paused() -> Paused {
    Paused { by: "somebody".to_owned(), reason: None, at: Timestamp(0) }
}

#[tokio::test(start_paused = true)]
async fn a_pause_finishes_open_transactions_and_survives_a_lost_connection() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_millis(1), 1);
    let database =
        SimulatedDatabase::new((1..=100).map(transaction).collect(), broker.clone(), SourceFaults::default(), 1);
    // The window is smaller than one transaction.
    let window = WindowOptions { max_events: 2, ..WindowOptions::default() };
    let (pause, status_tracker) = (Pause::default(), status_tracker(window));
    let options = PipelineOptions { pause: pause.clone(), window, ..options() };
    let ends = database.parts(MemoryCheckpoints::new(0.0, 1), NoDeadLetters);
    let (stop, stopped) = watch::channel(false);
    let running = Pipeline::new(ends, options, std::sync::Arc::clone(&status_tracker), 1).run(stopped);
    let script = async {
        sleep(Duration::from_secs(2)).await;
        broker.fill_for(Duration::from_millis(500));
        sleep(Duration::from_millis(300)).await;
        assert!(pause.begin(paused()) && !pause.begin(paused()));
        sleep(Duration::from_secs(10)).await;
        let stored = broker.stored().len();
        assert!((3..150).contains(&stored) && stored.is_multiple_of(3), "{stored} are stored");
        // Everything that was stored is confirmed, and nothing after it.
        assert_eq!(database.slot_confirmed(), Lsn(stored as u64 / 3 * 1000 + 50));
        database.disconnect();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(broker.stored().len(), stored);
        assert!(status_tracker.status().live);

        assert_eq!(pause.end(), Some(paused()));
        assert_eq!(pause.end(), None);
        sleep(Duration::from_secs(60)).await;
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(running, script);
    assert!(result.unwrap().drained);
    let all: Vec<String> =
        (1..=100).flat_map(|number| (1..=3).map(move |row| format!("event-{number}-{row}"))).collect();
    assert_eq!(broker.stored(), all);
    assert_eq!(database.violations(), Vec::<String>::new());
}

//! An observer receives each event once, when its delivery has ended.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction, SourceFaults, options,
    status_tracker,
};
use waljet_pipeline::{DeliveryReport, NoCheckpoints, Observer, Pipeline, WindowOptions};

/// Records what it receives.
#[derive(Debug, Default)]
struct RecordingObserver(Mutex<Vec<String>>);

impl Observer for RecordingObserver {
    fn ended(&self, delivery: &DeliveryReport<'_>) {
        let DeliveryReport { message, received, published, ended, refused, .. } = delivery;
        assert!(*received <= *ended && published.is_none_or(|published| *received <= published && published <= *ended));
        let end = refused.map_or("stored", |fault| fault.code.name());
        self.0.lock().unwrap().push(format!("{} {end}", message.id));
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_is_reported_once_when_it_is_stored_or_becomes_a_dead_letter() {
    let faults = BrokerFaults { ack_lost: 0.2, ..BrokerFaults::default() };
    let broker = Broker::new(Fence::ExpectedSequence, faults, Duration::from_secs(120), 1);
    let transaction = |number: u64| SimulatedTransaction {
        at: Duration::from_millis(number),
        commit_lsn: Lsn(number * 100),
        end_lsn: Lsn(number * 100 + 50),
        changes: vec![Some(format!("event-{number}"))],
    };
    let database =
        SimulatedDatabase::new((1..=9).map(transaction).collect(), broker.clone(), SourceFaults::default(), 1);
    broker.too_large(["event-3".to_owned()]);
    let ends = database.parts(NoCheckpoints, MemoryDeadLetters::new(0.0, Duration::ZERO, 1));
    let diary = Arc::new(RecordingObserver::default());
    let pipeline = Pipeline::new(ends, options(), status_tracker(WindowOptions::default()), 1);
    let pipeline = pipeline.observed_by(Arc::<RecordingObserver>::clone(&diary));
    let (stop, stopped) = watch::channel(false);
    let script = async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(result.unwrap().drained);
    let mut observed = diary.0.lock().unwrap().clone();
    observed.sort();
    let end = |number| if number == 3 { "message-too-large" } else { "stored" };
    let expected: Vec<String> = (1..=9).map(|number| format!("event-{number} {}", end(number))).collect();
    assert_eq!(observed, expected);
}

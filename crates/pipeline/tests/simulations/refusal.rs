//! An event that cannot be published blocks later events, visibly, until it can be published.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, SimulatedDatabase, SimulatedTransaction, SourceFaults, options, status_tracker,
};
use waljet_pipeline::{
    ConnectionState, DeadLetterOptions, DeadLetterOrder, NoCheckpoints, NoDeadLetters, Pipeline, PipelineOptions,
    WindowOptions,
};

fn transaction(number: u64) -> SimulatedTransaction {
    SimulatedTransaction {
        at: Duration::from_millis(number),
        commit_lsn: Lsn(number * 100),
        end_lsn: Lsn(number * 100 + 50),
        changes: vec![Some(format!("event-{number}"))],
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_over_a_limit_blocks_later_events_until_the_limit_is_raised() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let database =
        SimulatedDatabase::new((1..=5).map(transaction).collect(), broker.clone(), SourceFaults::default(), 1);
    let status_tracker = status_tracker(WindowOptions::default());
    broker.too_large(["event-3".to_owned()]);
    let ends = database.parts(NoCheckpoints, NoDeadLetters);
    let halts = DeadLetterOptions { order: DeadLetterOrder::Halt, ..DeadLetterOptions::default() };
    let options = PipelineOptions { dead_letters: halts, ..options() };
    let pipeline = Pipeline::new(ends, options, Arc::clone(&status_tracker), 1);
    let (stop, stopped) = watch::channel(false);
    let script = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(broker.stored(), ["event-1", "event-2"]);
        assert_eq!(database.slot_confirmed(), Lsn(250));
        let status = status_tracker.status();
        assert_eq!(status.sink.state, ConnectionState::Blocked);
        assert_eq!(status.reason.as_deref(), Some("sink: the message is too large (the broker) [message-too-large]"));

        broker.accept("event-3");
        tokio::time::sleep(Duration::from_secs(35)).await;
        assert_eq!(broker.stored().len(), 5);
        assert_eq!(database.slot_confirmed(), Lsn(550));
        let status = status_tracker.status();
        assert!(status.ready, "{status:?}");
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(result.unwrap().drained);
    assert_eq!(database.violations(), Vec::<String>::new());
}

//! The cost of a retry long after the event was first sent.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test reports by panicking")]

use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Database, Fence, MemoryDeadLetters, SourceFaults, Transaction, monitor, options,
};
use waljet_pipeline::{NoCheckpoints, Pipeline, WindowOptions};

/// Twenty events a second, and the last ones all at the same time.
fn transaction(number: u64) -> Transaction {
    Transaction {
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
    let database = Database::new(transactions, broker.clone(), SourceFaults::default(), 1);
    // Every seventh event has the same key: one of them was already sent when the event before it is refused.
    broker.refuse(["event-2001".to_owned()]);
    let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), 1);
    let ends = database.parts(NoCheckpoints, dead_letters.clone());
    let pipeline = Pipeline::new(ends, options(), monitor(WindowOptions::default()), 1);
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

//! What operators see of a pipeline: its lag, and its log lines while nothing works.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus::Registry;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{Event, Level, Metadata, Subscriber, span};
use waljet_event::{History, Lsn, Timestamp};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, ScriptedSource, SimulatedDatabase, SimulatedSink,
    SimulatedTransaction, SourceFaults, options, status_tracker,
};
use waljet_pipeline::{
    Checkpoint, Checkpoints, Confirmed, ConnectionState, Metrics, NoDeadLetters, Pipeline, PipelineParts, Replace,
    StatusHistory, StatusTracker, StatusTrackerOptions, WindowOptions,
};

/// One event, committed before anything else happens.
fn transaction() -> SimulatedTransaction {
    SimulatedTransaction {
        at: Duration::ZERO,
        commit_lsn: Lsn(1000),
        end_lsn: Lsn(1050),
        changes: vec![Some("event-1".into())],
    }
}

/// A relay with its database, its broker and its checkpoint.
fn pipeline(
    database: &SimulatedDatabase,
    broker: &Broker,
    checkpoints: &MemoryCheckpoints,
    status_tracker: &Arc<StatusTracker>,
) -> Pipeline<ScriptedSource, SimulatedSink, MemoryCheckpoints, NoDeadLetters> {
    let (source, sink) = (database.source(), broker.sink());
    let ends = PipelineParts { source, sink, checkpoints: checkpoints.clone(), dead_letters: NoDeadLetters };
    Pipeline::new(ends, options(), Arc::clone(status_tracker), 1)
}

#[tokio::test(start_paused = true)]
async fn a_restarted_relay_knows_its_lag_before_the_first_event() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let database = SimulatedDatabase::new(vec![transaction()], broker.clone(), SourceFaults::default(), 1);
    let checkpoints = MemoryCheckpoints::new(0.0, 1);
    let history = History { system_id: 7_431_000_000_000_000_001, timeline: 1 };
    // The last process stored its last position a minute ago.
    let stored = Checkpoint::new(Confirmed { history, lsn: Lsn(1) }, Timestamp(40_000_000));
    checkpoints.save(&stored, Replace::Anything).await.unwrap();
    let status_tracker_options = StatusTrackerOptions {
        window: WindowOptions::default(),
        source: "the database".into(),
        sink: "the broker".into(),
        changes: StatusHistory::new(|| Timestamp(0)),
        clock: || Timestamp(100_000_000),
    };
    let status_tracker =
        Arc::new(StatusTracker::new(Metrics::register(&Registry::new()).unwrap(), status_tracker_options));
    let (stop, stopped) = watch::channel(false);
    let relay = pipeline(&database, &broker, &checkpoints, &status_tracker).run(stopped);
    let observe = async {
        assert_eq!((status_tracker.status().lag_bytes, status_tracker.status().lag_seconds), (None, None));
        while status_tracker.status().source.state != ConnectionState::Open {
            sleep(Duration::from_millis(1)).await;
        }
        let status = status_tracker.status();
        assert_eq!((status.window.events, status.events.stored), (0, 0), "an event has come already");
        assert_eq!((status.lag_bytes, status.lag_seconds), (Some(1049), Some(60.0)));
        sleep(Duration::from_secs(5)).await;
        let status = status_tracker.status();
        assert_eq!((status.events.stored, status.lag_bytes, status.lag_seconds), (1, Some(0), Some(0.0)));
        stop.send_replace(true);
    };
    tokio::join!(async { relay.await.unwrap() }, observe);
}

/// Records the log lines that are printed by default.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        self.0.lock().unwrap().push(format!("{event:?}"));
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Runs a relay whose broker or database rejects everything, and returns the number of log lines.
async fn lines(hours: u64, broker: BrokerFaults, database: SourceFaults) -> usize {
    let lines = Lines::default();
    let _guard = tracing::subscriber::set_default(lines.clone());
    let broker = Broker::new(Fence::ExpectedSequence, broker, Duration::from_secs(120), 1);
    let database = SimulatedDatabase::new(vec![transaction()], broker.clone(), database, 1);
    let status_tracker = status_tracker(WindowOptions::default());
    let (_stop, stopped) = watch::channel(false);
    let began = Instant::now();
    let relay = pipeline(&database, &broker, &MemoryCheckpoints::new(0.0, 1), &status_tracker);
    let ended = tokio::time::timeout(Duration::from_secs(hours * 3600), relay.run(stopped)).await;
    assert!(ended.is_err(), "it ended by itself after {:?}", began.elapsed());
    let status = status_tracker.status();
    assert!(!status.ready && status.reason.is_some(), "{status:?}");
    let lines = lines.0.lock().unwrap();
    lines.len()
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_six_hours_results_in_a_dozen_log_lines() {
    let no_broker = BrokerFaults { refused: 1.0, ..BrokerFaults::default() };
    let no_database = SourceFaults { refused: 1.0, ..SourceFaults::default() };
    let broker = lines(6, no_broker, SourceFaults::default()).await;
    let database = lines(6, BrokerFaults::default(), no_database).await;
    assert!((8..20).contains(&broker) && (8..20).contains(&database), "{broker} and {database} lines");
}

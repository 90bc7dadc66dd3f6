//! Two rows with the same id are two events: the broker regards the second one as a duplicate, but the relay must not.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::{Lsn, Position};
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::LetterSearch;
use waljet_pipeline::status::StatusTracker;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryDeadLetters, SimulatedDatabase, SimulatedSink, SimulatedTransaction,
    SourceFaults, options, status_tracker,
};
use waljet_pipeline::{
    Ack, DeadLetterState, IdDigest, LowWatermark, NoCheckpoints, Opened, OutboundMessage, Pipeline, PipelineParts,
    Placement, ReadBack, Rejection, Sink, StoredIds, StreamMark, WindowOptions,
};

/// One transaction a second.
fn transactions(all: &[&[&str]]) -> Vec<SimulatedTransaction> {
    let transaction = |(changes, number): (&&[&str], u64)| SimulatedTransaction {
        at: Duration::from_secs(number),
        commit_lsn: Lsn(number * 100),
        end_lsn: Lsn(number * 100 + 50),
        changes: changes.iter().map(|id| Some((*id).to_owned())).collect(),
    };
    all.iter().zip(1..).map(transaction).collect()
}

/// The results of a relay after half a minute.
struct RunResult {
    broker: Broker,
    dead_letters: MemoryDeadLetters,
    database: SimulatedDatabase,
}

impl RunResult {
    /// Returns the events that were confirmed without being stored.
    fn lost(&self) -> Vec<String> {
        self.database.violations()
    }

    fn dead(&self) -> Vec<String> {
        self.dead_letters.in_state(&[DeadLetterState::Dead]).into_iter().map(|(_, id)| id).collect()
    }
}

/// Runs a relay with the sink that `sink` creates; `operate` contains the operator's actions at the end.
async fn run<K: Sink>(
    fence: Fence,
    all: &[&[&str]],
    sink: impl FnOnce(SimulatedSink, Arc<StatusTracker>) -> K,
    operate: impl AsyncFnOnce(&RunResult),
) -> RunResult {
    let broker = Broker::new(fence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let database = SimulatedDatabase::new(transactions(all), broker.clone(), SourceFaults::default(), 1);
    let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), 1);
    let status_tracker = status_tracker(WindowOptions::default());
    let ends = PipelineParts {
        source: database.source(),
        sink: sink(broker.sink(), Arc::clone(&status_tracker)),
        checkpoints: NoCheckpoints,
        dead_letters: dead_letters.clone(),
    };
    let pipeline = Pipeline::new(ends, options(), status_tracker, 1);
    let (stop, stopped) = watch::channel(false);
    let outcome = RunResult { broker, dead_letters, database };
    let script = async {
        tokio::time::sleep(Duration::from_secs(30)).await;
        operate(&outcome).await;
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(result.unwrap().drained);
    outcome
}

const EVERY_MODE: [Fence; 5] =
    [Fence::Batches, Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey, Fence::Atomic];

#[tokio::test(start_paused = true)]
async fn the_second_event_with_an_id_is_a_dead_letter_until_it_gets_a_unique_id() {
    for fence in EVERY_MODE {
        let all: [&[&str]; 5] = [&["event-1"], &["event-2"], &["event-1"], &["event-4"], &["event-5"]];
        let outcome = run(
            fence,
            &all,
            |sink, _| sink,
            async |outcome| {
                assert_eq!(outcome.dead(), ["event-1"], "{fence:?}");
                assert_eq!(outcome.broker.stored(), ["event-1", "event-2", "event-4", "event-5"], "{fence:?}");
                // Without a change, it is rejected again.
                outcome.dead_letters.retry(1);
                tokio::time::sleep(Duration::from_secs(10)).await;
                assert_eq!(outcome.dead(), ["event-1"], "{fence:?}");
                outcome.dead_letters.edit(1, |event| event.id = Some("event-6".into()));
                outcome.dead_letters.retry(1);
                tokio::time::sleep(Duration::from_secs(10)).await;
            },
        )
        .await;
        assert_eq!((outcome.dead_letters.open(), outcome.broker.stored().pop()), (0, Some("event-6".to_owned())));
        assert_eq!(outcome.lost(), Vec::<String>::new(), "{fence:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_event_with_the_same_id_in_a_transaction_is_a_dead_letter() {
    // The simulated broker does not check ids within one atomic batch.
    for fence in EVERY_MODE.into_iter().filter(|fence| *fence != Fence::Atomic) {
        let all: [&[&str]; 2] = [&["event-1", "event-2", "event-1"], &["event-3"]];
        let outcome = run(fence, &all, |sink, _| sink, async |_| {}).await;
        assert_eq!(outcome.broker.stored(), ["event-1", "event-2", "event-3"], "{fence:?}");
        assert_eq!(outcome.dead(), ["event-1"], "{fence:?}");
    }
}

/// A sink that lets a test observe and change what each opening returns.
struct OnOpen<F>(SimulatedSink, F);

/// Returns a sink whose first read-back finds these ids.
fn read_back_once(sink: SimulatedSink, ids: HashSet<IdDigest>) -> impl Sink {
    let mut ids = Some(ids.into_iter().collect());
    OnOpen(sink, move |opened: Opened| match ids.take() {
        Some(ids) => {
            let read_back = ReadBack { missing: None, ..opened.read_back };
            Opened { stored: StoredIds { ids, ..opened.stored }, read_back, ..opened }
        }
        None => opened,
    })
}

impl<F: FnMut(Opened) -> Opened + Send + 'static> Sink for OnOpen<F> {
    async fn open(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> Result<Opened, Fault> {
        self.0.open(from, seen, low_watermark).await.map(&mut self.1)
    }

    async fn send(&mut self, token: u64, message: &Arc<OutboundMessage>, placement: Placement) -> Result<(), Fault> {
        self.0.send(token, message, placement).await
    }

    async fn flush(&mut self) -> Result<(), Fault> {
        self.0.flush().await
    }

    async fn find_dead_letters(&mut self, search: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        self.0.find_dead_letters(search).await
    }

    async fn find(&mut self, ids: &HashSet<IdDigest>, sequence: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        self.0.find(ids, sequence).await
    }

    async fn ack(&mut self) -> Result<Ack, Rejection> {
        self.0.ack().await
    }
}

#[tokio::test(start_paused = true)]
async fn one_stored_message_counts_for_only_one_of_two_events_with_the_same_id() {
    // An earlier process has stored the first.
    let stored = HashSet::from([IdDigest::of("event-1").at(Lsn(100))]);
    let all: [&[&str]; 1] = [&["event-1", "event-1"]];
    let sink = |sink, _| read_back_once(sink, stored);
    let outcome = run(Fence::ExpectedSequence, &all, sink, async |_| {}).await;
    assert_eq!(outcome.broker.stored(), ["event-1"]);
}

#[tokio::test(start_paused = true)]
async fn an_event_that_an_earlier_version_has_stored_without_its_blanks_is_not_stored_again() {
    let stored = HashSet::from([IdDigest::of("event-1").at(Lsn(100))]);
    let all: [&[&str]; 2] = [&["event-1 "], &["event-1 "]];
    let sink = |sink, _| read_back_once(sink, stored);
    let outcome = run(Fence::ExpectedSequence, &all, sink, async |_| {}).await;
    assert_eq!(outcome.broker.stored(), ["event-1 "], "the second is another event");
}

#[tokio::test(start_paused = true)]
async fn the_relay_stays_ready_while_it_reads_the_stream_back_without_a_failure() {
    let (observe, readiness) = mpsc::sync_channel(8);
    let sink = |sink, status_tracker: Arc<StatusTracker>| {
        OnOpen(sink, move |opened| {
            observe.try_send(status_tracker.status().ready).unwrap();
            opened
        })
    };
    run(Fence::OneInFlight, &[&["event-1"], &["event-1"]], sink, async |_| {}).await;
    assert_eq!(Vec::from_iter(readiness.try_iter()), [false, true], "at the start, and after the duplicate");
}

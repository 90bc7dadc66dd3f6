//! A stream that takes long to be read back, and one that no longer shows which events it had stored.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_event::{Lsn, Position};
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::LetterSearch;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, SimulatedDatabase, SimulatedSink, SimulatedTransaction, SourceFaults, options,
    status_tracker,
};
use waljet_pipeline::{
    Ack, IdDigest, LowWatermark, Missing, NoCheckpoints, NoDeadLetters, Opened, OutboundMessage, Pipeline,
    PipelineParts, Placement, ReadBack, Rejection, Sink, StreamMark, WindowOptions,
};

/// Far longer than a loop may stop before the relay counts as not alive.
const SLOW_OPEN_DELAY: Duration = Duration::from_secs(300);

/// A sink that takes long to open, and then lacks earlier messages.
struct Slow(SimulatedSink);

impl Sink for Slow {
    async fn open(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> Result<Opened, Fault> {
        tokio::time::sleep(SLOW_OPEN_DELAY).await;
        let opened = self.0.open(from, seen, low_watermark).await?;
        let read_back = ReadBack {
            messages: 7,
            found: 0,
            took: SLOW_OPEN_DELAY,
            missing: Some(Missing::Everything),
            ..opened.read_back
        };
        Ok(Opened { read_back, ..opened })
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
async fn the_relay_is_alive_while_it_reads_back_and_then_shows_the_cost() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_secs(120), 1);
    let transaction = SimulatedTransaction {
        at: Duration::from_millis(1),
        commit_lsn: Lsn(100),
        end_lsn: Lsn(150),
        changes: vec![Some("event-1".to_owned())],
    };
    let database = SimulatedDatabase::new(vec![transaction], broker.clone(), SourceFaults::default(), 1);
    let status_tracker = status_tracker(WindowOptions::default());
    let ends = PipelineParts {
        source: database.source(),
        sink: Slow(broker.sink()),
        checkpoints: NoCheckpoints,
        dead_letters: NoDeadLetters,
    };
    let pipeline = Pipeline::new(ends, options(), Arc::clone(&status_tracker), 1);
    let (stop, stopped) = watch::channel(false);
    let script = async {
        for _ in 0..SLOW_OPEN_DELAY.as_secs() - 5 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let status = status_tracker.status();
            assert!(status.live && !status.ready, "{status:?}");
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(broker.stored(), ["event-1"]);
        let sink = status_tracker.status().sink;
        assert_eq!((sink.read_backs.count, sink.read_backs.messages), (1, 7));
        assert!(sink.read_backs.seconds >= SLOW_OPEN_DELAY.as_secs_f64(), "{sink:?}");
        assert_eq!(sink.read_back.unwrap().missing, Some(Missing::Everything));
        stop.send_replace(true);
    };
    let (result, ()) = tokio::join!(pipeline.run(stopped), script);
    assert!(result.unwrap().drained);
}

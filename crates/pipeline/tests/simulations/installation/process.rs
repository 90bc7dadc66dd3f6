//! One process: the relay with its repairs, the boundary, the cleanup and the consumer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::clean_up::check_broker;
use waljet_pipeline::diagnosis::{
    Authority, Cause, Fact, Facts, Flags, ServerFacts, Settings, SlotFacts, Step, diagnose, sample_stream,
};
use waljet_pipeline::error::SLOT_MISSING;
use waljet_pipeline::journal::purge::Holds;
use waljet_pipeline::journal::{
    Boundary, Journal, JournalEntry, Limit, Originals, Recorder, Survey, Surveyor, TableLimits, expire, find_holes,
    trim,
};
use waljet_pipeline::poll::{PollOptions, PollSource};
use waljet_pipeline::restore::{LoopOptions, Refilled, Relay, main_loop};
use waljet_pipeline::restore::{Refill, RefillPolicy};
use waljet_pipeline::testing::{SimulatedSink, options, status_tracker};
use waljet_pipeline::{
    ChangeSource, Checkpoint, Checkpoints, Identity, OutboundMessage, Pipeline, PipelineOptions, PipelineParts,
    WindowOptions,
};

use super::catch_up::TABLE;
use super::slot::{REQUEST_LATENCY, Slot, identity};
use super::{Installation, Mistake, OLD_ROWS};
use crate::polling::PollingWorld;
use crate::polling::client::{Client, SimulatedStream};

impl Installation {
    /// Runs a process until it is killed. An error means that the process needs an operator.
    pub(super) async fn run_until(&self, killed: impl Future<Output = ()>, mut random: Rng) -> Result<(), String> {
        self.world.own.lock().unwrap().owner = None;
        let pause = Duration::from_millis(random.u64(20..200));
        let operate = async {
            loop {
                tokio::select! {
                    biased;
                    what = Box::pin(self.relay(random.fork())) => return what,
                    () = self.holes_are_reported() => self.world.broker.recreate_for_refill(),
                }
            }
        };
        tokio::select! {
            biased;
            () = killed => Ok(()),
            what = operate => Err(what),
            what = self.consume(pause) => Err(what),
        }
    }

    async fn holes_are_reported(&self) {
        loop {
            sleep(Duration::from_secs(4)).await;
            if self.has_holes().await && self.mistake != Some(Mistake::HolesAreIgnored) {
                return self.note("the operator makes the stream anew".to_owned());
            }
        }
    }

    async fn has_holes(&self) -> bool {
        !self.has_own_broker && find_holes(&self.journal, &self.world.broker, Timestamp(0)).await.unwrap().is_some()
    }

    async fn consume(&self, pause: Duration) -> String {
        loop {
            sleep(pause).await;
            let head = self.journal.head().await.unwrap().unwrap_or_default();
            if head.floor > self.expired_to.get() + 1 {
                return format!(
                    "the floor is at {}, but only {} events have expired",
                    head.floor,
                    self.expired_to.get()
                );
            }
            let end = if self.mistake == Some(Mistake::PositionPassesTheJournal) { u64::MAX } else { head.end };
            let next = self.consumer.borrow().done_to + 1;
            let stream = self.readable(next).await;
            self.consumer.borrow_mut().work(&stream, end);
        }
    }

    /// Runs the real main loop, as `waljet serve` does. Returns the faults at which it stops.
    async fn relay(&self, random: Rng) -> String {
        if self.has_own_broker {
            let end = self.journal.head().await.unwrap().map_or(0, |head| head.end);
            // Like `waljet serve`, it leaves an obstacle to the relay.
            let _ = Box::pin(self.refill().fill_spare((end, Timestamp(0)), &mut |_| {})).await.unwrap();
        }
        let flags = Flags { authority: Authority::Setting, accepts_move: true, ..Flags::default() };
        let options = LoopOptions { stream: "SIM".to_owned(), flags, has_journal: true, max_attempts: u32::MAX };
        match main_loop(&mut Process { of: self, random }, &options).await {
            Ok(faults) => Vec::from_iter(faults.iter().map(ToString::to_string)).join("; "),
            Err(violation) => violation,
        }
    }

    /// Reads the facts of the models.
    async fn facts(&self) -> Facts {
        let settings = Settings {
            slot: "waljet".to_owned(),
            stream: "SIM".to_owned(),
            subjects: "outbox.>".to_owned(),
            polls: self.polls,
            own_wal: self.world.own_wal(),
            in_database: true,
            has_own_broker: self.has_own_broker,
            catches_up: true,
        };
        let slot = self
            .world
            .server
            .lock()
            .unwrap()
            .slot
            .map(|lsn| SlotFacts { confirmed: Some(Lsn(lsn)), invalidated: None });
        let checkpoint = Fact::Known(self.world.own.lock().unwrap().checkpoint.clone());
        let mut facts = Facts { settings, slot: Ok(slot).into(), checkpoint, ..Facts::default() };
        facts.stream = sample_stream(&self.world, facts.last_known_stream().as_ref(), false).await.map(Some).into();
        let Identity { history, wal_end, switch_points, .. } = identity(&self.world.server.lock().unwrap());
        facts.server = Fact::Known(ServerFacts { history, wal_end: Some(wal_end), switch_points: Some(switch_points) });
        facts
    }

    pub(super) fn client(&self) -> Client {
        Client { server: Arc::clone(&self.world.server), own: Arc::clone(&self.world.own), token: 1 }
    }

    pub(super) fn recorder(&self) -> Recorder {
        let recorder = Recorder::new(self.journal.clone(), self.world.broker.clone());
        match self.cache() {
            Some(cache) => recorder.with_cache(cache),
            None => recorder,
        }
    }

    /// Returns the gap at which the relay ends.
    async fn publish(&self, random: &mut Rng) -> Fault {
        if self.polls {
            let options =
                PollOptions { interval: Duration::from_millis(random.u64(50..400)), ..PollOptions::default() };
            let source = PollSource::new(Arc::new(self.client()), SimulatedStream(self.world.broker.clone()), options);
            return self.publish_from(source.checkpoints(), source, random).await;
        }
        self.publish_from(self.world.clone(), Slot::new(Arc::clone(&self.world.server)), random).await
    }

    async fn publish_from(&self, checkpoints: impl Checkpoints, source: impl ChangeSource, random: &mut Rng) -> Fault {
        let (sink, dead_letters) = (self.world.broker.sink(), self.world.dead_letters.clone());
        let options =
            PipelineOptions { checkpoint_interval: Duration::from_millis(random.u64(20..1_000)), ..options() };
        let parts = PipelineParts { source, sink, checkpoints, dead_letters };
        let pipeline = Pipeline::new(parts, options, status_tracker(WindowOptions::default()), random.u64(..));
        let (_stop, stopped) = watch::channel(false);
        let [boundaries, clean_ups] = [(); 2].map(|()| Duration::from_millis(random.u64(100..3_000)));
        tokio::select! {
            biased;
            ended = Box::pin(pipeline.with_journal(self.recorder()).run(stopped)) => ended.unwrap_err(),
            never = every(boundaries, async || self.draw_boundary().await) => match never {},
            never = Box::pin(every(clean_ups, async || self.clean_up().await)) => match never {},
        }
    }

    fn refill(&self) -> Refill<'_, SimulatedSink, ExistingRows> {
        let (stream, originals) = (&self.world.broker, ExistingRows(self.world.clone()));
        Refill { journal: &self.journal, stream, sink: stream.sink(), originals, cache: self.cache() }
    }

    async fn repair(&self) -> Refilled {
        let policy = if self.has_own_broker { RefillPolicy::OwnBroker } else { RefillPolicy::Given };
        let stored = self.world.own.lock().unwrap().checkpoint.clone();
        let repaired = self.refill().repair((&self.world, &stored), (policy, Timestamp(0)), &mut |_| {}).await;
        if let Err(block_reason) = repaired? {
            return Ok(Err(block_reason));
        }
        // The journal in memory does not know this checkpoint.
        let checkpoint = &mut self.world.own.lock().unwrap().checkpoint;
        checkpoint.stream.iter_mut().for_each(|stream| stream.created = self.world.broker.mark().created);
        checkpoint.gap.take_if(|_| stored.has_gap(Cause::StreamWentBack));
        Ok(Ok(()))
    }

    async fn draw_boundary(&self) {
        if Boundary::is_due(&self.journal).await.unwrap() {
            Boundary::draw(&self.journal, self).await.unwrap();
        }
    }

    /// Removes all that the consumer has passed, at once.
    async fn clean_up(&self) {
        let checkpoint = self.world.own.lock().unwrap().checkpoint.clone();
        let Checkpoint { stream: Some(mark), visible: Some(visible), gap: None, .. } = &checkpoint else { return };
        let (last, history) = (mark.last_sequence, self.world.server.lock().unwrap().history());
        let (broker, done_to) = (&self.world.broker, self.consumer.borrow().done_to);
        // With its own broker, the consumer is one of waljet's, which also needs evicted events. Otherwise it is a
        // durable consumer, and only its hold protects the events that it has not read.
        let is_awaited = self.has_own_broker && done_to < last;
        if is_awaited || checkpoint.confirmed.history != history {
            return;
        }
        if self.has_holes().await || check_broker(&self.world, "SIM", &checkpoint).await.is_err() {
            return;
        }
        if !self.has_own_broker {
            broker.set_durable(done_to);
        }
        let holds = Holds::read(broker, Timestamp(0)).await.unwrap();
        self.expired_to.set(last.min(holds.done_to()).max(self.expired_to.get()));
        expire(&self.journal, (broker, &holds), (Duration::ZERO, Timestamp(i64::MAX)), last).await.unwrap();
        if self.deletes_rows && done_to >= last {
            for row in &mut self.world.server.lock().unwrap().committed[OLD_ROWS..] {
                row.deleted |= visible.shows(row.xmin);
            }
            trim(&self.journal, &mut self.world.clone(), Duration::ZERO, last).await.unwrap();
        }
    }
}

/// The I/O of the main loop.
struct Process<'a> {
    of: &'a Installation,
    random: Rng,
}

impl Relay for Process<'_> {
    /// A violation.
    type End = String;

    /// Also checks that the relay stops whenever the commands report a gap.
    async fn publish(&mut self) -> Result<Vec<Fault>, String> {
        let diagnosed = diagnose(&self.of.facts().await).into_gap();
        let gap = match diagnosed {
            // The checks before a start find a lost slot, and the pipeline finds all other gaps.
            Some(lost) if lost.code == SLOT_MISSING => lost,
            Some(diagnosed) => timeout(Duration::from_secs(7), Box::pin(self.of.publish(&mut self.random)))
                .await
                .map_err(|_| format!("the relay runs, but the commands report: {diagnosed}"))?,
            None => Box::pin(self.of.publish(&mut self.random)).await,
        };
        self.of.note(format!("  {}", gap.summary()));
        Ok(vec![gap])
    }

    async fn observe(&mut self) -> Result<Facts, String> {
        Ok(self.of.facts().await)
    }

    async fn refill(&mut self, _: bool) -> Result<Refilled, String> {
        match Box::pin(self.of.repair()).await {
            Ok(Ok(())) => Ok(Ok(Ok(()))),
            failed => Err(format!("a refill must restore all that the stream loses: {failed:?}")),
        }
    }

    async fn catch_up(&mut self, _: &[Fault]) -> Result<Result<(), Vec<Fault>>, String> {
        let caught_up = Box::pin(self.of.catch_up()).await;
        self.of.note(format!("  the catch-up ends at {}", self.of.world.broker.mark().last_sequence));
        Ok(caught_up.map_err(|fault| vec![fault]))
    }

    async fn pause(&mut self, _: Step, _: &Fault) -> Result<bool, String> {
        sleep(Duration::from_secs(2)).await;
        Ok(false)
    }

    async fn stand_by(&mut self, _: Step, fault: &Fault) -> Result<(), String> {
        Err(format!("there is no other relay: {fault}"))
    }
}

async fn every(pause: Duration, work: impl AsyncFn()) -> Infallible {
    loop {
        sleep(pause).await;
        work().await;
    }
}

impl Surveyor for Installation {
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, Fault> {
        self.world.load().await
    }

    async fn checkpoint_changed(&self) {
        sleep(10 * REQUEST_LATENCY).await;
    }

    async fn survey(&self) -> Result<Survey, Fault> {
        let server = || self.world.server.lock().unwrap();
        let newest = server().committed.iter().filter(|row| !row.deleted).map(|row| (row.seq, row.created_at)).max();
        let limit = newest.map_or(Limit::Empty, |(last, time)| Limit::Sequence { last, created_at: Some(time) });
        let writers = server().running.clone();
        while self.mistake != Some(Mistake::BoundaryIgnoresWriters) && !server().running.is_disjoint(&writers) {
            sleep(5 * REQUEST_LATENCY).await;
        }
        let witness = server().begin();
        server().end(witness, Vec::new());
        Ok(Survey { limits: TableLimits::from([(TABLE.to_owned(), limit)]), witness: Some(witness) })
    }

    async fn dead_letters_in_broker(&self, _: &Checkpoint) -> Result<Vec<String>, Fault> {
        Ok(Vec::new())
    }
}

/// The rows that the cleanup has left for a refill.
struct ExistingRows(PollingWorld);

impl Originals for ExistingRows {
    async fn look_up(&mut self, _: &[JournalEntry]) -> Result<(), Fault> {
        Ok(())
    }

    async fn message(&mut self, index: usize, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        let exists = self.0.server.lock().unwrap().committed.iter().any(|row| !row.deleted && *row.id == *entry.id);
        if exists { self.0.message(index, entry).await } else { Ok(None) }
    }
}

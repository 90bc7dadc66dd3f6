//! One process: the relay with its repairs, the boundary, the cleanup and the consumer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::time::sleep;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::clean_up::check_broker;
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::journal::purge::Holds;
use waljet_pipeline::journal::{
    Boundary, Journal, JournalEntry, Limit, Originals, Recorder, Refill, RefillPolicy, Survey, Surveyor, TableLimits,
    expire, find_holes, trim,
};
use waljet_pipeline::poll::{PollOptions, PollSource};
use waljet_pipeline::recovery::{CatchUps, NextStep, Policy};
use waljet_pipeline::testing::{SimulatedSink, options, status_tracker};
use waljet_pipeline::{
    ChangeSource, Checkpoint, Checkpoints, OutboundMessage, Pipeline, PipelineOptions, PipelineParts, WindowOptions,
};

use super::catch_up::TABLE;
use super::slot::{REQUEST_LATENCY, Slot};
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
                    Err(what) = Box::pin(self.relay(random.fork())) => return what,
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

    async fn relay(&self, mut random: Rng) -> Result<Infallible, String> {
        let mut catch_ups = CatchUps::new(Policy::Any).accepting_copy();
        if self.has_own_broker {
            let end = self.journal.head().await.unwrap().map_or(0, |head| head.end);
            // Like `waljet serve`, it leaves an obstacle to the relay.
            let _ = Box::pin(self.refill().fill_spare((end, Timestamp(0)), &mut |_| {})).await.unwrap();
        }
        loop {
            let faults = [Box::pin(self.publish(&mut random)).await];
            self.note(format!("  {}", faults[0].summary()));
            if catch_ups.needs_refill(&faults) {
                Box::pin(self.repair()).await?;
                if CatchUps::is_closed_by_refill(&faults) {
                    continue;
                }
            }
            if !catch_ups.begins(&faults) {
                return Err("no catch-up begins".to_owned());
            }
            while let Err(fault) = Box::pin(self.catch_up()).await {
                let what = format!("{}: {}", fault.code, fault.summary());
                if catch_ups.failed(&[fault]) != NextStep::Repeat {
                    return Err(what);
                }
                sleep(Duration::from_secs(2)).await;
                Box::pin(self.repair()).await?;
            }
            self.note(format!("  caught up to {}", self.world.broker.mark().last_sequence));
        }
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
        let checked = Slot::check(&self.world.server.lock().unwrap());
        match checked {
            Ok(_) => self.publish_from(self.world.clone(), Slot::new(Arc::clone(&self.world.server)), random).await,
            Err(gap) => gap,
        }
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

    async fn repair(&self) -> Result<(), String> {
        let policy = if self.has_own_broker { RefillPolicy::OwnBroker } else { RefillPolicy::Given };
        let stored = self.world.own.lock().unwrap().checkpoint.clone();
        let repaired = self.refill().repair((&self.world, &stored), (policy, Timestamp(0)), &mut |_| {}).await;
        repaired.map_err(|fault| fault.summary())?.map_err(|block_reason| block_reason.to_string())?;
        // The journal in memory does not know this checkpoint.
        let checkpoint = &mut self.world.own.lock().unwrap().checkpoint;
        checkpoint.stream.iter_mut().for_each(|stream| stream.created = self.world.broker.mark().created);
        checkpoint.gap.take_if(|_| stored.has_gap(Cause::StreamWentBack));
        Ok(())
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

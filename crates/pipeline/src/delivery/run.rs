//! The pipeline: its two halves, run together in one task.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};

use crate::checkpoint::Checkpoints;
use crate::dead_letter::Worker;
use crate::delivery::hold::Hold;
use crate::delivery::intake::Intake;
use crate::delivery::keeper::{Keeper, Progress};
use crate::delivery::lane::Lane;
use crate::delivery::queue::{Item, Links, Queue};
use crate::delivery::republish::{PublishedEvents, Republisher};
use crate::delivery::transaction::Assembler;
use crate::delivery::window::Budget;
use crate::journal::{Recorder, ReplayRoom, Room};
use crate::retry::Backoff;
use crate::status::Monitor;
use crate::{DeadLetters, FailureLog, KnownRows, Observer, PipelineOptions, Sink, Source, error};

/// How many batches can be between the halves. The window limits the events; this limits the marks between them.
const BATCHES: usize = 64;

/// Moves events from a source to a sink until it is stopped.
#[derive(Debug)]
pub struct Pipeline<S, K, C, D> {
    intake: Intake<S, C>,
    keeper: Arc<Keeper<C>>,
    lane: Lane<K, D>,
    items: mpsc::Sender<Vec<Item>>,
}

/// The parts that a pipeline connects.
#[derive(Debug)]
pub struct PipelineParts<S, K, C, D> {
    /// The source of the events.
    pub source: S,
    /// Where they are published.
    pub sink: K,
    /// Where the checkpoint is stored.
    pub checkpoints: C,
    /// Where events are stored that can never be published.
    pub dead_letters: D,
}

/// The result of a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped {
    /// The last confirmed position.
    pub confirmed: Option<Lsn>,
    /// Whether all received events were stored.
    pub drained: bool,
}

impl<S: Source, K: Sink, C: Checkpoints, D: DeadLetters> Pipeline<S, K, C, D> {
    /// Creates a pipeline. `seed` determines the random part of its retry pauses.
    #[must_use]
    pub fn new(ends: PipelineParts<S, K, C, D>, options: PipelineOptions, monitor: Arc<Monitor>, seed: u64) -> Self {
        let PipelineParts { source, sink, checkpoints, dead_letters } = ends;
        let (items, receiver) = mpsc::channel(BATCHES);
        let (progress_sender, progress) = watch::channel(Progress::default());
        let requests = options.pause.requests();
        let handled_takeovers = requests.borrow().takeovers;
        let keeper = Arc::new(Keeper::new(checkpoints, &options, Arc::clone(&monitor), progress));
        let budget = Arc::new(Budget::new(options.window));
        monitor.dead_letter_store(dead_letters.name());
        let links = Links {
            items: receiver,
            budget: Arc::clone(&budget),
            monitor: Arc::clone(&monitor),
            progress: progress_sender,
        };
        let queue = Queue::new(links, &source, &options, seed.rotate_left(32));
        let intake = Intake {
            source,
            assembler: Assembler::new(&options.outbox, options.route, options.headers),
            backoff: Backoff::new(options.retry, seed),
            logged: FailureLog::default(),
            budget,
            monitor,
            confirmed: keeper.released.subscribe(),
            keeper: Arc::clone(&keeper),
            requests,
            handled_takeovers,
            accept_gap: options.accept_gap,
            republisher: options.republish.map(Republisher::new),
            hold: Hold::new(options.replay_window),
            clock: options.clock,
            waits_for_fix: options.endless,
            gap: None,
            resume: None,
        };
        let lane = Lane { sink, worker: Worker::new(dead_letters), backoff: Backoff::new(options.retry, !seed), queue };
        Self { intake, keeper, lane, items }
    }

    /// Returns its source.
    #[must_use]
    pub fn source(&self) -> &S {
        &self.intake.source
    }

    /// Tells `observer` when the delivery of an event has ended.
    #[must_use]
    pub fn observed_by(mut self, observer: Arc<dyn Observer>) -> Self {
        self.lane.queue.observer = Some(observer);
        self
    }

    /// Lets it write a journal.
    #[must_use]
    pub fn with_journal(mut self, recorder: Recorder) -> Self {
        let recorder = self.keeper.recorder.get_or_init(|| Arc::new(recorder));
        self.lane.queue.room = recorder.cache().map(|_| Arc::clone(recorder) as Arc<dyn Room>);
        self.lane.queue.recorder = Some(Arc::clone(recorder));
        self
    }

    /// For a replay into a cache: lets it wait for room.
    #[must_use]
    pub fn waiting_for_room(mut self, room: ReplayRoom) -> Self {
        self.lane.queue.room = Some(Arc::new(room));
        self
    }

    /// For a replay: publishes the copies under their original ids.
    #[must_use]
    pub fn keeping_ids(mut self, published: PublishedEvents) -> Self {
        if let Some(republisher) = &mut self.intake.republisher {
            republisher.published = Some(published);
        }
        self
    }

    /// For a catch-up: says what is known about the rows that the source has.
    #[must_use]
    pub fn knowing(mut self, rows: KnownRows) -> Self {
        self.lane.queue.dead_letters.rows_to_come = rows;
        self
    }

    /// Runs until `stop` becomes true. Then it receives nothing more, waits up to the drain timeout for
    /// acknowledgements, and confirms the result.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time: nothing was confirmed that is not stored.
    pub async fn run(self, stop: watch::Receiver<bool>) -> Result<Stopped, Fault> {
        let Self { mut intake, keeper, mut lane, items } = self;
        let result = tokio::select! {
            biased;
            // In the order of the data: what the intake sends to the lane is published in the same poll.
            result = async { tokio::try_join!(biased; intake.run(items, stop), Box::pin(lane.run())) } => result,
            gap = keeper.run() => Err(gap),
            never = Box::pin(keeper.keep_journal()) => match never {},
        };
        let result = match (result, intake.gap.take()) {
            // A run with an end must be repeated for the remaining events.
            (Ok(((), false)), Some(gap)) if !intake.waits_for_fix => Err(not_drained().cause(gap)),
            (Ok(_), Some(gap)) => {
                if gap.code == error::PUBLICATION_CHANGED {
                    Box::pin(keeper.finish()).await;
                }
                Err(gap)
            }
            (result, _) => result,
        };
        match &result {
            Ok(_) => Box::pin(keeper.finish()).await,
            Err(fault) if fault.action == Action::Gap => {
                Box::pin(keeper.finish_journal()).await;
                keeper.end_at(fault).await;
            }
            Err(_) => {}
        }
        let lsn = *keeper.released.borrow();
        // After a fault, it is unknown what a position would mean to the server, so nothing more is reported.
        let last = if result.is_ok() { intake.last_reported(lsn) } else { None };
        if let Err(fault) = intake.source.close(last).await {
            warn!(code = %fault.code, error = fault.summary(), "the server has perhaps not received the last position");
        }
        let ((), drained) = result?;
        if !drained {
            let fault = not_drained();
            warn!(code = %fault.code, "{fault}");
        }
        info!(confirmed = %lsn.unwrap_or(Lsn::ZERO), drained, "stopped");
        Ok(Stopped { confirmed: lsn, drained })
    }
}

fn not_drained() -> Fault {
    Fault::new(error::NOT_DRAINED, "stopped with events unacknowledged")
}

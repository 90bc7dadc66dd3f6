//! Builds the pipeline, and runs its three parts as futures of one Tokio task: the source task reads PostgreSQL, the
//! sink task publishes to NATS, and the checkpoint writer saves how far the events are stored.
//!
//! At the end, it saves the last checkpoint or records a *gap* (events may be missing from the stream), and closes the
//! source.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};

use crate::checkpoint::Checkpoints;
use crate::dead_letter::DeadLetterWorker;
use crate::delivery::checkpoint_writer::{CheckpointWriter, SinkProgress};
use crate::delivery::replay::{PublishedEvents, Republisher};
use crate::delivery::replay_window::ReplayWindowTracker;
use crate::delivery::sink_state::{SharedHandles, SinkState, SourceItem};
use crate::delivery::sink_task::SinkTask;
use crate::delivery::source_task::SourceTask;
use crate::delivery::transaction::Assembler;
use crate::delivery::window::WindowBudget;
use crate::journal::{CreditSource, Recorder, ReplayCreditSource};
use crate::retry::Backoff;
use crate::status::StatusTracker;
use crate::{ChangeSource, DeadLetters, FailureLog, KnownRows, Observer, PipelineOptions, Sink, error};

/// The capacity of the channel to the sink task. The sink task's window limits only events; this also limits the
/// commit positions between them.
const CHANNEL_CAPACITY: usize = 64;

/// Moves events from a source to a sink until it is stopped.
#[derive(Debug)]
pub struct Pipeline<S, K, C, D> {
    source_task: SourceTask<S, C>,
    checkpoint_writer: Arc<CheckpointWriter<C>>,
    sink_task: SinkTask<K, D>,
    items: mpsc::Sender<Vec<SourceItem>>,
}

/// The parts that a pipeline connects.
#[derive(Debug)]
pub struct PipelineParts<S, K, C, D> {
    /// The source of the events.
    pub source: S,
    /// Where the events are published.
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
    /// Whether all received events were stored, and they end with a whole transaction.
    pub drained: bool,
}

impl<S: ChangeSource, K: Sink, C: Checkpoints, D: DeadLetters> Pipeline<S, K, C, D> {
    /// Creates a pipeline. `seed` determines the random part of its retry pauses.
    #[must_use]
    pub fn new(
        parts: PipelineParts<S, K, C, D>,
        options: PipelineOptions,
        status_tracker: Arc<StatusTracker>,
        seed: u64,
    ) -> Self {
        let PipelineParts { source, sink, checkpoints, dead_letters } = parts;
        let (items, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let (progress_sender, progress) = watch::channel(SinkProgress::default());
        let requests = options.pause.requests();
        let handled_takeovers = requests.borrow().takeovers;
        let checkpoint_writer =
            Arc::new(CheckpointWriter::new(checkpoints, &options, Arc::clone(&status_tracker), progress));
        let budget = Arc::new(WindowBudget::new(options.window));
        status_tracker.dead_letter_store(dead_letters.name());
        let handles = SharedHandles {
            items: receiver,
            budget: Arc::clone(&budget),
            status_tracker: Arc::clone(&status_tracker),
            progress: progress_sender,
        };
        let state = SinkState::new(handles, &source, &options, seed.rotate_left(32));
        let source_task = SourceTask {
            source,
            assembler: Assembler::new(&options.outbox, options.route, options.headers),
            backoff: Backoff::new(options.retry, seed),
            logged: FailureLog::default(),
            budget,
            status_tracker,
            confirmed: checkpoint_writer.released.subscribe(),
            checkpoint_writer: Arc::clone(&checkpoint_writer),
            requests,
            handled_takeovers,
            accept_gap: options.accept_gap,
            republisher: options.republish.map(Republisher::new),
            replay_window: ReplayWindowTracker::new(options.replay_window),
            clock: options.clock,
            waits_for_fix: options.endless,
            gap: None,
            resume: None,
            drain: state.drain.clone(),
            unfinished: None,
            last_mark: Lsn::ZERO,
            is_routine_reconnect: false,
        };
        let sink_task = SinkTask {
            sink,
            worker: DeadLetterWorker::new(dead_letters),
            backoff: Backoff::new(options.retry, !seed),
            state,
        };
        Self { source_task, checkpoint_writer, sink_task, items }
    }

    /// Returns the pipeline's source.
    #[must_use]
    pub fn source(&self) -> &S {
        &self.source_task.source
    }

    /// Tells `observer` when the delivery of an event has ended.
    #[must_use]
    pub fn observed_by(mut self, observer: Arc<dyn Observer>) -> Self {
        self.sink_task.state.observer = Some(observer);
        self
    }

    /// Makes the pipeline write a journal: an index of the published events, from which a lost stream can be rebuilt.
    #[must_use]
    pub fn with_journal(mut self, recorder: Recorder) -> Self {
        let recorder = self.checkpoint_writer.recorder.get_or_init(|| Arc::new(recorder));
        self.sink_task.state.credit_source = recorder.cache().map(|_| Arc::clone(recorder) as Arc<dyn CreditSource>);
        self.sink_task.state.recorder = Some(Arc::clone(recorder));
        self
    }

    /// For a replay into a stream that is a bounded cache: makes the pipeline wait for free capacity.
    #[must_use]
    pub fn with_replay_credits(mut self, credit_source: ReplayCreditSource) -> Self {
        self.sink_task.state.credit_source = Some(Arc::new(credit_source));
        self
    }

    /// For a replay: publishes the copies under their original ids.
    #[must_use]
    pub fn keeping_ids(mut self, published: PublishedEvents) -> Self {
        if let Some(republisher) = &mut self.source_task.republisher {
            republisher.published = Some(published);
        }
        self
    }

    /// For a catch-up, which publishes from the tables: sets which of the source's rows need no publishing or are dead
    /// letters.
    #[must_use]
    pub fn with_known_rows(mut self, rows: KnownRows) -> Self {
        self.sink_task.state.dead_letters.rows_to_come = rows;
        self
    }

    /// Runs until `stop` becomes true. Then it reads the rest of the current transaction, waits for the
    /// acknowledgements, and confirms the result. The drain timeout limits both waits together.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time: nothing was confirmed that is not stored.
    pub async fn run(self, stop: watch::Receiver<bool>) -> Result<Stopped, Fault> {
        let Self { mut source_task, checkpoint_writer, mut sink_task, items } = self;
        // The result is `Ok(true)` if the sink task has drained: it has stored every event that was received.
        let result = tokio::select! {
            biased;
            // Poll in the order of the data, so that what the source task sends is published in the same poll.
            result = async {
                tokio::try_join!(biased; Box::pin(source_task.run(items, stop)), Box::pin(sink_task.run()))
            } => result.map(|((), drained)| drained),
            gap = Box::pin(checkpoint_writer.run()) => Err(gap),
            never = Box::pin(checkpoint_writer.maintain_journal()) => match never {},
        };
        // The source task ends without an error at a gap, so that the sink task drains first. Report the gap now.
        let result = match (result, source_task.gap.take()) {
            // A finite run, such as a replay, has not stored all that it received. Report that before the gap, since
            // the run must be repeated.
            (Ok(false), Some(gap)) if !source_task.waits_for_fix => Err(not_drained().cause(gap)),
            (Ok(_), Some(gap)) => {
                // The events before a change of the publication are stored, so their position is still valid.
                if [error::PUBLICATION_CHANGED, error::TABLES_CHANGED].contains(&gap.code) {
                    Box::pin(checkpoint_writer.save_final()).await;
                }
                Err(gap)
            }
            (result, _) => result,
        };
        match &result {
            Ok(_) => Box::pin(checkpoint_writer.save_final()).await,
            Err(fault) if fault.action == Action::Gap && fault.code != error::TABLES_CHANGED => {
                Box::pin(checkpoint_writer.finish_journal()).await;
                Box::pin(checkpoint_writer.record_gap(fault)).await;
            }
            Err(_) => {}
        }
        let lsn = *checkpoint_writer.released.borrow();
        // After a fault, the server may have another history, in which the position could skip events. Report nothing.
        let last = if result.is_ok() { source_task.final_position(lsn) } else { None };
        if let Err(fault) = source_task.source.close(last).await {
            warn!(code = %fault.code, error = fault.summary(), "PostgreSQL may not have received the last confirmed \
                position");
        }
        let drained = result? && source_task.unfinished.is_none();
        if !drained {
            let fault = not_drained();
            warn!(code = %fault.code, "{fault}");
        }
        info!(confirmed = %lsn.unwrap_or(Lsn::ZERO), drained, "stopped");
        Ok(Stopped { confirmed: lsn, drained })
    }
}

fn not_drained() -> Fault {
    Fault::new(error::NOT_DRAINED, "stopped before NATS had acknowledged all events")
}

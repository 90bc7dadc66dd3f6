//! Builds a relay from its configuration: wires the source, the pipeline and the JetStream sink together, and creates
//! the views that report their status. Nothing connects to a server here.
//!
//! The same wiring serves a normal run, a catch-up (missing events are read from the outbox table) and a replay (copies
//! of old events are published). Only the first two write the journal, PostgreSQL's index of the published events.

mod reasons;
mod views;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use prometheus::Registry;
use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_jetstream::{JetStreamSink, Matching, PublisherOptions};
use waljet_job::error::START;
use waljet_job::{halt, now};
use waljet_pipeline::journal::{Cache, Recorder, ReplayCreditSource};
use waljet_pipeline::{
    ChangeSource, DeadLetterOptions, Metrics, NoDeadLetters, Pipeline, PipelineOptions, ReplayWindow, Republish,
    StatusTracker, StatusTrackerOptions,
};
use waljet_postgres::{SharedConnection, SourceState};

pub(crate) use self::reasons::Refilling;
pub use self::reasons::{CatchingUp, Idle};
pub use self::views::{RelayStatus, StatusViews};
use crate::checkpoint::RelayCheckpointStore;
use crate::dead_letters::RelayDeadLetters;
pub use crate::fault_summary::FaultSummary;
use crate::live_tables::LiveTables;
use crate::metrics::RelayMetrics;
use crate::process_state::ProcessState;
use crate::source::{FiniteSource, RelaySource};
use crate::{RelayOptions, journal};

/// A relay that is ready to run.
pub struct AssembledRelay<S = RelaySource> {
    /// Moves the events.
    pub pipeline: Pipeline<S, JetStreamSink, RelayCheckpointStore, RelayDeadLetters>,
    /// Reports the relay's status and metrics.
    pub views: Arc<StatusViews>,
}

/// Whether to start despite a detected gap (events that may be missing from the stream).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// Stop.
    Refuse,
    /// Continue, as the operator has confirmed.
    Accept,
}

/// Builds a relay without connecting to any server.
pub fn assemble(config: &RelayOptions, gap: Gap, process: &ProcessState) -> Result<AssembledRelay, Fault> {
    assemble_following(config, None, gap, process)
}

/// Like [`assemble`], for a relay whose tables come and go while it runs.
pub(crate) fn assemble_following(
    config: &RelayOptions,
    tables: Option<&Arc<LiveTables>>,
    gap: Gap,
    process: &ProcessState,
) -> Result<AssembledRelay, Fault> {
    let (source, watch, store) = RelaySource::new(config, tables);
    let source = if gap == Gap::Accept { source.accepting_gap() } else { source };
    let shared = Some(source.shared_connection());
    let replays = source.replays().watch();
    let (tables, run) = (tables.cloned(), RunMode::Continuous);
    assemble_with(config, RelayParts { source, watch, store, shared, replays, tables, run }, gap, process)
}

/// Like [`assemble`], for a catch-up or a replay.
pub(crate) fn assemble_finite(
    config: &RelayOptions,
    source: FiniteSource,
    store: RelayCheckpointStore,
    run: RunMode,
    process: &ProcessState,
) -> Result<AssembledRelay<FiniteSource>, Fault> {
    // A finite source reports no state, and takes no part in the handshake with replays: both values stay constant.
    let watch = watch::channel(SourceState::default()).1;
    let replays = watch::channel(false).1;
    assemble_with(
        config,
        RelayParts { source, watch, store, shared: None, replays, tables: None, run },
        Gap::Refuse,
        process,
    )
}

/// What a relay is started for.
pub(crate) enum RunMode {
    /// Normal operation: follows the source until the relay is stopped.
    Continuous,
    /// A catch-up: publishes the events that are missing from the stream, and ends with its source. Events read from a
    /// table have no WAL position, so they are matched by id only.
    CatchUp,
    /// A replay: publishes copies of earlier events, and ends with its source.
    Copy {
        /// Which events, and the name of the replay.
        republish: Box<Republish>,
        /// Whether an interrupted replay of this name has stored some of the copies.
        continued: bool,
    },
}

impl RunMode {
    /// Returns how the sink recognizes this run's messages in the stream.
    fn matching(&self) -> Matching {
        match self {
            Self::Continuous => Matching::Position,
            Self::CatchUp => Matching::Id,
            Self::Copy { continued: false, .. } => Matching::Copies,
            Self::Copy { continued: true, .. } => Matching::AllCopies,
        }
    }
}

/// The parts that differ between a normal run, a catch-up and a replay.
struct RelayParts<S> {
    /// Where events come from.
    source: S,
    /// The state that the source reports about itself.
    watch: watch::Receiver<SourceState>,
    /// Where checkpoints are kept.
    store: RelayCheckpointStore,
    /// The connection that the journal shares with the checkpoint.
    shared: Option<SharedConnection>,
    /// Whether a replay is publishing to the same stream at the moment.
    replays: watch::Receiver<bool>,
    /// The tables, if they come and go.
    tables: Option<Arc<LiveTables>>,
    /// The kind of run.
    run: RunMode,
}

/// Builds a relay from its parts; connects to nothing.
fn assemble_with<S: ChangeSource>(
    config: &RelayOptions,
    parts: RelayParts<S>,
    gap: Gap,
    process: &ProcessState,
) -> Result<AssembledRelay<S>, Fault> {
    let registry = Registry::new();
    let fault = |error| halt(START, "could not register the metrics").cause(error);
    let metrics = Metrics::register(&registry).and_then(|metrics| metrics.with_labels(&registry, config.labels));
    let relay_metrics = RelayMetrics::register(&registry, config).map_err(fault)?;
    let database = config.source.connect.addresses();
    let options = StatusTrackerOptions {
        window: config.window,
        source: database.clone(),
        sink: config.nats.describe(),
        changes: process.changes.clone(),
        clock: now,
    };
    let status_tracker = Arc::new(StatusTracker::new(metrics.map_err(fault)?, options));
    let lane = PublisherOptions { matching: parts.run.matching(), ..config.lane };
    let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), lane).with_replay_status(parts.replays);
    let endless = matches!(parts.run, RunMode::Continuous);
    let is_catch_up = matches!(parts.run, RunMode::CatchUp);
    let is_replay = matches!(parts.run, RunMode::Copy { .. });
    // A replay does not write the journal. The running relay records the replay's copies.
    let recorder = journal::recorder((config, parts.tables.as_ref()), parts.shared, sink.stream_of_journal())
        .filter(|_| !is_replay);
    if let Some(cache) = recorder.as_ref().and_then(Recorder::cache) {
        cache.trust_clients_until(process.consumers_restored_at());
    }
    // The built-in store of `waljet serve` has a size limit, so a replay into it is subject to flow control.
    let replay_capacity = journal::capacity(config).filter(|_| is_replay);
    let replay_capacity = replay_capacity.map(|capacity| ReplayCreditSource::new(sink.stream_of_journal(), capacity));
    let views = StatusViews {
        status_tracker: Arc::clone(&status_tracker),
        source: parts.watch,
        sink: sink.watch(),
        database,
        polling: config.polls(),
        catch_up: OnceLock::new(),
        refill: Mutex::new(None),
        idle: Mutex::new(None),
        cleanup_blocker: Mutex::new(None),
        clean_up_fault: Mutex::new(None),
        copy_fault: Mutex::new(None),
        journal: recorder.as_ref().map(Recorder::view),
        holder: recorder.as_ref().and_then(Recorder::cache).map(Cache::holder),
        late_reader: recorder.as_ref().and_then(Recorder::cache).map(Cache::late_reader),
        shortfall: recorder.as_ref().and_then(Recorder::cache).map(Cache::shortfall),
        metrics: relay_metrics,
        registry,
        process: process.clone(),
        stalled: AtomicBool::new(false),
        has_timers: AtomicBool::new(false),
    };
    let (republish, dead_letters) = match parts.run {
        RunMode::Copy { republish, .. } => (Some(*republish), RelayDeadLetters::None(NoDeadLetters)),
        RunMode::Continuous | RunMode::CatchUp => (None, RelayDeadLetters::new(config)),
    };
    let options = PipelineOptions {
        outbox: config.outbox.clone(),
        route: config.route.clone(),
        headers: config.headers.clone(),
        window: config.window,
        checkpoint_interval: config.checkpoint.interval,
        // A finite run gets no replay window (WAL that is kept on purpose), so that it ends once all events are stored.
        replay_window: if endless { config.replay_window } else { ReplayWindow::default() },
        retry: config.retry,
        dead_letters: DeadLetterOptions { by_id: is_catch_up, ..config.dead_letters },
        drain_timeout: config.drain_timeout,
        accept_gap: gap == Gap::Accept,
        endless,
        republish,
        pause: process.pause.clone(),
        clock: now,
    };
    let parts = waljet_pipeline::PipelineParts { source: parts.source, sink, checkpoints: parts.store, dead_letters };
    let mut pipeline = Pipeline::new(parts, options, status_tracker, fastrand::u64(..));
    if let Some(recorder) = recorder {
        pipeline = pipeline.with_journal(recorder);
    }
    if let Some(replay_capacity) = replay_capacity {
        pipeline = pipeline.with_replay_credits(replay_capacity);
    }
    Ok(AssembledRelay { pipeline, views: Arc::new(views) })
}

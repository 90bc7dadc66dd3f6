//! From configuration to a relay: source, pipeline and sink put together, and the views of them.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use prometheus::Registry;
use serde::Serialize;
use tokio::sync::watch;
use waljet_event::{Timestamp, headers};
use waljet_fault::{Code, Fault, Hint, hint};
use waljet_jetstream::{JetStreamSink, LaneOptions, Matching, SinkWatch};
use waljet_job::{halt, now};
use waljet_pipeline::error::REFILL;
use waljet_pipeline::journal::{
    Cache, Holder, Holes, JournalMode, LateReader, ModeView, Progress, Recorder, ReplayRoom, Shortfall,
};
use waljet_pipeline::status::CheckpointStatus;
use waljet_pipeline::{
    ConnectionState, DeadLetterOptions, EventCounts, Metrics, Monitor, MonitorOptions, NoDeadLetters, Part, Paused,
    Pipeline, PipelineOptions, ReplayWindow, Republish, Source, Status,
};
use waljet_postgres::error::{CATCH_UP, SILENT, SLOT_ACTIVE};
use waljet_postgres::{InvisibleTransaction, PublicationState, SharedConnection, SlotState, SourceState};

use crate::checkpoint::Store;
use crate::dead_letters::RelayDeadLetters;
use crate::error::RETENTION;
use crate::metrics::RelayMetrics;
use crate::process_state::{ProcessState, Sample};
use crate::readers::Hold;
use crate::source::{FiniteSource, RelaySource};
use crate::{RelayOptions, journal};
use waljet_job::error::START;
use waljet_job::units::human_bytes;

/// A relay that is ready to run.
pub struct Relay<S = RelaySource> {
    /// Moves the events.
    pub pipeline: Pipeline<S, JetStreamSink, Store, RelayDeadLetters>,
    /// Reports its state.
    pub views: Arc<Views>,
}

/// Whether to start despite a detected gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// Stop.
    Refuse,
    /// Continue, as the operator has confirmed.
    Accept,
}

/// Puts a relay together; connects to nothing.
pub fn assemble(config: &RelayOptions, gap: Gap, process: &ProcessState) -> Result<Relay, Fault> {
    let (source, watch, store) = RelaySource::new(config);
    let source = if gap == Gap::Accept { source.accepting_gap() } else { source };
    let shared = Some(source.shared_connection());
    let replays = source.replays().watch();
    assemble_with(config, RelayParts { source, watch, store, shared, replays, run: Run::Endless }, gap, process)
}

/// Like [`assemble`], for a catch-up or a replay.
pub(crate) fn assemble_finite(
    config: &RelayOptions,
    source: FiniteSource,
    store: Store,
    run: Run,
    process: &ProcessState,
) -> Result<Relay<FiniteSource>, Fault> {
    let watch = watch::channel(SourceState::default()).1;
    let replays = watch::channel(false).1;
    assemble_with(config, RelayParts { source, watch, store, shared: None, replays, run }, Gap::Refuse, process)
}

/// What a relay is started for.
pub(crate) enum Run {
    /// It follows the slot until it is stopped.
    Endless,
    /// It publishes what the stream lacks, and ends with its source. Events from a table have no position, so only ids
    /// identify them.
    UpToEnd,
    /// It publishes copies of events, and ends with its source.
    Copy {
        /// Which events, and the name of the replay.
        republish: Box<Republish>,
        /// Whether an interrupted replay of this name has stored some of the copies.
        continued: bool,
    },
}

impl Run {
    /// Returns how its messages are recognized in the stream.
    fn matching(&self) -> Matching {
        match self {
            Self::Endless => Matching::Position,
            Self::UpToEnd => Matching::Id,
            Self::Copy { continued: false, .. } => Matching::Copies,
            Self::Copy { continued: true, .. } => Matching::AllCopies,
        }
    }
}

/// The parts that differ between a normal run, a catch-up and a replay.
struct RelayParts<S> {
    /// Where events come from.
    source: S,
    /// The source's own snapshots.
    watch: watch::Receiver<SourceState>,
    /// Where checkpoints are kept.
    store: Store,
    /// The connection that the journal shares with the checkpoint.
    shared: Option<SharedConnection>,
    /// Whether a replay publishes to the same stream.
    replays: watch::Receiver<bool>,
    /// The kind of run.
    run: Run,
}

/// Builds a relay from its parts; connects to nothing.
fn assemble_with<S: Source>(
    config: &RelayOptions,
    parts: RelayParts<S>,
    gap: Gap,
    process: &ProcessState,
) -> Result<Relay<S>, Fault> {
    let registry = Registry::new();
    let fault = |error| halt(START, "could not register the metrics").cause(error);
    let metrics = Metrics::register(&registry).and_then(|metrics| metrics.with_labels(&registry, config.labels));
    let relay_metrics = RelayMetrics::register(&registry, config).map_err(fault)?;
    let database = config.source.connect.addresses();
    let options = MonitorOptions {
        window: config.window,
        source: database.clone(),
        sink: config.nats.describe(),
        changes: process.changes.clone(),
        clock: now,
    };
    let monitor = Arc::new(Monitor::new(metrics.map_err(fault)?, options));
    let lane = LaneOptions { matching: parts.run.matching(), ..config.lane };
    let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), lane).beside(parts.replays);
    let (endless, by_id) = (matches!(parts.run, Run::Endless), matches!(parts.run, Run::UpToEnd));
    // A replay writes no journal. The relay notes its copies.
    let recorder = journal::recorder(config, parts.shared, sink.stream_of_journal()).filter(|_| endless || by_id);
    let room = journal::capacity(config).filter(|_| !endless && !by_id);
    let room = room.map(|capacity| ReplayRoom::new(sink.stream_of_journal(), capacity));
    let views = Views {
        monitor: Arc::clone(&monitor),
        source: parts.watch,
        sink: sink.watch(),
        database,
        polling: config.polls(),
        catch_up: OnceLock::new(),
        refill: Mutex::new(None),
        idle: Mutex::new(None),
        hold: Mutex::new(None),
        journal: recorder.as_ref().map(Recorder::mode),
        holes: recorder.as_ref().map(Recorder::holes),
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
        Run::Copy { republish, .. } => (Some(*republish), RelayDeadLetters::None(NoDeadLetters)),
        Run::Endless | Run::UpToEnd => (None, RelayDeadLetters::new(config)),
    };
    let options = PipelineOptions {
        outbox: config.outbox.clone(),
        route: config.route.clone(),
        headers: config.headers.clone(),
        window: config.window,
        checkpoint_interval: config.checkpoint.interval,
        // Without a window, a source ends as soon as all events are stored.
        replay_window: if endless { config.replay_window } else { ReplayWindow::default() },
        retry: config.retry,
        dead_letters: DeadLetterOptions { by_id, ..config.dead_letters },
        drain_timeout: config.drain_timeout,
        accept_gap: gap == Gap::Accept,
        endless,
        republish,
        pause: process.pause.clone(),
        clock: now,
    };
    let parts = waljet_pipeline::PipelineParts { source: parts.source, sink, checkpoints: parts.store, dead_letters };
    let mut pipeline = Pipeline::new(parts, options, monitor, fastrand::u64(..));
    if let Some(recorder) = recorder {
        pipeline = pipeline.with_journal(recorder);
    }
    if let Some(room) = room {
        pipeline = pipeline.waiting_for_room(room);
    }
    Ok(Relay { pipeline, views: Arc::new(views) })
}

/// The state of a relay, for the admin endpoint, metrics and progress reports.
pub struct Views {
    monitor: Arc<Monitor>,
    source: watch::Receiver<SourceState>,
    pub(crate) sink: watch::Receiver<SinkWatch>,
    /// Where the database is.
    database: String,
    polling: bool,
    /// What is known about the missing events, during a catch-up.
    catch_up: OnceLock<CatchingUp>,
    /// How far it has come, during a refill.
    refill: Mutex<Option<Refilling>>,
    /// Why it does not run, while its process stays.
    idle: Mutex<Option<Idle>>,
    /// Who holds the cleanup back.
    hold: Mutex<Option<Hold>>,
    /// `None` if the configuration allows no journal.
    journal: Option<ModeView>,
    holes: Option<watch::Receiver<Option<Holes>>>,
    /// Who keeps the built-in store above its limit.
    holder: Option<watch::Receiver<Option<Holder>>>,
    late_reader: Option<watch::Receiver<Option<LateReader>>>,
    shortfall: Option<watch::Receiver<Option<Shortfall>>>,
    metrics: RelayMetrics,
    /// Holds all metrics.
    pub registry: Registry,
    /// What it shares with the relays before and after it.
    pub process: ProcessState,
    /// Whether nothing came from the source at the last sample although it was connected.
    stalled: AtomicBool,
    has_timers: AtomicBool,
}

/// The whole state, for `/status` and `waljet status --json`. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct RelayStatus {
    version: &'static str,
    /// What the pipeline knows.
    #[serde(flatten)]
    pub pipeline: Status,
    polling: bool,
    postgres: SourceState,
    nats: SinkWatch,
    dead_letters: usize,
    /// Which jobs the journal is doing, once the relay has opened the stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    journal: Option<JournalMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refill: Option<Progress>,
    /// The code of the fault after which that refill is tried again.
    #[serde(skip)]
    pub refill_fault: Option<Code>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stands_by: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    clean_up_waits_for: Option<Hold>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_is_held_by: Option<Holder>,
    #[serde(skip_serializing_if = "Option::is_none")]
    late_reader: Option<LateReader>,
    /// The events that the stream lacks without a known reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holes: Option<Holes>,
}

impl RelayStatus {
    /// Says why the process should be restarted, if it should.
    pub fn dead(&self) -> Option<&'static str> {
        (!self.pipeline.live).then_some("the relay does not respond")
    }

    /// Says why the relay is not ready, and how to fix it.
    pub fn not_ready(&self) -> Option<Hint> {
        not_ready(&self.pipeline)
    }

    /// Returns whether it waits because another relay has the slot.
    pub fn is_standby(&self) -> bool {
        self.stands_by || self.pipeline.source.fault.as_ref().is_some_and(|fault| fault.code == SLOT_ACTIVE.name())
    }
}

fn not_ready(status: &Status) -> Option<Hint> {
    let hint = status.hint.as_ref().map(|hint| hint!("; hint: {}", hint)).unwrap_or_default();
    status.reason.as_ref().map(|reason| hint!("{reason}{}", hint))
}

/// Events that are missing in the stream and come from the table. Only the commit time of the first one is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatchingUp {
    /// What is done before any of them is published.
    pub first: Option<&'static str>,
    /// The WAL between what is stored and the end of what is missing.
    pub bytes: Option<u64>,
    /// The last time at which all events were stored.
    pub since: Option<Timestamp>,
}

impl CatchingUp {
    /// Shows it in a snapshot.
    fn show(self, status: &mut Status, now: Timestamp) {
        status.lag_bytes = self.bytes;
        status.lag_seconds = self.since.map(|since| now.0.saturating_sub(since.0).max(0) as f64 / 1e6);
        if let Some(first) = self.first {
            (status.ready, status.code, status.hint) = (false, Some(CATCH_UP.to_string()), None);
            status.reason = Some(format!("source: {first}"));
        }
    }
}

/// The state of a refill.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refilling {
    pub(crate) progress: Progress,
    /// The fault after which it is tried again.
    pub(crate) waits_for: Option<(Code, String)>,
    /// What fixes that fault.
    pub(crate) hint: Option<Hint>,
}

impl Refilling {
    /// Shows it in a snapshot.
    fn show(self, status: &mut Status) {
        let state = match (self.waits_for, self.progress) {
            (Some((_, fault)), _) => format!("the refill waits: {fault}"),
            (None, Progress { total: 0, .. }) => "comparing the stream with the journal".to_owned(),
            (None, Progress { done, total }) => {
                format!("refilling the stream: {done} of {total} lost messages are done")
            }
        };
        (status.ready, status.code, status.hint) = (false, Some(REFILL.to_string()), self.hint);
        status.reason = Some(format!("sink: {state} [{REFILL}]"));
    }
}

/// Why a relay does not run, while its process stays.
#[derive(Clone, Debug)]
pub enum Idle {
    /// It fills a spare stream, so that it can take over.
    Filling(Progress),
    /// It can take over at any time, and counts as ready: a platform stops the other process only then.
    StandingBy,
    /// It cannot start.
    Stopped {
        /// The code of the fault.
        code: Code,
        /// What is wrong.
        reason: String,
        /// What fixes it.
        hint: Option<Hint>,
    },
}

impl From<&Fault> for Idle {
    fn from(fault: &Fault) -> Self {
        Self::Stopped { code: fault.code, reason: fault.summary(), hint: fault.advice.clone() }
    }
}

impl Idle {
    /// Shows it in a snapshot.
    fn show(self, status: &mut Status) {
        match self {
            Self::Filling(progress) => Refilling { progress, ..Refilling::default() }.show(status),
            Self::StandingBy => (status.ready, status.code, status.reason, status.hint) = (true, None, None, None),
            Self::Stopped { code, reason, hint } => {
                (status.ready, status.code, status.hint) = (false, Some(code.to_string()), hint);
                status.reason = Some(format!("relay: {reason} [{code}]"));
            }
        }
    }
}

impl Views {
    /// Says why the relay does not run.
    pub fn show_idle(&self, idle: Idle) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(idle);
    }

    /// Says that the relay cannot start. A fault of the database is also that of the source, as in a running relay.
    pub fn show_obstacle(&self, fault: &Fault) {
        if waljet_postgres::error::CODES.iter().any(|(code, _)| *code == fault.code) {
            self.monitor.source_fault(fault);
        }
        self.show_idle(fault.into());
    }

    fn idle(&self) -> Option<Idle> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Says who holds the cleanup back, and warns if that is news.
    pub(crate) fn show_hold(&self, hold: Option<Hold>) {
        let mut shown = self.hold.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(hold) = hold.as_ref().filter(|_| shown.is_none()) {
            tracing::warn!(code = %RETENTION, hint = %hold.hint().printed(), "{}", hold.describe());
            self.process.changes.note(Part::Relay, Some(RETENTION.name()), hold.describe());
        }
        self.metrics.set_hold(hold.as_ref());
        *shown = hold;
    }

    /// Returns the events that the stream lacks without a known reason.
    pub(crate) fn holes(&self) -> Option<Holes> {
        self.holes.as_ref()?.borrow().clone()
    }

    /// Returns the events that the built-in store has evicted, and that a consumer can only get from there.
    pub fn shortfall(&self) -> Option<Shortfall> {
        self.shortfall.as_ref()?.borrow().clone()
    }

    /// Marks the relay as refilling the stream.
    pub(crate) fn refills(&self, state: Refilling) {
        *self.refill.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
    }

    fn refilling(&self) -> Option<Refilling> {
        self.refill.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Marks the relay as catching up.
    pub fn catches_up(&self, what: CatchingUp) {
        // It is set only once, before anything reads it.
        let _ = self.catch_up.set(what);
    }

    /// How many events this run has stored or found stored.
    pub fn settled(&self) -> u64 {
        self.events().settled()
    }

    /// The events of this run, counted by outcome.
    pub fn events(&self) -> EventCounts {
        self.monitor.status().events
    }

    /// Why the relay is not ready, and how to fix it.
    pub fn reason(&self) -> Option<Hint> {
        not_ready(&self.monitor.status())
    }

    /// Whether this relay reads the source now.
    pub fn is_reading(&self) -> bool {
        self.monitor.status().source.state == ConnectionState::Open
    }

    /// Returns what the relay knows about its stored checkpoint.
    pub(crate) fn checkpoint(&self) -> CheckpointStatus {
        self.monitor.status().checkpoint
    }

    /// Whether this relay has seen that its database uses timers.
    pub fn has_timers(&self) -> bool {
        self.has_timers.load(Ordering::Relaxed)
    }

    /// Notes that the database uses timers.
    pub(crate) fn note_timers(&self) {
        self.has_timers.store(true, Ordering::Relaxed);
    }

    /// Says that the process is alive.
    pub fn mark_alive(&self) {
        self.monitor.mark_alive();
    }

    /// Counts the connections to NATS that were lost, until it is dropped.
    pub(crate) async fn count_lost_sinks(&self) -> Infallible {
        let mut sink = self.sink.clone();
        let mut connected = false;
        while sink.changed().await.is_ok() {
            let now = sink.borrow_and_update().connected;
            if connected && !now {
                self.monitor.metrics.reconnects.with_label_values(&["nats"]).inc();
            }
            connected = now;
        }
        std::future::pending().await
    }

    /// Counts rows that the cleanup has deleted.
    pub fn count_deleted(&self, rows: u64) {
        self.metrics.deleted.inc_by(rows);
    }

    /// Records a sample of the current state.
    pub fn sample(&self) {
        let (status, postgres) = self.read_state();
        let stalled = source_stall(&postgres, Instant::now(), &self.database);
        let was_stalled = self.stalled.swap(stalled.is_some(), Ordering::Relaxed);
        if let Some(fault) = stalled {
            if !was_stalled {
                self.process.changes.note(Part::Source, Some(&fault.code), fault.message);
            }
        } else if was_stalled {
            self.process.changes.note(Part::Source, None, "the database answers and sends again");
        }
        self.process.sample(Sample {
            at: now(),
            events: status.events.settled(),
            in_flight: status.window.events,
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_seconds,
        });
    }

    /// Reads the part of the state that all views share.
    fn read_state(&self) -> (Status, SourceState) {
        let mut status = self.monitor.status();
        let postgres = self.source.borrow().clone();
        // With a full window nothing is received, and the lag grows nevertheless.
        if let (Some(end), Some(confirmed)) = (postgres.wal_end, status.source.confirmed_lsn) {
            status.lag_bytes = status.lag_bytes.max(Some(end.bytes_since(confirmed)));
        }
        if let Some(catch_up) = self.catch_up.get() {
            catch_up.show(&mut status, now());
        }
        if let Some(refill) = self.refilling() {
            refill.show(&mut status);
        }
        if let Some(idle) = self.idle() {
            idle.show(&mut status);
        }
        // Events that are committed during a pause are not received, so the lag counts from the start of the pause.
        if let Some(paused) = self.process.pause.current() {
            let waits = now().0.saturating_sub(paused.at.0).max(0) as f64 / 1e6;
            status.lag_seconds = Some(status.lag_seconds.map_or(waits, |lag| lag.max(waits)));
        }
        (status, postgres)
    }

    /// Takes a snapshot and sets the gauges from it.
    pub fn snapshot(&self) -> RelayStatus {
        let (mut status, postgres) = self.read_state();
        let stall = source_stall(&postgres, Instant::now(), &self.database).filter(|_| status.ready);
        if let Some(Stall { code, message, hint }) = stall {
            (status.ready, status.reason, status.hint) = (false, Some(format!("source: {message} [{code}]")), hint);
            status.code = Some(code);
        }
        if let Some(paused) = self.process.pause.current() {
            (status.ready, status.code) = (false, None);
            (status.reason, status.hint) = pause_reason(&paused, status.lag_bytes.unwrap_or_default());
        }
        self.monitor.metrics.set(&status);
        self.metrics.set(postgres.slot.as_ref());
        let holes = self.holes();
        self.metrics.missing.set(holes.as_ref().map_or(0, |holes| holes.events.cast_signed()));
        let dead_letters = status.dead_letters.dead;
        RelayStatus {
            version: env!("CARGO_PKG_VERSION"),
            pipeline: status,
            polling: self.polling,
            postgres,
            nats: self.sink.borrow().clone(),
            dead_letters,
            refill: self.refilling().map(|refill| refill.progress),
            refill_fault: self.refilling().and_then(|refill| Some(refill.waits_for?.0)),
            stands_by: matches!(self.idle(), Some(Idle::StandingBy)),
            holes,
            journal: self.journal.as_ref().map_or(Some(JournalMode::Off), ModeView::get),
            late_reader: self.late_reader.as_ref().and_then(|reader| reader.borrow().clone()),
            store_is_held_by: self.holder.as_ref().and_then(|holder| holder.borrow().clone()),
            clean_up_waits_for: self.hold.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

/// Says who has paused the relay, how much WAL waits, and how to resume it.
fn pause_reason(paused: &Paused, waits: u64) -> (Option<String>, Option<Hint>) {
    let since = headers::commit_time(paused.at).map(|at| format!(" since {}Z", at.split('.').next().unwrap_or(&at)));
    let why = paused.reason.as_ref().map(|why| format!(": {why}"));
    let (by, since, why, waits) = (&paused.by, since.unwrap_or_default(), why.unwrap_or_default(), human_bytes(waits));
    let hint = "resume it on the status page (admin.listen), or restart the relay";
    let reason = format!("relay: paused by {by}{since}{why}; {waits} of WAL wait meanwhile");
    (Some(reason), Some(hint.into()))
}

/// The database is queried about once a second. After this time without an answer it counts as silent. Readiness must
/// show that within 10 s.
const SILENT_AFTER: Duration = Duration::from_secs(8);

/// Why nothing comes from a source that is connected.
#[derive(Debug, PartialEq, Eq)]
struct Stall {
    code: String,
    message: String,
    hint: Option<Hint>,
}

/// Says why nothing comes from the source although it is connected, and what fixes it.
fn source_stall(source: &SourceState, now: Instant, database: &str) -> Option<Stall> {
    // Rows are being skipped, and the position does not move.
    if let PublicationState::Fault { code, message, hint } = source.publication.clone() {
        return Some(Stall { code, message, hint });
    }
    let invisible = || source.invisible_transaction.map(InvisibleTransaction::fault);
    if let Some(fault) = source.slot.as_ref().and_then(SlotState::held_up).or_else(invisible) {
        return Some(Stall { code: fault.code.to_string(), message: fault.message, hint: fault.advice });
    }
    let silent = now.saturating_duration_since(source.refreshed?);
    (silent >= SILENT_AFTER).then(|| {
        let why = source.control_fault.as_ref().map(|fault| format!(": {fault}")).unwrap_or_default();
        let message = format!("the database at {database} has not answered for {} s{why}", silent.as_secs());
        Stall { code: SILENT.to_string(), message, hint: None }
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_database_that_does_not_answer_or_skips_rows_is_a_reason() {
        let read = Instant::now();
        let watch = SourceState { refreshed: Some(read), ..SourceState::default() };
        let why = |source: &SourceState, seconds| {
            let stall = source_stall(source, read + Duration::from_secs(seconds), "b:5432")?;
            Some((stall.code, stall.message, stall.hint))
        };
        assert_eq!(why(&watch, 7), None);
        let silent = SourceState { control_fault: Some("connection closed".to_owned()), ..watch.clone() };
        let what = "the database at b:5432 has not answered for 8 s: connection closed".to_owned();
        assert_eq!(why(&silent, 8), Some(("postgres-silent".to_owned(), what, None)));
        let publication =
            PublicationState::Fault { code: "c".to_owned(), message: "m".to_owned(), hint: Some("h".into()) };
        let skips = SourceState { publication, ..watch };
        assert_eq!(why(&skips, 0), Some(("c".to_owned(), "m".to_owned(), Some("h".into()))));
    }
}

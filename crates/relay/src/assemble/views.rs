//! The state of a relay, as the admin endpoint, the metrics and progress reports see it.
//!
//! The relay's tasks write into `StatusViews`, and `snapshot` merges that with the pipeline's own status. It includes
//! the two repairs: a catch-up publishes missing events from the outbox table, and a refill restores messages that NATS
//! has lost from the journal (PostgreSQL's index of published events). A reader is a consumer or a webhook endpoint.
//! The built-in store is the size-limited NATS storage of `waljet serve`.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use prometheus::Registry;
use serde::Serialize;
use tokio::sync::watch;
use waljet_fault::{Code, Fault, Hint, hint};
use waljet_jetstream::SinkWatch;
use waljet_job::now;
use waljet_pipeline::journal::{EvictionBlocker, Holes, JournalMode, JournalView, LateReader, Shortfall};
use waljet_pipeline::restore::RefillProgress;
use waljet_pipeline::status::CheckpointStatus;
use waljet_pipeline::{ConnectionState, EventCounts, PipelineStatus, RelayComponent, StatusTracker};
use waljet_postgres::SourceState;
use waljet_postgres::error::SLOT_ACTIVE;

use super::reasons::{CatchingUp, Idle, Refilling, pause_reason, source_stall};
use crate::error::RETENTION;
use crate::fault_summary::FaultSummary;
use crate::metrics::RelayMetrics;
use crate::process_state::{ProcessState, StatusSample};
use crate::readers::CleanupBlocker;
use crate::readiness::CheckResult;

/// The state of a relay, for the admin endpoint, metrics and progress reports.
pub struct StatusViews {
    pub(super) status_tracker: Arc<StatusTracker>,
    pub(super) source: watch::Receiver<SourceState>,
    pub(crate) sink: watch::Receiver<SinkWatch>,
    /// The database's addresses, for messages.
    pub(super) database: String,
    /// Whether the relay polls the outbox instead of reading a slot.
    pub(super) polling: bool,
    /// What is known about the missing events, during a catch-up.
    pub(super) catch_up: OnceLock<CatchingUp>,
    /// The progress of the running refill, if any.
    pub(super) refill: Mutex<Option<Refilling>>,
    /// Why the relay is not publishing although its process is running.
    pub(super) idle: Mutex<Option<Idle>>,
    /// The slowest reader, if it blocks the outbox cleanup.
    pub(super) cleanup_blocker: Mutex<Option<CleanupBlocker>>,
    /// Why the last round of the cleanup has failed.
    pub(super) clean_up_fault: Mutex<Option<FaultSummary>>,
    /// Why the first rows of a new table cannot be read.
    pub(super) copy_fault: Mutex<Option<FaultSummary>>,
    /// `None` if the configuration allows no journal.
    pub(super) journal: Option<JournalView>,
    /// The reader that keeps the built-in store above its size limit.
    pub(super) holder: Option<watch::Receiver<Option<EvictionBlocker>>>,
    /// The value of `late_reader` in the status. `None` unless the stream is in the built-in store.
    pub(super) late_reader: Option<watch::Receiver<Option<LateReader>>>,
    /// Evicted events that a consumer can read only from the store. `None` unless the stream is in the built-in store.
    pub(super) shortfall: Option<watch::Receiver<Option<Shortfall>>>,
    pub(super) metrics: RelayMetrics,
    /// Holds all metrics.
    pub registry: Registry,
    /// State shared with the earlier and later relays of this process.
    pub process: ProcessState,
    /// Whether the source was connected but stalled at the last sample.
    pub(super) stalled: AtomicBool,
    /// Whether this relay has seen that its database uses timers.
    pub(super) has_timers: AtomicBool,
}

/// The whole state, for `/status` and `waljet status --json`. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct RelayStatus {
    version: &'static str,
    /// What the pipeline knows.
    #[serde(flatten)]
    pub pipeline: PipelineStatus,
    polling: bool,
    postgres: SourceState,
    nats: SinkWatch,
    dead_letters: usize,
    /// What the journal is used for. Known once the relay has opened the stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    journal: Option<JournalMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refill: Option<RefillProgress>,
    /// The code of the fault that ended the last refill attempt.
    #[serde(skip)]
    pub refill_fault: Option<Code>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stands_by: bool,
    #[serde(skip)]
    can_take_over: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    clean_up_fault: Option<FaultSummary>,
    /// Why the first rows of a new table cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_fault: Option<FaultSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clean_up_waits_for: Option<CleanupBlocker>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_is_held_by: Option<EvictionBlocker>,
    #[serde(skip_serializing_if = "Option::is_none")]
    late_reader: Option<LateReader>,
    /// Holes: events that are missing from the stream for no known reason.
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

    /// Returns whether this relay is a standby that would start publishing if the active relay ended.
    pub fn can_take_over(&self) -> bool {
        self.can_take_over
    }

    /// Returns whether this relay is waiting because another relay holds the slot.
    pub fn is_standby(&self) -> bool {
        self.stands_by || self.pipeline.source.fault.as_ref().is_some_and(|fault| fault.code == SLOT_ACTIVE)
    }
}

fn not_ready(status: &PipelineStatus) -> Option<Hint> {
    let hint = status.hint.as_ref().map(|hint| hint!("; hint: {}", hint)).unwrap_or_default();
    status.reason.as_ref().map(|reason| hint!("{reason}{}", hint))
}

impl StatusViews {
    /// Returns whether the relay reads its source, or stands by to do so.
    pub(crate) fn is_at_work(&self) -> bool {
        self.is_reading() || self.snapshot().is_standby()
    }

    /// Records why the relay is not running.
    pub fn set_idle(&self, idle: Idle) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(idle);
    }

    /// Records the fault that keeps the relay from starting. A PostgreSQL fault is also reported as a fault of the
    /// source, as it would be in a running relay.
    pub fn set_start_fault(&self, fault: &Fault) {
        if waljet_postgres::error::CODES.iter().any(|(code, _)| *code == fault.code) {
            self.status_tracker.source_fault(fault);
        }
        self.set_idle(fault.into());
    }

    fn idle(&self) -> Option<Idle> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records which reader blocks the cleanup, and logs a warning when the blockage begins.
    pub(crate) fn set_cleanup_blocker(&self, cleanup_blocker: Option<CleanupBlocker>) {
        let mut current_blocker = self.cleanup_blocker.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(blocker) = cleanup_blocker.as_ref().filter(|_| current_blocker.is_none()) {
            tracing::warn!(code = %RETENTION, hint = %blocker.hint().printed(), "{}", blocker.describe());
            self.process.changes.note(RelayComponent::Relay, Some(RETENTION.name()), blocker.describe());
        }
        self.metrics.set_cleanup_blocker(cleanup_blocker.as_ref());
        *current_blocker = cleanup_blocker;
    }

    /// Records why the cleanup failed. `None` means that it succeeded.
    pub(crate) fn set_cleanup_fault(&self, fault: Option<FaultSummary>) {
        *self.clean_up_fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }

    /// Records why the first rows of a new table cannot be read, and logs a warning when that begins.
    pub(crate) fn set_copy_fault(&self, fault: Option<FaultSummary>) {
        let mut known = self.copy_fault.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(FaultSummary { code, message, hint }) = fault.as_ref().filter(|_| known.is_none()) {
            tracing::warn!(code, hint = hint.as_ref().map(|hint| tracing::field::display(hint.printed())), "{message}");
        }
        *known = fault;
    }

    /// Returns whether the last round of the cleanup has failed.
    pub fn has_cleanup_fault(&self) -> bool {
        self.clean_up_fault.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Returns the holes: events that are missing from the stream for no known reason.
    pub(crate) fn holes(&self) -> Option<Holes> {
        self.journal.as_ref()?.holes()
    }

    /// Returns the events that the built-in store has evicted although a consumer can read them only from the store.
    pub fn shortfall(&self) -> Option<Shortfall> {
        self.shortfall.as_ref()?.borrow().clone()
    }

    /// Marks the relay as refilling the stream.
    pub(crate) fn set_refilling(&self, state: Refilling) {
        *self.refill.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
    }

    fn refilling(&self) -> Option<Refilling> {
        self.refill.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Marks the relay as catching up.
    pub fn set_catching_up(&self, what: CatchingUp) {
        // It is set only once, before anything reads it.
        let _ = self.catch_up.set(what);
    }

    /// How many events this run has stored or found stored.
    pub fn settled(&self) -> u64 {
        self.events().settled()
    }

    /// The events of this run, counted by outcome.
    pub fn events(&self) -> EventCounts {
        self.status_tracker.status().events
    }

    /// Why the relay is not ready, and how to fix it.
    pub fn reason(&self) -> Option<Hint> {
        not_ready(&self.status_tracker.status())
    }

    /// Whether this relay reads the source now.
    pub(crate) fn is_reading(&self) -> bool {
        self.status_tracker.status().source.state == ConnectionState::Open
    }

    /// Whether the source had another reader when this relay last reached it.
    pub(crate) fn has_other_reader(&self) -> bool {
        self.status_tracker.has_other_reader()
    }

    /// Returns what the relay knows about its stored checkpoint.
    pub(crate) fn checkpoint(&self) -> CheckpointStatus {
        self.status_tracker.status().checkpoint
    }

    /// Whether this relay has seen that its database uses timers.
    pub fn has_timers(&self) -> bool {
        self.has_timers.load(Ordering::Relaxed)
    }

    /// Notes that the database uses timers.
    pub(crate) fn note_timers(&self) {
        self.has_timers.store(true, Ordering::Relaxed);
    }

    /// Records a heartbeat for the liveness probe.
    pub fn mark_alive(&self) {
        self.status_tracker.mark_alive();
    }

    /// Counts lost NATS connections in the reconnect metric. Runs until the future is dropped.
    pub(crate) async fn count_nats_disconnects(&self) -> Infallible {
        let mut sink = self.sink.clone();
        let mut connected = false;
        while sink.changed().await.is_ok() {
            let is_connected = sink.borrow_and_update().connected;
            if connected && !is_connected {
                self.status_tracker.metrics.reconnects.with_label_values(&["nats"]).inc();
            }
            connected = is_connected;
        }
        std::future::pending().await
    }

    /// Counts rows that the cleanup has deleted.
    pub(crate) fn count_deleted(&self, rows: u64) {
        self.metrics.deleted.inc_by(rows);
    }

    /// Records a sample of the current state.
    pub fn sample(&self) {
        let (status, postgres) = self.read_state();
        let stalled = source_stall(&postgres, Instant::now(), &self.database);
        let was_stalled = self.stalled.swap(stalled.is_some(), Ordering::Relaxed);
        if let Some(fault) = stalled {
            if !was_stalled {
                self.process.changes.note(RelayComponent::Source, Some(&fault.code), fault.message);
            }
        } else if was_stalled {
            self.process.changes.note(
                RelayComponent::Source,
                None,
                "the database is responding and sending changes again",
            );
        }
        self.process.sample(StatusSample {
            at: now(),
            events: status.events.settled(),
            in_flight: status.window.events,
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_seconds,
        });
    }

    /// Reads the part of the state that all views share.
    fn read_state(&self) -> (PipelineStatus, SourceState) {
        let mut status = self.status_tracker.status();
        let postgres = self.source.borrow().clone();
        // Under backpressure (a full window) nothing is received, but the lag still grows.
        if let (Some(end), Some(confirmed)) = (postgres.wal_end, status.source.confirmed_lsn) {
            status.lag_bytes = status.lag_bytes.max(Some(end.bytes_since(confirmed)));
        }
        if let Some(catch_up) = self.catch_up.get() {
            catch_up.apply_to(&mut status, now());
        }
        if let Some(refill) = self.refilling() {
            refill.apply_to(&mut status);
        }
        if let Some(idle) = self.idle() {
            idle.apply_to(&mut status);
        }
        // Events that are committed during a pause are not received, so the lag counts from the start of the pause.
        if let Some(paused) = self.process.pause.current() {
            let paused_seconds = now().0.saturating_sub(paused.at.0).max(0) as f64 / 1e6;
            status.lag_seconds = Some(status.lag_seconds.map_or(paused_seconds, |lag| lag.max(paused_seconds)));
        }
        (status, postgres)
    }

    /// Returns whether this relay is a standby that could take over. If the standby checks have failed, adds the
    /// failure to `status`.
    fn assess_standby(&self, status: &mut PipelineStatus) -> bool {
        let Some(source_fault) = status.source.fault.as_ref().map(|fault| fault.code) else { return false };
        let is_slot_taken = source_fault == SLOT_ACTIVE;
        match self.process.standby.result() {
            // The checks have passed, so this relay can take over if it only waits for the slot. An outage does not
            // count against it while there is another relay, since that one is affected too.
            CheckResult::Passed(_) => is_slot_taken || source_fault.is_outage() && self.has_other_reader(),
            CheckResult::Failed(FaultSummary { code, message, hint }) if is_slot_taken => {
                let waiting = status.reason.take().unwrap_or_default();
                status.reason = Some(format!("{waiting}; this standby could not take over: {message} [{code}]"));
                (status.code, status.hint) = (Some(code), hint);
                false
            }
            CheckResult::Pending | CheckResult::Failed(_) => false,
        }
    }

    /// Returns the whole current state, and sets the gauges from it as a side effect.
    pub fn snapshot(&self) -> RelayStatus {
        let (mut status, postgres) = self.read_state();
        let stall = source_stall(&postgres, Instant::now(), &self.database).filter(|_| status.ready);
        if let Some(FaultSummary { code, message, hint }) = stall {
            (status.ready, status.reason, status.hint) = (false, Some(format!("source: {message} [{code}]")), hint);
            status.code = Some(code);
        }
        let stands_by = matches!(self.idle(), Some(Idle::StandingBy));
        let mut can_take_over = stands_by || self.assess_standby(&mut status);
        if let Some(paused) = self.process.pause.current() {
            // A paused standby would still be paused after a takeover, so it cannot replace the active relay.
            (status.ready, status.code, can_take_over) = (false, None, false);
            let backlog = (!self.polling).then(|| status.lag_bytes.unwrap_or_default());
            (status.reason, status.hint) = pause_reason(&paused, backlog);
        }
        self.status_tracker.metrics.set(&status);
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
            refill_fault: self.refilling().and_then(|refill| Some(refill.last_fault?.0)),
            stands_by,
            can_take_over,
            clean_up_fault: self.clean_up_fault.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            copy_fault: self.copy_fault.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            holes,
            journal: self.journal.as_ref().map_or(Some(JournalMode::Off), JournalView::mode),
            late_reader: self.late_reader.as_ref().and_then(|reader| reader.borrow().clone()),
            store_is_held_by: self.holder.as_ref().and_then(|holder| holder.borrow().clone()),
            clean_up_waits_for: self.cleanup_blocker.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

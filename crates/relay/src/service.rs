//! The relay's main loop, for the lifetime of a process. It publishes events until it finds a gap (events that may be
//! missing from the stream). If it is allowed to, it repairs the gap in up to two steps, and then resumes:
//!
//! 1. A refill restores the messages that NATS has lost, from the journal (PostgreSQL's index of published events).
//! 2. A catch-up publishes the remaining missing events from the outbox table.

mod catching_up;
mod notify;
mod publishing;
mod refilling;
mod repairing;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use waljet_fault::Fault;
use waljet_job::{Failure, Job, Reporter, Shutdown};
use waljet_pipeline::aligned_interval;
use waljet_pipeline::error::NOT_DRAINED;
use waljet_pipeline::recovery::{CatchUps, Policy};

pub use self::publishing::stopped_before_connecting;
use self::refilling::RefillOutcome;
use self::repairing::RepairTarget;
pub use self::repairing::repair;
use crate::assemble::{Gap, StatusViews, assemble};
use crate::drive::RunOutcome;
use crate::process_state::{self, ProcessState};
use crate::spans::Traces;
use crate::{CheckpointStore, RelayOptions};

/// What the operator has asked for at the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnGap {
    /// What `postgres.on_gap` says.
    #[default]
    AsConfigured,
    /// Start despite a gap.
    Accept,
    /// Publish the missing events from the table.
    CatchUp,
}

/// A shared handle to the status of the current relay. A catch-up and the run that follows it are separate relays.
#[derive(Clone)]
pub struct RelayHandle(Arc<Mutex<Arc<StatusViews>>>);

impl RelayHandle {
    /// Returns the current relay's status views.
    pub fn views(&self) -> Arc<StatusViews> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn set_current(&self, views: &Arc<StatusViews>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(views);
    }

    async fn take_samples(&self) -> Infallible {
        let mut ticks = aligned_interval(process_state::SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            self.views().sample();
        }
    }
}

/// A relay that has not connected to anything yet.
pub struct RelayService<'a> {
    config: &'a RelayOptions,
    on_gap: OnGap,
    /// Whether the main loop has run before. `OnGap::Accept` applies to the first run only.
    has_started: AtomicBool,
    /// The position at which to stop, if this relay runs for `waljet repair`.
    repair_target: Option<RepairTarget>,
    process: ProcessState,
    handle: RelayHandle,
}

impl<'a> RelayService<'a> {
    /// Creates the service without connecting.
    pub fn new(config: &'a RelayOptions, on_gap: OnGap) -> Result<Self, Fault> {
        let process = ProcessState::default();
        process.note(format!("waljet {} started", env!("CARGO_PKG_VERSION")));
        let handle = RelayHandle(Arc::new(Mutex::new(assemble(config, Gap::Refuse, &process)?.views)));
        Ok(Self { config, on_gap, has_started: AtomicBool::new(false), repair_target: None, process, handle })
    }

    /// Reports the relay as idle while `other` runs. `other` gives the reason through [`StatusViews::set_idle`].
    pub async fn idle<T>(&self, other: impl AsyncFnOnce(&StatusViews) -> T) -> Result<T, Fault> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        self.handle.set_current(&views);
        let _notifier = notify::start(&self.handle, &self.config.invocation);
        Ok(with_heartbeat(&views, other(&views)).await)
    }

    /// Returns a handle for reading the relay's status from any thread.
    pub fn handle(&self) -> RelayHandle {
        self.handle.clone()
    }

    /// Runs until shutdown, or until a fault needs an operator.
    pub fn run<'b>(
        &'b self,
        mut shutdown: Shutdown,
        traces: Option<&'b Traces>,
        reporter: &'b dyn Reporter,
    ) -> Job<'b, ()> {
        Box::pin(async move {
            let _notifier = notify::start(&self.handle, &self.config.invocation);
            tokio::select! {
                ended = self.publish_and_catch_up(&mut shutdown, traces, reporter) => ended,
                never = self.handle.take_samples() => match never {},
                never = Box::pin(self.process.standby.keep_checking(self.config, &self.handle)) => match never {},
            }
        })
    }

    /// The main loop. Returns after a shutdown, or with a failure that may not or cannot be repaired.
    async fn publish_and_catch_up(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        let is_first_start = !self.has_started.swap(true, Ordering::Relaxed);
        let mut gap = if self.on_gap == OnGap::Accept && is_first_start { Gap::Accept } else { Gap::Refuse };
        // `CatchUps` decides from the faults of a failed run whether a refill or a catch-up may follow.
        let mut catch_ups = CatchUps::new(self.policy());
        if self.accepts_move() {
            catch_ups = catch_ups.accepting_copy();
        }
        loop {
            let Err(mut failure) = Box::pin(self.publish(gap, traces, shutdown)).await else { return Ok(()) };
            // --accept-gap is about what was found at the start only.
            gap = Gap::Refuse;
            if Box::pin(self.wait_for_other_repair(&failure, shutdown)).await? {
                if shutdown.has_begun() {
                    return Ok(());
                }
                continue;
            }
            // Why a refill was not possible. It is reported only if no catch-up closes the gap.
            let mut refill_refusal = None;
            if self.config.why_no_journal().is_none() && catch_ups.needs_refill(&failure.faults) {
                match Box::pin(self.refill(shutdown, reporter)).await? {
                    // The stream is whole again, but the gap has another cause too, so go on to the catch-up.
                    RefillOutcome::Complete if !CatchUps::is_closed_by_refill(&failure.faults) => {}
                    RefillOutcome::Complete | RefillOutcome::ByAnotherRelay => continue,
                    RefillOutcome::Impossible(why) => refill_refusal = why,
                    RefillOutcome::Undecidable(fault) => {
                        failure.faults.push(fault);
                        return Err(failure);
                    }
                    RefillOutcome::Stopped => return Err(stopped_during_fault("refill")),
                }
            }
            let may_catch_up = catch_ups.begins(&failure.faults);
            failure.faults.extend(refill_refusal);
            if !may_catch_up {
                return Err(failure);
            }
            if Box::pin(self.catch_up(failure.faults, &mut catch_ups, shutdown, reporter)).await? == RunOutcome::Stopped
            {
                return Err(stopped_during_fault("catch-up"));
            }
        }
    }

    /// Returns whether a catch-up may follow the database to another cluster. Only a checkpoint that moved with the
    /// database proves that it is the same one.
    fn accepts_move(&self) -> bool {
        self.on_gap == OnGap::CatchUp && self.config.checkpoint.store == CheckpointStore::Postgres
    }

    /// Returns which gaps a catch-up may repair: any, or only those that a changed publication has caused.
    fn policy(&self) -> Policy {
        if self.on_gap == OnGap::CatchUp || self.config.catches_up { Policy::Any } else { Policy::Publication }
    }
}

fn stopped_during_fault(repair: &str) -> Failure {
    let what = format!("stopped in the middle of a {repair}: some events are not published yet");
    Fault::new(NOT_DRAINED, what).hint(format!("nothing is lost: the next start repeats the {repair}")).into()
}

/// Keeps the liveness heartbeat going while waiting for `other`, which may block on an unresponsive server.
async fn with_heartbeat<F: Future>(views: &StatusViews, other: F) -> F::Output {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    tokio::pin!(other);
    loop {
        tokio::select! {
            biased;
            output = &mut other => return output,
            _ = ticks.tick() => views.mark_alive(),
        }
    }
}

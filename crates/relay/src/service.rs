//! A relay for the life of a process: it publishes events, and if it finds a gap that may be closed, it refills the
//! stream or catches up, and begins again.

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
use waljet_pipeline::beats;
use waljet_pipeline::error::NOT_DRAINED;
use waljet_pipeline::recovery::{CatchUps, Policy};

pub use self::publishing::unreached;
use self::refilling::Refilled;
use self::repairing::Goal;
pub use self::repairing::repair;
use crate::assemble::{Gap, Views, assemble};
use crate::drive::Ended;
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

/// Shows the relay that runs now. A catch-up and the run after it are relays of their own.
#[derive(Clone)]
pub struct RelayHandle(Arc<Mutex<Arc<Views>>>);

impl RelayHandle {
    /// Returns its state.
    pub fn views(&self) -> Arc<Views> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn show(&self, views: &Arc<Views>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::clone(views);
    }

    async fn take_samples(&self) -> Infallible {
        let mut ticks = beats(process_state::EVERY);
        loop {
            ticks.tick().await;
            self.views().sample();
        }
    }
}

/// A relay that has not connected to anything yet.
pub struct Service<'a> {
    config: &'a RelayOptions,
    on_gap: OnGap,
    /// Whether `on_gap` was used for accepting a gap, which it does only once.
    has_started: AtomicBool,
    /// Where it ends, if it is the relay of a repair.
    goal: Option<Goal>,
    process: ProcessState,
    handle: RelayHandle,
}

impl<'a> Service<'a> {
    /// Puts it together.
    pub fn new(config: &'a RelayOptions, on_gap: OnGap) -> Result<Self, Fault> {
        let process = ProcessState::default();
        process.note(format!("waljet {} started", env!("CARGO_PKG_VERSION")));
        let handle = RelayHandle(Arc::new(Mutex::new(assemble(config, Gap::Refuse, &process)?.views)));
        Ok(Self { config, on_gap, has_started: AtomicBool::new(false), goal: None, process, handle })
    }

    /// Shows that it does not run while it waits for `other`, which says why through [`Views::show_idle`].
    pub async fn idle<T>(&self, other: impl AsyncFnOnce(&Views) -> T) -> Result<T, Fault> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        self.handle.show(&views);
        let _notifier = notify::start(&self.handle, &self.config.invocation);
        Ok(staying_alive(&views, other(&views)).await)
    }

    /// Returns what shows its state, from any thread.
    pub fn handle(&self) -> RelayHandle {
        self.handle.clone()
    }

    /// Runs until it is stopped, or until a person has to act.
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

    async fn publish_and_catch_up(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        let is_first_start = !self.has_started.swap(true, Ordering::Relaxed);
        let mut gap = if self.on_gap == OnGap::Accept && is_first_start { Gap::Accept } else { Gap::Refuse };
        let mut catch_ups = CatchUps::new(self.policy());
        if self.accepts_move() {
            catch_ups = catch_ups.accepting_copy();
        }
        loop {
            let Err(mut failure) = Box::pin(self.publish(gap, traces, shutdown)).await else { return Ok(()) };
            // --accept-gap is about what was found at the start only.
            gap = Gap::Refuse;
            if Box::pin(self.waits_for_repair(&failure, shutdown)).await? {
                if shutdown.has_begun() {
                    return Ok(());
                }
                continue;
            }
            let mut refusal = None;
            if self.config.against_journal().is_none() && catch_ups.needs_refill(&failure.faults) {
                match Box::pin(self.refill(shutdown, reporter)).await? {
                    Refilled::Completely if !CatchUps::is_closed_by_refill(&failure.faults) => {}
                    Refilled::Completely | Refilled::ByAnother => continue,
                    Refilled::Not(why) => refusal = why,
                    Refilled::Undecidable(fault) => {
                        failure.faults.push(fault);
                        return Err(failure);
                    }
                    Refilled::Stopped => return Err(stopped_during("refill")),
                }
            }
            let begins = catch_ups.begins(&failure.faults);
            failure.faults.extend(refusal);
            if !begins {
                return Err(failure);
            }
            if Box::pin(self.catch_up(failure.faults, &mut catch_ups, shutdown, reporter)).await? == Ended::Stopped {
                return Err(stopped_during("catch-up"));
            }
        }
    }

    /// Returns whether a catch-up follows the database to another cluster. Only a checkpoint that has moved with it shows
    /// that it is the same database.
    fn accepts_move(&self) -> bool {
        self.on_gap == OnGap::CatchUp && self.config.checkpoint.store == CheckpointStore::Postgres
    }

    fn policy(&self) -> Policy {
        if self.on_gap == OnGap::CatchUp || self.config.catches_up { Policy::Any } else { Policy::Publication }
    }
}

fn stopped_during(repair: &str) -> Failure {
    let what = format!("stopped in the middle of a {repair}: some events are not published yet");
    Fault::new(NOT_DRAINED, what).hint(format!("nothing is lost: the next start repeats the {repair}")).into()
}

/// Reports that the process is alive while it waits for `other`, such as a server that does not answer.
async fn staying_alive<F: Future>(views: &Views, other: F) -> F::Output {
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

//! The relay, for the lifetime of a process. It runs the [main loop](waljet_pipeline::restore::main_loop), which
//! publishes events and repairs gaps, against the real servers, and shows the status of each step.

mod catching_up;
mod notify;
mod publishing;
mod refilling;
mod repairing;
mod search;
mod tables;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::sleep;
use tracing::info;
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure, Job, Reporter, Shutdown};
use waljet_pipeline::aligned_interval;
use waljet_pipeline::diagnosis::{Authority, Facts, Flags, Step};
use waljet_pipeline::error::{NOT_DRAINED, TABLES_CHANGED};
use waljet_pipeline::restore::{LoopOptions, Refilled, Relay, main_loop};
use waljet_postgres::SharedControlConnection;

pub use self::publishing::stopped_before_connecting;
use self::repairing::RepairTarget;
pub use self::repairing::repair;
use self::tables::outdated_tables;
use crate::assemble::{Gap, Refilling, StatusViews, assemble};
use crate::drive::RunOutcome;
use crate::live_tables::LiveTables;
use crate::observe::{Depth, add_restoration, observe};
use crate::process_state::{self, ProcessState};
use crate::spans::Traces;
use crate::{CheckpointStore, RelayOptions};

/// The pause between a failed refill and the next one.
const REFILL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause between a failed catch-up and the next one.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(2);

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
    /// The same, although no operator has seen the gap, as in `waljet serve`. See [`Authority::Setting`].
    CatchUpUnattended,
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
#[derive(Clone)]
pub struct RelayService<'a> {
    config: &'a RelayOptions,
    on_gap: OnGap,
    /// Whether the main loop has run before. `OnGap::Accept` applies to the first run only.
    has_started: Arc<AtomicBool>,
    /// The position at which to stop, if this relay runs for `waljet repair`.
    repair_target: Option<RepairTarget>,
    /// Whether the plan of `waljet repair` has said that the lost events get their old sequences.
    keeps_sequences: bool,
    /// `None` if any change of the tables takes a catch-up, as in a repair.
    tables: Option<Arc<LiveTables>>,
    process: ProcessState,
    handle: RelayHandle,
}

impl<'a> RelayService<'a> {
    /// Creates the service without connecting.
    pub fn new(config: &'a RelayOptions, on_gap: OnGap) -> Result<Self, Fault> {
        let process = ProcessState::default();
        process.note(format!("waljet {} started", env!("CARGO_PKG_VERSION")));
        Ok(Self { tables: LiveTables::new(config), ..Self::of_process(config, on_gap, process)? })
    }

    fn of_process(config: &'a RelayOptions, on_gap: OnGap, process: ProcessState) -> Result<Self, Fault> {
        let handle = RelayHandle(Arc::new(Mutex::new(assemble(config, Gap::Refuse, &process)?.views)));
        Ok(Self {
            config,
            on_gap,
            has_started: Arc::default(),
            repair_target: None,
            keeps_sequences: false,
            tables: None,
            process,
            handle,
        })
    }

    /// Returns the service for one step of the main loop, with the [tables](Self::current_tables) of that moment.
    fn with<'b>(&'b self, current: Option<&'b RelayOptions>) -> RelayService<'b> {
        RelayService { config: current.unwrap_or(self.config), ..self.clone() }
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
                ended = self.follow_tables(&mut shutdown, traces, reporter) => ended,
                never = self.handle.take_samples() => match never {},
            }
        })
    }

    /// Runs the main loop. Returns after a shutdown, or with a failure that may not or cannot be repaired.
    async fn publish_and_catch_up(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        let options = LoopOptions {
            stream: self.config.stream.stream.clone(),
            flags: self.flags(),
            has_journal: self.config.why_no_journal().is_none(),
            max_attempts: if self.repair_target.is_some() { repairing::MAX_ATTEMPTS } else { u32::MAX },
        };
        let mut process = Process { service: self, shutdown, traces, reporter, last_fault: None, is_new_gap: false };
        let faults = match Box::pin(main_loop(&mut process, &options)).await {
            Ok(faults) => faults,
            Err(ended) => return ended,
        };
        let is_gap = faults.iter().any(|fault| fault.action == Action::Gap);
        Err(Failure { exit: if is_gap { Exit::Gap } else { Exit::Failed }, faults })
    }

    /// Returns what this relay may repair.
    fn flags(&self) -> Flags {
        let authority = match self.on_gap {
            OnGap::CatchUp if self.repair_target.is_some() => Authority::Repair,
            OnGap::CatchUp => Authority::Operator,
            OnGap::CatchUpUnattended => Authority::Setting,
            _ if self.config.catches_up => Authority::Setting,
            _ => Authority::Nobody,
        };
        // Only a checkpoint that has moved with the database proves that it is the same one.
        let accepts_move = matches!(self.on_gap, OnGap::CatchUp | OnGap::CatchUpUnattended)
            && self.config.checkpoint.store == CheckpointStore::Postgres;
        Flags { authority, accepts_move, keeps_sequences: self.keeps_sequences, ..Flags::default() }
    }
}

/// The I/O of the main loop.
struct Process<'a> {
    service: &'a RelayService<'a>,
    shutdown: &'a mut Shutdown,
    traces: Option<&'a Traces>,
    reporter: &'a dyn Reporter,
    /// What the status shows while a refill is repeated.
    last_fault: Option<Refilling>,
    /// Whether no catch-up has logged the current gap yet.
    is_new_gap: bool,
}

impl Process<'_> {
    async fn current_tables(&mut self) -> Result<Option<Arc<RelayOptions>>, Result<(), Failure>> {
        Box::pin(self.service.current_tables(self.shutdown)).await.map_err(Err)
    }

    /// Runs a part of a refill, and shows the relay as refilling meanwhile.
    async fn refilling<T>(&mut self, part: impl AsyncFnOnce(&StatusViews) -> T) -> Result<T, Result<(), Failure>> {
        let RelayService { config, process, handle, .. } = self.service;
        let views = assemble(config, Gap::Refuse, process).map_err(|fault| Err(fault.into()))?.views;
        views.set_refilling(self.last_fault.clone().unwrap_or_default());
        handle.set_current(&views);
        self.until_shutdown(Step::Refill, with_heartbeat(&views, part(&views))).await
    }

    async fn until_shutdown<T>(&mut self, step: Step, work: impl Future<Output = T>) -> Result<T, Result<(), Failure>> {
        tokio::select! {
            biased;
            () = self.shutdown.draining() => Err(Err(stopped_during_fault(step))),
            output = work => Ok(output),
        }
    }
}

impl Relay for Process<'_> {
    type End = Result<(), Failure>;

    async fn publish(&mut self) -> Result<Vec<Fault>, Self::End> {
        (self.last_fault, self.is_new_gap) = (None, true);
        loop {
            let current = self.current_tables().await?;
            let service = self.service.with(current.as_deref());
            // --accept-gap is about what was found at the start only.
            let is_first_start = !service.has_started.swap(true, Ordering::Relaxed);
            let gap = if service.on_gap == OnGap::Accept && is_first_start { Gap::Accept } else { Gap::Refuse };
            let Err(failure) = Box::pin(service.publish(gap, self.traces, self.shutdown)).await else {
                return Err(Ok(()));
            };
            if has_other_tables(&failure) {
                return Err(Err(failure));
            }
            if failure.exit == Exit::CheckFault && service.has_outdated_tables().await {
                return Err(Err(outdated_tables()));
            }
            match Box::pin(service.wait_for_other_repair(&failure, self.shutdown)).await {
                Ok(true) if self.shutdown.has_begun() => return Err(Ok(())),
                Ok(true) => {}
                Ok(false) if failure.exit == Exit::Gap => return Ok(failure.faults),
                Ok(false) => return Err(Err(failure)),
                Err(fault) => return Err(Err(fault.into())),
            }
        }
    }

    async fn observe(&mut self) -> Result<Facts, Self::End> {
        let current = self.current_tables().await?;
        let config = current.as_deref().unwrap_or(self.service.config);
        let read = async |_: &StatusViews| {
            let mut facts = observe(config, Depth::Losses).await;
            Box::pin(add_restoration(config, &mut facts)).await;
            facts
        };
        self.refilling(read).await
    }

    async fn refill(&mut self, may_republish: bool) -> Result<Refilled, Self::End> {
        let current = self.current_tables().await?;
        let (service, reporter) = (self.service.with(current.as_deref()), self.reporter);
        self.refilling(async |views| Box::pin(service.refill_once(may_republish, views, reporter)).await).await
    }

    async fn catch_up(&mut self, gap: &[Fault]) -> Result<Result<(), Vec<Fault>>, Self::End> {
        let current = self.current_tables().await?;
        let service = self.service.with(current.as_deref());
        if std::mem::take(&mut self.is_new_gap) {
            service.announce_catch_up(gap);
        }
        match Box::pin(service.catch_up(self.shutdown, self.reporter)).await {
            Ok(RunOutcome::Stopped) => Err(Err(stopped_during_fault(Step::CatchUp))),
            Ok(RunOutcome::Done) => Ok(Ok(())),
            Err(failure) if has_other_tables(&failure) => Err(Err(failure)),
            Err(_) if service.has_outdated_tables().await => Err(Err(outdated_tables())),
            Err(failure) => Ok(Err(failure.faults)),
        }
    }

    async fn pause(&mut self, step: Step, fault: &Fault) -> Result<bool, Self::End> {
        if step == Step::Refill {
            let (last_fault, hint) = (Some((fault.code, fault.summary())), fault.advice.clone());
            self.last_fault = Some(Refilling { last_fault, hint, ..Refilling::default() });
            return self.refilling(async |_| sleep(REFILL_RETRY_DELAY).await).await.map(|()| false);
        }
        self.until_shutdown(step, sleep(CATCH_UP_RETRY_DELAY)).await?;
        // A message that NATS has lost from the middle of the stream can block every attempt, until an operator runs
        // `waljet repair`. If that command is running now, it replaces the stream, so leave the work to it.
        Ok(self.service.running_repair_fault(&SharedControlConnection::default()).await.is_some())
    }

    async fn stand_by(&mut self, step: Step, fault: &Fault) -> Result<(), Self::End> {
        if step == Step::Refill {
            info!(code = %fault.code, error = fault.summary(), "the repair waits for another relay");
        }
        let (service, views) = (self.service, self.service.handle.views());
        self.until_shutdown(step, with_heartbeat(&views, service.stand_by(&views, Some(fault)))).await
    }
}

/// Returns whether the main loop has to start again, with the tables that match the patterns now.
fn has_other_tables(failure: &Failure) -> bool {
    failure.faults.iter().any(|fault| fault.code == TABLES_CHANGED)
}

fn stopped_during_fault(step: Step) -> Failure {
    let repair = if step == Step::Refill { "refill" } else { "catch-up" };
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

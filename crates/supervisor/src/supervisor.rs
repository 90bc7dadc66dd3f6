//! The main loop of every long-running command. It executes a [`SupervisorPlan`]: it performs the work of each
//! [`LifecycleState`], and feeds events to the [`Lifecycle`] state machine.
//!
//! Each *cycle* starts NATS if necessary, sets up the database, waits for the lease, and runs the *parts* (relay,
//! dispatcher and webhook sender) until they have to stop. The *user's command* is the program after `--` in `waljet
//! dev` and `waljet serve`. It starts once, and keeps running across cycles.
//!
//! The steps are written as straight-line code, and each is wrapped in `during` or `complete` with the state that it
//! belongs to. If an event such as a signal moves the state machine elsewhere, the current step is cancelled, and the
//! steps of the states that it bypasses are skipped.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::pending;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use waljet_config::ProcessCommand;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Job, Shutdown, Trigger};
use waljet_ops::error::MAY_BE_COPY;
use waljet_pipeline::error::{EXISTING_ROWS, NOT_DRAINED};
use waljet_postgres::Steps;

use crate::machine::command::Phases;
use crate::nats::{ManagedNats, NatsMode};
use crate::parts::CycleParts;
use crate::plan::{AtGap, Cycle, SupervisorPlan, Waited};
use crate::role::AtFailure;
use crate::state::{Lifecycle, LifecycleEvent, LifecycleState};

/// Runs until the parts and the user's command have ended. Returns the exit code of that command.
pub(crate) fn supervise(plan: SupervisorPlan<'_>, signals: Shutdown) -> Job<'_, u8> {
    Box::pin(async move {
        let mut server = ManagedNats::new(&plan.nats);
        let mut parts = async |phases| Supervisor::new(&plan, phases, &signals).run(&mut server).await;
        let ended = if let Some(command) = &plan.command {
            command.run_with(parts, signals.clone()).await
        } else {
            let phases =
                Phases { tables_exist: Trigger::new().0, stop: signals.clone(), command_ended: signals.clone() };
            parts(phases).await.map(|()| 0)
        };
        server.stop().await;
        ended
    })
}

struct Supervisor<'a> {
    plan: &'a SupervisorPlan<'a>,
    /// The signals that are exchanged with the user's command.
    phases: Phases,
    /// The shutdown signals of the process itself.
    signals: &'a Shutdown,
    lifecycle: watch::Sender<Lifecycle>,
    /// What this cycle does if events may be missing. Accepting that applies only to the first cycle that leads.
    at_gap: Cell<AtGap>,
    has_started_command: Cell<bool>,
}

impl<'a> Supervisor<'a> {
    fn new(plan: &'a SupervisorPlan<'a>, mut phases: Phases, signals: &'a Shutdown) -> Self {
        // Under `waljet dev`, the parts stop only when the command has ended: interrupted tests need them to clean up.
        if plan.command.as_ref().is_some_and(|command| command.beside == ProcessCommand::Dev) {
            phases.stop = phases.command_ended.clone();
        }
        let (lifecycle, at_gap) = (watch::Sender::default(), Cell::new(plan.at_gap));
        Self { plan, phases, signals, lifecycle, at_gap, has_started_command: Cell::new(false) }
    }

    async fn run(&self, server: &mut ManagedNats<'_>) -> Result<(), Failure> {
        let requests = async {
            self.phases.stop.clone().draining().await;
            self.send_event(LifecycleEvent::Stop);
            self.phases.command_ended.clone().draining().await;
            self.send_event(LifecycleEvent::CommandEnded);
        };
        let cycles = beside(Box::pin(self.run_cycles(server)), requests);
        let ended = beside(cycles, self.plan.probes.keep_trying()).await;
        // The next start continues at the saved position, so unconfirmed events are not lost. Only `waljet run` reports
        // them in its exit code.
        let is_harmless = |fault: &Fault| fault.code == NOT_DRAINED && self.plan.at_failure != AtFailure::Exit;
        ended.or_else(|failure| if failure.faults.iter().all(is_harmless) { Ok(()) } else { Err(failure) })
    }

    /// Runs one cycle after another, until the process has to end. Each begins by starting the NATS server, if any.
    async fn run_cycles(&self, server: &mut ManagedNats<'_>) -> Result<(), Failure> {
        while self.during(LifecycleState::Starting, self.attempt(async || Ok(server.start().await?))).await?.is_some() {
            let store_monitor = async {
                server.until_broken(&self.plan.probes).await?;
                self.send_event(LifecycleEvent::StoreBroke);
                pending::<Result<Infallible, Fault>>().await
            };
            let ended = tokio::select! {
                ended = Box::pin(self.run_cycle()) => ended,
                Err(fault) = store_monitor => return Err(fault.into()),
            };
            if self.state() == LifecycleState::Ended || self.plan.at_failure == AtFailure::Exit {
                return ended;
            }
            self.during(LifecycleState::Recovering, self.plan.installation.recover(ended)).await?;
        }
        Ok(())
    }

    /// Sets up the database, stands by, leads, and releases the lease.
    async fn run_cycle(&self) -> Result<(), Failure> {
        let set_up = self.attempt(async || {
            let _steps = Steps::begin();
            self.plan.installation.set_up().await
        });
        let Some(cycle) = self.during(LifecycleState::SettingUp, set_up).await? else { return Ok(()) };
        let start_command = async {
            cycle.admits_command().await;
            self.start_command();
            pending::<Infallible>().await
        };
        let stood_by = tokio::select! {
            biased;
            never = start_command => match never {},
            stood_by = self.during(LifecycleState::StandingBy, self.stand_by(&*cycle)) => stood_by,
        };
        self.start_command();
        let ended = match stood_by {
            Ok(Some(parts)) => Box::pin(self.lead(&*cycle, &parts)).await,
            other => other.map(drop),
        };
        self.complete(LifecycleState::Releasing, cycle.release()).await;
        ended
    }

    async fn stand_by<'t>(&'t self, cycle: &'t dyn Cycle) -> Result<CycleParts<'t>, Failure> {
        let parts = CycleParts::new(self.plan, cycle.prepared(), self.at_gap.get())?;
        if let Some(relay) = parts.relay()
            && cycle.stand_by(relay, &self.plan.probes).await? == Waited::Outdated
        {
            self.send_event(LifecycleEvent::Outdated);
        }
        Ok(parts)
    }

    /// Runs the parts, watches the database, and stops the parts in order once the state is no longer `Leading`.
    async fn lead(&self, cycle: &dyn Cycle, parts: &CycleParts<'_>) -> Result<(), Failure> {
        self.at_gap.set(self.at_gap.get().afterwards());
        let main = async {
            let ended = Box::pin(parts.run()).await;
            self.send_event(LifecycleEvent::PartEnded);
            ended
        };
        // Renew the lease and watch the database, in all states that need the lease.
        let database = async {
            let Some(relay) = parts.relay() else { return };
            tokio::select! {
                biased;
                () = self.until(|state| !state.keeps_lease()) => {}
                () = cycle.watch(relay, &parts.companions) => self.send_event(LifecycleEvent::Outdated),
            }
        };
        // A second signal aborts the parts.
        let abort = async {
            self.phases.stop.clone().aborting().await;
            parts.abort();
        };
        // While the parts stop, prepare the release of the lease, so that the next leader waits as briefly as possible.
        let prepare = self.until(|state| state != LifecycleState::Leading).then(|()| cycle.prepare_release());
        let stop = Box::pin(beside(self.stop_in_order(cycle, parts), prepare));
        beside(async { tokio::join!(main, database, stop).0 }, abort).await
    }

    /// Shuts the parts down in order. Each step is skipped unless the process passes through its state.
    async fn stop_in_order(&self, cycle: &dyn Cycle, parts: &CycleParts<'_>) {
        self.until(|state| state != LifecycleState::Leading).await;
        // If the command of `waljet serve` has ended without a signal, the worker may have crashed on an event, so tell
        // the dispatcher. Under `waljet dev`, the command is mostly a run of tests, whose end means nothing.
        let is_service = self.plan.command.as_ref().is_some_and(|command| command.beside == ProcessCommand::Serve);
        if is_service && self.phases.command_ended.has_begun() && !self.signals.has_begun() {
            parts.note_worker_exit();
        }
        parts.drain();
        let drain = async {
            // Only the built-in store needs a handover. With a shared server, the other processes work already, so stay
            // in `Draining` until the command has ended.
            if matches!(self.plan.nats, NatsMode::Temporary(_)) { parts.hand_over().await } else { pending().await }
        };
        self.complete(LifecycleState::Draining, drain).await;
        self.complete(LifecycleState::HandingOver, cycle.release()).await;
        self.until(|state| state != LifecycleState::FinishingJobs).await;
        self.complete(LifecycleState::Exiting, parts.stop()).await;
        self.complete(LifecycleState::Stopping, parts.stop()).await;
    }

    /// Runs a startup step, and retries it if the plan says so.
    async fn attempt<T>(&self, mut step: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let (probes, planned) = (&self.plan.probes, (self.plan.config, self.plan.at_failure));
        // Once the user's command runs, no fault ends the process.
        let should_retry = |fault: &Fault| {
            // Start the command even if an operator has to decide about a possible copy, or about existing rows. That
            // can take days, and the command may have work other than events.
            if [MAY_BE_COPY, EXISTING_ROWS].contains(&fault.code) {
                self.start_command();
            }
            fault.action == Action::Retry || self.has_started_command.get()
        };
        match self.plan.at_failure {
            AtFailure::Exit => Box::pin(probes.wait_for(planned, self.plan.role, step)).await,
            AtFailure::Recover => step().await,
            AtFailure::Wait => Box::pin(probes.repeat_as_relay(planned, step, should_retry)).await,
        }
    }

    /// Signals that the user's command may start.
    fn start_command(&self) {
        self.phases.tables_exist.drain();
        self.has_started_command.set(true);
    }

    /// Does the work of a state. Returns `None` if the process is in another one, or leaves it before the work is done.
    async fn during<T, E>(
        &self,
        state: LifecycleState,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>, E> {
        if self.state() != state {
            return Ok(None);
        }
        let result = tokio::select! {
            biased;
            () = self.until(|now| now != state) => return Ok(None),
            result = work => result,
        };
        if self.state() != state {
            return Ok(None);
        }
        self.send_event(if result.is_ok() { LifecycleEvent::Done } else { LifecycleEvent::Failed });
        result.map(Some)
    }

    /// Like `during`, for work that cannot fail.
    async fn complete(&self, state: LifecycleState, work: impl Future<Output = ()>) {
        let Ok(_) = self.during(state, work.map(Ok::<(), Infallible>)).await;
    }

    async fn until(&self, is_reached: impl Fn(LifecycleState) -> bool) {
        // This cannot fail, because `self` has the sender.
        let _ = self.lifecycle.subscribe().wait_for(|lifecycle| is_reached(lifecycle.state())).await;
    }

    fn send_event(&self, event: LifecycleEvent) {
        self.lifecycle.send_modify(|lifecycle| lifecycle.handle(event));
    }

    fn state(&self) -> LifecycleState {
        self.lifecycle.borrow().state()
    }
}

/// Runs `work` concurrently with `watcher`, and returns the result of `work`. Completion of `watcher` is ignored.
pub(crate) async fn beside<T>(work: impl Future<Output = T>, watcher: impl Future<Output = ()>) -> T {
    tokio::select! {
        biased;
        never = watcher.then(|()| pending()) => never,
        result = work => result,
    }
}

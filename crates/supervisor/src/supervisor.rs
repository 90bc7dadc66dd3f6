//! Runs a [`Plan`]: it does the work of each [`State`], and tells the [`Lifecycle`] what happens meanwhile.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::pending;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use waljet_config::Command;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Job, Shutdown, Trigger};
use waljet_ops::error::MAY_BE_COPY;
use waljet_pipeline::error::NOT_DRAINED;
use waljet_postgres::Steps;

use crate::machine::command::Phases;
use crate::nats::{Nats, Server};
use crate::parts::TurnParts;
use crate::plan::{AtGap, Plan, Turn, Waited};
use crate::role::AtFailure;
use crate::state::{Event, Lifecycle, State};

/// Runs until the parts and the user's command have ended. Returns the exit code of that command.
pub(crate) fn supervise(plan: Plan<'_>, signals: Shutdown) -> Job<'_, u8> {
    Box::pin(async move {
        let mut server = Server::new(&plan.nats);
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
    plan: &'a Plan<'a>,
    phases: Phases,
    signals: &'a Shutdown,
    life: watch::Sender<Lifecycle>,
    at_gap: Cell<AtGap>,
    has_started_command: Cell<bool>,
}

impl<'a> Supervisor<'a> {
    fn new(plan: &'a Plan<'a>, mut phases: Phases, signals: &'a Shutdown) -> Self {
        // Tests that are interrupted need all parts for their cleanup.
        if plan.command.as_ref().is_some_and(|command| command.beside == Command::Dev) {
            phases.stop = phases.command_ended.clone();
        }
        let (life, at_gap) = (watch::Sender::default(), Cell::new(plan.at_gap));
        Self { plan, phases, signals, life, at_gap, has_started_command: Cell::new(false) }
    }

    async fn run(&self, server: &mut Server<'_>) -> Result<(), Failure> {
        let requests = async {
            self.phases.stop.clone().draining().await;
            self.tell(Event::Stop);
            self.phases.command_ended.clone().draining().await;
            self.tell(Event::CommandEnded);
        };
        let ended = beside(beside(Box::pin(self.take_turns(server)), requests), self.plan.probes.keep_trying()).await;
        // The next start continues where the checkpoint is, so only an operator of `waljet run` may have to know.
        let is_harmless = |fault: &Fault| fault.code == NOT_DRAINED && self.plan.at_failure != AtFailure::Exit;
        ended.or_else(|failure| if failure.faults.iter().all(is_harmless) { Ok(()) } else { Err(failure) })
    }

    async fn take_turns(&self, server: &mut Server<'_>) -> Result<(), Failure> {
        while self.during(State::Starting, self.attempt(async || Ok(server.start().await?))).await?.is_some() {
            let store = async {
                server.until_broken(&self.plan.probes).await?;
                self.tell(Event::StoreBroke);
                pending::<Result<Infallible, Fault>>().await
            };
            let ended = tokio::select! {
                ended = Box::pin(self.take_turn()) => ended,
                Err(fault) = store => return Err(fault.into()),
            };
            if self.state() == State::Ended || self.plan.at_failure == AtFailure::Exit {
                return ended;
            }
            self.during(State::Recovering, self.plan.installation.recover(ended)).await?;
        }
        Ok(())
    }

    async fn take_turn(&self) -> Result<(), Failure> {
        let set_up = self.attempt(async || {
            let _steps = Steps::begin();
            self.plan.installation.set_up().await
        });
        let Some(turn) = self.during(State::SettingUp, set_up).await? else { return Ok(()) };
        self.start_command();
        let ended = match self.during(State::StandingBy, self.stand_by(&*turn)).await {
            Ok(Some(parts)) => Box::pin(self.lead(&*turn, &parts)).await,
            other => other.map(drop),
        };
        self.complete(State::Releasing, turn.release()).await;
        ended
    }

    async fn stand_by<'t>(&'t self, turn: &'t dyn Turn) -> Result<TurnParts<'t>, Failure> {
        let parts = TurnParts::new(self.plan, turn.prepared(), self.at_gap.get())?;
        if let Some(relay) = parts.relay()
            && turn.stand_by(relay, &self.plan.probes).await? == Waited::Outdated
        {
            self.tell(Event::Outdated);
        }
        Ok(parts)
    }

    async fn lead(&self, turn: &dyn Turn, parts: &TurnParts<'_>) -> Result<(), Failure> {
        self.at_gap.set(self.at_gap.get().afterwards());
        let main = async {
            let ended = Box::pin(parts.run()).await;
            self.tell(Event::PartEnded);
            ended
        };
        let database = async {
            let Some(relay) = parts.relay() else { return };
            tokio::select! {
                biased;
                () = self.until(|state| !state.keeps_lease()) => {}
                () = turn.watch(relay, &parts.companions) => self.tell(Event::Outdated),
            }
        };
        let abort = async {
            self.phases.stop.clone().aborting().await;
            parts.abort();
        };
        let prepare = self.until(|state| state != State::Leading).then(|()| turn.prepare_release());
        let stop = Box::pin(beside(self.stop_in_order(turn, parts), prepare));
        beside(async { tokio::join!(main, database, stop).0 }, abort).await
    }

    /// Each line does nothing unless the process comes through its state.
    async fn stop_in_order(&self, turn: &dyn Turn, parts: &TurnParts<'_>) {
        self.until(|state| state != State::Leading).await;
        // Under `waljet dev`, the command is mostly a run of tests, which may end at any time.
        let is_service = self.plan.command.as_ref().is_some_and(|command| command.beside == Command::Serve);
        if is_service && self.phases.command_ended.has_begun() && !self.signals.has_begun() {
            parts.note_worker_exit();
        }
        parts.drain();
        let drain = async {
            // With a shared server, the other processes work already.
            if matches!(self.plan.nats, Nats::Temporary(_)) { parts.hand_over().await } else { pending().await }
        };
        self.complete(State::Draining, drain).await;
        self.complete(State::HandingOver, turn.release()).await;
        self.until(|state| state != State::FinishingJobs).await;
        self.complete(State::Exiting, parts.stop()).await;
        self.complete(State::Stopping, parts.stop()).await;
    }

    /// Does a step before the parts start, and repeats it if the plan says so.
    async fn attempt<T>(&self, mut step: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let (probes, planned) = (&self.plan.probes, (self.plan.config, self.plan.at_failure));
        let waits_for = |fault: &Fault| {
            // The answer can take days, and the command may have other work than events.
            if fault.code == MAY_BE_COPY {
                self.start_command();
            }
            fault.action == Action::Retry || self.has_started_command.get()
        };
        match self.plan.at_failure {
            AtFailure::Exit => Box::pin(probes.wait_for(planned, self.plan.role, step)).await,
            AtFailure::Recover => step().await,
            AtFailure::Wait => Box::pin(probes.repeat_as_relay(planned, step, waits_for)).await,
        }
    }

    fn start_command(&self) {
        self.phases.tables_exist.drain();
        self.has_started_command.set(true);
    }

    /// Does the work of a state. Returns `None` if the process is in another one, or leaves it before the work is done.
    async fn during<T, E>(&self, state: State, work: impl Future<Output = Result<T, E>>) -> Result<Option<T>, E> {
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
        self.tell(if result.is_ok() { Event::Done } else { Event::Failed });
        result.map(Some)
    }

    /// The same for work that cannot fail.
    async fn complete(&self, state: State, work: impl Future<Output = ()>) {
        let Ok(_) = self.during(state, work.map(Ok::<(), Infallible>)).await;
    }

    async fn until(&self, is_reached: impl Fn(State) -> bool) {
        // This cannot fail, because `self` has the sender.
        let _ = self.life.subscribe().wait_for(|life| is_reached(life.state())).await;
    }

    fn tell(&self, event: Event) {
        self.life.send_modify(|life| life.handle(event));
    }

    fn state(&self) -> State {
        self.life.borrow().state()
    }
}

/// Runs `work`, and meanwhile `watcher`, whose end changes nothing.
pub(crate) async fn beside<T>(work: impl Future<Output = T>, watcher: impl Future<Output = ()>) -> T {
    tokio::select! {
        biased;
        never = watcher.then(|()| pending()) => never,
        result = work => result,
    }
}

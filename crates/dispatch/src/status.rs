//! What a dispatcher shows: one snapshot for readiness, the status and the metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_nats::Client;
use async_nats::connection::State;
use serde::Serialize;
use tokio::sync::watch;
use waljet_engine::database::{Failures, HandlerResults, Report};
use waljet_engine::rules::AttemptCounts;
use waljet_fault::{Fault, Hint};

use crate::dispatcher::rules::Stop;
use crate::error::STALLED;

/// After this time without a sign of life, the process should be restarted.
const DEAD_AFTER: Duration = Duration::from_secs(30);

/// The state of a dispatcher. Other programs rely on the keys of its JSON.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Status {
    /// Whether nothing keeps it from giving events to the workers that ask.
    pub ready: bool,
    /// What is wrong with the servers.
    pub problems: Vec<Problem>,
    /// The declared consumers of all databases.
    pub consumers: Vec<ConsumerStatus>,
    /// For each database, whether its declarations can be read.
    #[serde(skip)]
    pub databases: BTreeMap<String, bool>,
}

/// A fault that lasts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// Its error code.
    pub code: String,
    /// What is wrong, with the causes.
    pub message: String,
    /// What to do.
    pub hint: Option<Hint>,
}

/// The state of one consumer in this process.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerStatus {
    /// Its name.
    pub name: String,
    /// Its database.
    pub database: String,
    /// What this process does for it. Only the owner knows the figures.
    pub state: ConsumerState,
    /// Why it is stopped.
    pub problem: Option<Problem>,
    /// The workers that ask for events.
    pub workers: usize,
    /// Those of them that have no task.
    pub idle_workers: usize,
    /// The tasks that are not answered.
    pub tasks: usize,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The events that have had their effect since this process became the owner.
    pub succeeded: u64,
    /// The tasks that have failed since then.
    pub failed: u64,
    /// What has gone wrong since then, by the type of the event.
    pub failures: BTreeMap<String, Failures>,
    /// What each running handler has done since then, under each of its types and patterns.
    pub results: BTreeMap<String, HandlerResults>,
    /// How many attempts the events have needed that have had their effect since then.
    pub attempts: AttemptCounts,
    /// The limits of the handlers, and why events wait.
    pub report: Report,
}

/// What a process does for a consumer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsumerState {
    /// It has not looked for an owner yet, or is becoming the owner.
    #[default]
    Starting,
    /// It has no workers, so the process only waits for their first request.
    Idle,
    /// Another process is the owner.
    Standby,
    /// It gives the events to workers.
    Owner,
    /// It cannot continue now.
    Stopped,
}

/// Has the current [`Status`], and tells the dispatcher about the worker beside it. Clones share it, also between threads.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    observations: Arc<Mutex<Observations>>,
    /// Whatever owns a consumer, or may still take one, has a receiver.
    stop_reason: watch::Sender<Stop>,
}

#[derive(Debug, Default)]
struct Observations {
    alive_at: Option<Instant>,
    nats: Option<Result<Client, Problem>>,
    /// The consumers of each database, and why it cannot be read.
    databases: BTreeMap<String, (Vec<ConsumerStatus>, Option<Problem>)>,
}

impl Monitor {
    /// Returns the state.
    #[must_use]
    pub fn status(&self) -> Status {
        let observations = self.lock();
        let nats = match &observations.nats {
            Some(Ok(client)) if client.connection_state() == State::Connected => None,
            Some(Ok(_)) => {
                let fault = Fault::new(STALLED, "the connection to the NATS server is lost");
                Some(Problem::from(&fault.hint("stop this dispatcher if a standby reaches NATS")))
            }
            Some(Err(problem)) => Some(problem.clone()),
            None => None,
        };
        let databases = observations.databases.values();
        let problems: Vec<_> =
            nats.into_iter().chain(databases.clone().filter_map(|(_, problem)| problem.clone())).collect();
        let consumers: Vec<_> = databases.flat_map(|(consumers, _)| consumers.clone()).collect();
        let is_stopped = |consumer: &ConsumerStatus| consumer.state == ConsumerState::Stopped;
        let ready = !observations.databases.is_empty() && problems.is_empty() && !consumers.iter().any(is_stopped);
        let databases = observations.databases.iter().map(|(name, (_, problem))| (name.clone(), problem.is_none()));
        Status { ready, problems, consumers, databases: databases.collect() }
    }

    /// Returns whether the dispatcher's thread runs its tasks.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.lock().alive_at.is_none_or(|at| at.elapsed() < DEAD_AFTER)
    }

    /// Lets the dispatcher drain and release all consumers before its shutdown, and waits for that.
    ///
    /// It is for a dispatcher whose workers stop with it. Their long jobs keep running, and the dispatcher reports
    /// about them through the database until its shutdown.
    ///
    /// # Cancel safety
    ///
    /// The handover goes on if this is dropped.
    pub async fn hand_over(&self) {
        self.give_reason(Stop::WithWorkers);
        self.stop_reason.closed().await;
    }

    /// Says before the shutdown that the worker has exited by itself, so that its running events become suspects.
    pub fn note_worker_exit(&self) {
        self.give_reason(Stop::AfterWorkerExit);
    }

    /// Only the first reason counts.
    fn give_reason(&self, reason: Stop) {
        self.stop_reason.send_modify(|known| *known = if *known == Stop::Alone { reason } else { *known });
    }

    pub(crate) fn stop_reason(&self) -> watch::Receiver<Stop> {
        self.stop_reason.subscribe()
    }

    pub(crate) fn has_released_all(&self) -> bool {
        self.stop_reason.is_closed()
    }

    /// Never ends.
    pub(crate) async fn show_life(self) {
        loop {
            self.lock().alive_at = Some(Instant::now());
            tokio::time::sleep(DEAD_AFTER / 10).await;
        }
    }

    pub(crate) fn connected(&self, client: Client) {
        self.lock().nats = Some(Ok(client));
    }

    /// Shows why there is no connection to NATS yet.
    pub fn not_connected(&self, fault: &Fault) {
        let problem = Problem::from(fault);
        if !matches!(self.lock().nats.replace(Err(problem.clone())), Some(Err(known)) if known == problem) {
            tracing::warn!(
                code = problem.code,
                error = problem.message,
                hint = problem.hint.as_ref().map(Hint::printed).map(display),
                "waiting for NATS"
            );
        }
    }

    pub(crate) fn observe(&self, database: &str, consumers: Vec<ConsumerStatus>, problem: Option<Problem>) {
        self.lock().databases.insert(database.to_owned(), (consumers, problem));
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<&Fault> for Problem {
    fn from(fault: &Fault) -> Self {
        Self { code: fault.code.to_string(), message: fault.summary(), hint: fault.advice.clone() }
    }
}

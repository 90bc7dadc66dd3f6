//! The status of a dispatcher: one snapshot for the readiness check, the status output and the metrics.
//!
//! Several processes can serve a consumer. One of them, the *owner*, delivers its events, and the others are standbys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_nats::Client;
use async_nats::connection::State;
use serde::Serialize;
use tokio::sync::watch;
use waljet_engine::database::{Failures, HandlerResults, OwnerReport};
use waljet_engine::rules::AttemptCounts;
use waljet_fault::{Fault, Hint};

use crate::dispatcher::rules::Stop;
use crate::error::STALLED;

/// After this long without a heartbeat, the liveness check fails and the process should be restarted.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a dispatcher. Other programs rely on the keys of its JSON.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DispatcherStatus {
    /// Whether the dispatcher can deliver events to all workers that ask for them.
    pub ready: bool,
    /// What is wrong with the servers.
    pub problems: Vec<Problem>,
    /// The declared consumers of all databases.
    pub consumers: Vec<ConsumerStatus>,
    /// For each database, whether its declarations can be read.
    #[serde(skip)]
    pub databases: BTreeMap<String, bool>,
}

/// An error that persists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The error code.
    pub code: String,
    /// What is wrong, with the causes.
    pub message: String,
    /// What to do.
    pub hint: Option<Hint>,
}

/// The state of one consumer in this process.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerStatus {
    /// The consumer's name.
    pub name: String,
    /// The consumer's database.
    pub database: String,
    /// What this process does for the consumer. Only the owner knows the figures below.
    pub state: ConsumerState,
    /// Why the consumer is stopped.
    pub problem: Option<Problem>,
    /// The workers that ask for events.
    pub workers: usize,
    /// The number of workers without a task.
    pub idle_workers: usize,
    /// The number of tasks that wait for a response.
    pub tasks: usize,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The number of events that have taken effect since this process became the owner.
    pub succeeded: u64,
    /// The number of tasks that have failed since this process became the owner.
    pub failed: u64,
    /// The failures since this process became the owner, by event type.
    pub failures: BTreeMap<String, Failures>,
    /// The results of each running handler since this process became the owner, under each of its types and patterns.
    pub results: BTreeMap<String, HandlerResults>,
    /// How many attempts the successful events have needed, since this process became the owner.
    pub attempts: AttemptCounts,
    /// The limits of the handlers, and why events wait.
    pub report: OwnerReport,
}

/// What a process does for a consumer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsumerState {
    /// The process has not checked for an owner yet, or is becoming the owner.
    #[default]
    Starting,
    /// The consumer has no workers, so the process only waits for their first request.
    Idle,
    /// The consumer is new and would run old events, so it waits for its workers to choose a start.
    Paused,
    /// Another process is the owner.
    Standby,
    /// The process is the owner, and delivers the events to workers.
    Owner,
    /// The consumer cannot continue at the moment.
    Stopped,
}

/// Tracks the current [`DispatcherStatus`], and tells the dispatcher when its co-located worker stops. Clones share the
/// state, also across threads.
#[derive(Clone, Debug, Default)]
pub struct DispatchStatusTracker {
    observations: Arc<Mutex<Observations>>,
    /// Why the dispatcher stops. The channel also shows when the handover to other processes is complete: each task
    /// that serves a consumer holds a receiver until it has released that consumer, and each supervisor holds one until
    /// it starts no more such tasks. So the channel closes when nothing is left to release.
    stop_reason: watch::Sender<Stop>,
}

#[derive(Debug, Default)]
struct Observations {
    /// The time of the last liveness heartbeat.
    alive_at: Option<Instant>,
    /// The NATS client, or why connecting has failed. `None` before the first attempt.
    nats: Option<Result<Client, Problem>>,
    /// The last status of each database, by its name.
    databases: BTreeMap<String, ObservedDatabase>,
}

#[derive(Debug)]
struct ObservedDatabase {
    consumers: Vec<ConsumerStatus>,
    /// Why the database cannot be read.
    problem: Option<Problem>,
}

impl DispatchStatusTracker {
    /// Returns the state.
    #[must_use]
    pub fn status(&self) -> DispatcherStatus {
        let observations = self.lock();
        let nats = match &observations.nats {
            Some(Ok(client)) if client.connection_state() == State::Connected => None,
            Some(Ok(_)) => {
                let fault = Fault::new(STALLED, "the connection to the NATS server is lost");
                Some(Problem::from(&fault.hint(
                    "check that NATS is reachable; this dispatcher keeps its consumers, so \
                    a standby that can reach NATS takes over only if you stop this one",
                )))
            }
            Some(Err(problem)) => Some(problem.clone()),
            None => None,
        };
        let databases = observations.databases.values();
        let problems: Vec<_> =
            nats.into_iter().chain(databases.clone().filter_map(|database| database.problem.clone())).collect();
        let consumers: Vec<_> = databases.flat_map(|database| database.consumers.clone()).collect();
        let is_stopped = |consumer: &ConsumerStatus| consumer.state == ConsumerState::Stopped;
        let ready = !observations.databases.is_empty() && problems.is_empty() && !consumers.iter().any(is_stopped);
        let databases = observations.databases.iter().map(|(name, status)| (name.clone(), status.problem.is_none()));
        DispatcherStatus { ready, problems, consumers, databases: databases.collect() }
    }

    /// Returns whether the dispatcher's thread is still running its tasks. This is the liveness check.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.lock().alive_at.is_none_or(|at| at.elapsed() < LIVENESS_TIMEOUT)
    }

    /// Lets the dispatcher drain and release all consumers before its shutdown, and waits for that.
    ///
    /// Use this if the workers stop together with the dispatcher. Their long jobs keep running, and the dispatcher
    /// reports on them through the database until its shutdown.
    ///
    /// # Cancel safety
    ///
    /// The handover goes on if this is dropped.
    pub async fn hand_over(&self) {
        self.set_stop_reason(Stop::WithWorkers);
        self.stop_reason.closed().await;
    }

    /// Records before the shutdown that the worker exited unexpectedly, so that its running events count as possible
    /// poison events.
    pub fn note_worker_exit(&self) {
        self.set_stop_reason(Stop::AfterWorkerExit);
    }

    /// Sets the reason for stopping, unless one is already set. `Stop::Alone` is the initial value.
    fn set_stop_reason(&self, reason: Stop) {
        self.stop_reason.send_modify(|known| *known = if *known == Stop::Alone { reason } else { *known });
    }

    pub(crate) fn stop_reason(&self) -> watch::Receiver<Stop> {
        self.stop_reason.subscribe()
    }

    /// Returns whether this process has released all its consumers.
    pub(crate) fn has_released_all(&self) -> bool {
        self.stop_reason.is_closed()
    }

    /// Updates the liveness timestamp forever.
    pub(crate) async fn run_heartbeat(self) {
        loop {
            self.lock().alive_at = Some(Instant::now());
            tokio::time::sleep(LIVENESS_TIMEOUT / 10).await;
        }
    }

    pub(crate) fn connected(&self, client: Client) {
        self.lock().nats = Some(Ok(client));
    }

    /// Records why there is no connection to NATS yet, and logs it if it is new.
    pub fn not_connected(&self, fault: &Fault) {
        let problem = Problem::from(fault);
        // Store the problem, and log it unless the previous one was the same.
        if !matches!(self.lock().nats.replace(Err(problem.clone())), Some(Err(known)) if known == problem) {
            tracing::warn!(
                code = problem.code,
                error = problem.message,
                hint = problem.hint.as_ref().map(Hint::printed).map(display),
                "waiting for NATS"
            );
        }
    }

    /// Replaces the status of a database and its consumers.
    pub(crate) fn observe(&self, database: &str, consumers: Vec<ConsumerStatus>, problem: Option<Problem>) {
        self.lock().databases.insert(database.to_owned(), ObservedDatabase { consumers, problem });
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

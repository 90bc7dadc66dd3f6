//! What this process knows about one declared consumer.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use waljet_engine::database::{OwnerStatus, Skip};
use waljet_fault::{Fault, Hint};
use waljet_jetstream::error::SILENCE_HINT;

use crate::database::Listed;
use crate::dispatcher::{DeclaredConsumer, Role};
use crate::error::STALLED;
use crate::status::{ConsumerState, ConsumerStatus, Problem};
use crate::streams::{Service, Source, original_stream_hint};

/// An engine reports each second. After this time without a report, it is stuck.
const STALE: Duration = Duration::from_secs(10);
/// A consumer counts as one with workers for so long after the last sign of them. That outlasts a takeover.
const WORKERS_REMEMBERED: Duration = Duration::from_secs(30);
/// The time that another dispatcher has to become the owner of a consumer whose stream this one does not serve.
const TIME_FOR_OTHERS: Duration = Duration::from_secs(5);
/// How many earlier subjects are still served. Workers that keep running learn of the new one there.
const FORMER_SUBJECTS: usize = 3;

pub(crate) struct Consumer {
    pub(crate) declared: watch::Sender<DeclaredConsumer>,
    /// The subjects that it had before the last restarts of its database.
    pub(crate) former_subjects: Vec<String>,
    /// What an engine has to read. `None` if this dispatcher does not serve the consumer.
    pub(crate) source: Option<Source>,
    /// Why it is not served, or why its last engine has ended. That is shown until another one works.
    pub(crate) problem: Option<Problem>,
    pub(crate) engine: Option<Engine>,
    pub(crate) next_start: Instant,
    /// Waits for the request of a worker, while there is no engine.
    pub(crate) listener: Option<AbortHandle>,
    /// When a worker last declared it, in seconds since 1970.
    pub(crate) last_declared_at: f64,
    workers_seen: Option<Instant>,
    owner_seen: Instant,
    /// Whether the log says that it is in a copy, and reads a stream of the original.
    is_warned_of_original: bool,
}

pub(crate) struct Engine {
    pub(crate) task: AbortHandle,
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) role: watch::Receiver<Role>,
    /// When the role was last reported.
    pub(crate) reported: Instant,
}

impl Consumer {
    pub(crate) fn new(declared: DeclaredConsumer) -> Self {
        Self {
            declared: watch::Sender::new(declared),
            former_subjects: Vec::new(),
            source: None,
            problem: None,
            engine: None,
            next_start: Instant::now(),
            listener: None,
            last_declared_at: 0.0,
            workers_seen: None,
            owner_seen: Instant::now(),
            is_warned_of_original: false,
        }
    }

    pub(crate) fn name(&self) -> String {
        self.declared.borrow().name.clone()
    }

    /// Takes what the database says now. An engine that was started with other settings is ended.
    pub(crate) fn follow(&mut self, listed: Listed, service: Service) {
        let Listed { mut declared, has_owner, workers, last_declared_at, reads_original, read_stream, .. } = listed;
        declared.is_new = read_stream.is_none();
        self.last_declared_at = last_declared_at;
        if has_owner {
            self.owner_seen = Instant::now();
        }
        if has_owner && workers > 0 {
            self.heard_a_worker();
        }
        let is_neglected = self.has_workers() && self.owner_seen.elapsed() > TIME_FOR_OTHERS;
        let (source, fault) = match service {
            Service::Reads(source) => (Some(source), None),
            Service::Leaves(fault) => (None, is_neglected.then_some(fault)),
            Service::Refuses(fault) => (None, Some(fault)),
        };
        self.warn_of_original(source.as_ref().filter(|_| reads_original));
        let old = self.declared.borrow().clone();
        if old != declared {
            self.declared.send_replace(declared.clone());
        }
        if old.subject != declared.subject {
            self.former_subjects.insert(0, old.subject.clone());
            self.former_subjects.retain(|subject| *subject != declared.subject);
            self.former_subjects.truncate(FORMER_SUBJECTS);
        }
        // The running engine follows a skip. A new engine would repeat the calls that are running.
        let has_other_gaps = Skip::gaps_beside(&old.accepted_gaps).ne(Skip::gaps_beside(&declared.accepted_gaps))
            || old.replays != declared.replays;
        // Until an engine is the owner, it looks for its consumer by the name.
        let is_waiting = |engine: &Engine| matches!(*engine.role.borrow(), Role::Starting | Role::StandBy);
        let has_former_name = old.name != declared.name && self.engine.as_ref().is_some_and(is_waiting);
        if has_other_gaps || has_former_name || old.subject != declared.subject || self.source != source {
            self.abort();
            self.source = source;
            self.problem = None;
            self.next_start = Instant::now();
        }
        if self.source.is_none() {
            self.stop_with(fault.as_ref().map(Problem::from));
        }
    }

    /// Logs once that this dispatcher gives the events of production to the consumer of a copy.
    fn warn_of_original(&mut self, original: Option<&Source>) {
        let is_warned = std::mem::replace(&mut self.is_warned_of_original, original.is_some());
        if let Some(Source { stream, .. }) = original.filter(|_| !is_warned) {
            let consumer = self.name();
            let hint = original_stream_hint();
            tracing::warn!(
                consumer,
                stream,
                hint = %hint.printed(),
                "this database is a copy, and reads a stream of its original"
            );
        }
    }

    /// Sets the problem, and logs it if it is new.
    pub(crate) fn stop_with(&mut self, problem: Option<Problem>) {
        if let Some(Problem { code, message, hint }) = problem.as_ref().filter(|_| problem != self.problem) {
            let consumer = self.name();
            tracing::error!(
                consumer,
                code,
                error = message,
                hint = hint.as_ref().map(Hint::printed).map(display),
                "the consumer has stopped; the others continue"
            );
        }
        self.problem = problem;
    }

    /// Ends its tasks at once. An engine that is ended so leaves its open tasks to the next owner.
    pub(crate) fn abort(&mut self) {
        self.engine.iter().for_each(|engine| engine.task.abort());
        self.listener.take().iter().for_each(AbortHandle::abort);
    }

    pub(crate) fn heard_a_worker(&mut self) {
        self.workers_seen = Some(Instant::now());
    }

    /// Returns whether only a listener can find out in time if it has workers. An owner hears them itself, and a standby
    /// reads their number in the database.
    pub(crate) fn needs_listener(&self) -> bool {
        let is_served = self.engine.as_ref().is_some_and(|engine| !matches!(*engine.role.borrow(), Role::Starting));
        !is_served && self.workers_seen.is_none_or(|at| at.elapsed() > WORKERS_REMEMBERED / 2)
    }

    pub(crate) fn has_workers(&self) -> bool {
        self.workers_seen.is_some_and(|at| at.elapsed() < WORKERS_REMEMBERED)
    }

    /// Returns its state, unless it is another dispatcher's business.
    pub(crate) fn status(&mut self, database: &str) -> Option<ConsumerStatus> {
        if self.source.is_none() && self.problem.is_none() {
            return None;
        }
        let is_idle = self.engine.is_none() && !self.has_workers();
        let mut state = if is_idle { ConsumerState::Idle } else { ConsumerState::Starting };
        let mut status = OwnerStatus::default();
        let mut stall = None;
        if let Some(engine) = &mut self.engine {
            if engine.role.has_changed().unwrap_or_default() {
                engine.reported = Instant::now();
            }
            let is_stale = engine.reported.elapsed() > STALE;
            match engine.role.borrow_and_update().clone() {
                _ if is_stale => stall = Some("NATS or the database does not answer".to_owned()),
                Role::Starting => {}
                Role::StandBy => {
                    state = ConsumerState::Standby;
                    self.problem = None;
                }
                Role::Owner(owned) => {
                    state = ConsumerState::Owner;
                    status = owned;
                    self.problem = None;
                }
                Role::Blocked(obstacle) => stall = Some(obstacle),
            }
        }
        // A worker with a long `max_silence` does not count while it is silent, but its tasks do.
        if status.workers + status.tasks > 0 {
            self.heard_a_worker();
        }
        let stall = stall.map(|why| {
            Fault::new(STALLED, format!("consumer {:?} gets no events: {why}", self.name())).hint(SILENCE_HINT)
        });
        let problem = stall.as_ref().map(Problem::from).or_else(|| self.problem.clone());
        let OwnerStatus { workers, idle_workers, tasks, unserved_types, succeeded, failed, failures, results, .. } =
            status;
        Some(ConsumerStatus {
            name: self.name(),
            database: database.to_owned(),
            state: if problem.is_some() { ConsumerState::Stopped } else { state },
            problem,
            workers,
            idle_workers,
            tasks,
            unserved_types,
            succeeded,
            failed,
            failures,
            results,
            attempts: status.attempts,
            report: status.report,
        })
    }
}

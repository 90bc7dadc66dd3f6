//! The supervisor's state for one declared consumer: its declaration, its running engine, and its last problem.
//!
//! An *engine* is the task that serves the consumer, as its *owner* (the one process that dispatches its events) or as
//! a standby. Workers send their requests to the consumer's *work subject* in NATS.
//!
//! The supervisor polls the database for declarations and passes each to `follow`, which aborts an engine whose
//! settings are outdated. The supervisor then starts a new one. A consumer without workers needs no engine: a cheap
//! *listener* waits for the first request instead.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use waljet_engine::database::{OwnerStatus, Skip};
use waljet_fault::{Fault, Hint};
use waljet_jetstream::error::SILENCE_HINT;

use crate::database::ListedConsumer;
use crate::dispatcher::{DeclaredConsumer, Role};
use crate::error::STALLED;
use crate::status::{ConsumerState, ConsumerStatus, Problem};
use crate::streams::{StreamDecision, StreamSelection, original_stream_hint};

/// An engine reports each second. Without a report for this long, it is considered stuck.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A consumer counts as having workers for this long after the last sign of one. That outlasts a takeover.
const WORKER_PRESENCE_TTL: Duration = Duration::from_secs(30);
/// How long another dispatcher has to become the owner of a consumer whose stream this dispatcher does not serve.
const TAKEOVER_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How many earlier work subjects are still served. Workers that keep running learn of the new subject there.
const FORMER_SUBJECTS: usize = 3;

pub(crate) struct SupervisedConsumer {
    /// The current declaration, which the engine watches.
    pub(crate) declared: watch::Sender<DeclaredConsumer>,
    /// The work subjects that the consumer had before the last restarts of its database.
    pub(crate) former_subjects: Vec<String>,
    /// The stream and subjects to read. `None` if this dispatcher does not serve the consumer.
    pub(crate) source: Option<StreamSelection>,
    /// Why the consumer is not served, or why its last engine ended. Shown until another engine works.
    pub(crate) problem: Option<Problem>,
    pub(crate) engine: Option<Engine>,
    /// The earliest time at which another engine may start.
    pub(crate) next_start: Instant,
    /// The task that waits for a worker's request while there is no engine.
    pub(crate) listener: Option<AbortHandle>,
    /// When a worker last declared the consumer, in seconds since 1970.
    pub(crate) last_declared_at: f64,
    /// When a worker of the consumer was last seen, and when the consumer last had an owner in any process.
    workers_seen_at: Option<Instant>,
    owner_seen_at: Instant,
    /// Whether a warning was logged that the database is a copy, but the consumer reads a stream of the original.
    is_warned_of_original: bool,
}

/// A handle to the task that serves a consumer.
pub(crate) struct Engine {
    pub(crate) task: AbortHandle,
    /// Set to `true` to request a graceful stop.
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) role: watch::Receiver<Role>,
    /// When the role was last reported.
    pub(crate) reported: Instant,
}

impl SupervisedConsumer {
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
            workers_seen_at: None,
            owner_seen_at: Instant::now(),
            is_warned_of_original: false,
        }
    }

    pub(crate) fn name(&self) -> String {
        self.declared.borrow().name.clone()
    }

    /// Applies the consumer's current declaration. Aborts an engine that was started with other settings.
    pub(crate) fn follow(&mut self, listed: ListedConsumer, decision: StreamDecision) {
        let ListedConsumer { mut declared, has_owner, workers, last_declared_at, reads_original, read_stream, .. } =
            listed;
        declared.is_new = read_stream.is_none();
        self.last_declared_at = last_declared_at;
        if has_owner {
            self.owner_seen_at = Instant::now();
        }
        if has_owner && workers > 0 {
            self.note_worker_seen();
        }
        // A stream that this dispatcher leaves to others is an error only if workers wait and no owner appears.
        let lacks_owner = self.has_workers() && self.owner_seen_at.elapsed() > TAKEOVER_GRACE_PERIOD;
        let (source, fault) = match decision {
            StreamDecision::Reads(source) => (Some(source), None),
            StreamDecision::LeavesToOthers(fault) => (None, lacks_owner.then_some(fault)),
            StreamDecision::Rejects(fault) => (None, Some(fault)),
        };
        self.warn_of_original(source.as_ref().filter(|_| reads_original));
        let old = self.declared.borrow().clone();
        if old != declared {
            self.declared.send_replace(declared.clone());
        }
        // The work subject changes when the database restarts. Running workers still use the old one, so remember it.
        if old.subject != declared.subject {
            self.former_subjects.insert(0, old.subject.clone());
            self.former_subjects.retain(|subject| *subject != declared.subject);
            self.former_subjects.truncate(FORMER_SUBJECTS);
        }
        // The engine reads the accepted gaps (losses of events that an operator has accepted) only at its start, so a
        // change needs a restart. The same list also has the runs of `waljet consumers skip`, which `gaps_beside`
        // leaves out: the running engine applies those, and a restart would repeat its running calls.
        let have_gaps_or_replays_changed = Skip::gaps_beside(&old.accepted_gaps)
            .ne(Skip::gaps_beside(&declared.accepted_gaps))
            || old.replays != declared.replays;
        // An engine that is not the owner yet looks its consumer up by name, so it has to restart after a rename.
        let is_waiting = |engine: &Engine| matches!(*engine.role.borrow(), Role::Starting | Role::StandBy);
        let has_former_name = old.name != declared.name && self.engine.as_ref().is_some_and(is_waiting);
        if have_gaps_or_replays_changed || has_former_name || old.subject != declared.subject || self.source != source {
            self.abort();
            self.source = source;
            self.problem = None;
            self.next_start = Instant::now();
        }
        if self.source.is_none() {
            self.set_problem(fault.as_ref().map(Problem::from));
        }
    }

    /// Logs once that this dispatcher delivers production events to a consumer in a copy of the database.
    fn warn_of_original(&mut self, original: Option<&StreamSelection>) {
        let is_warned = std::mem::replace(&mut self.is_warned_of_original, original.is_some());
        if let Some(StreamSelection { stream, .. }) = original.filter(|_| !is_warned) {
            let consumer = self.name();
            let hint = original_stream_hint();
            tracing::warn!(
                consumer,
                stream,
                hint = %hint.printed(),
                "this database is a copy, but the consumer still reads a stream of the original database"
            );
        }
    }

    /// Sets the problem, and logs it if it is new.
    pub(crate) fn set_problem(&mut self, problem: Option<Problem>) {
        if let Some(Problem { code, message, hint }) = problem.as_ref().filter(|_| problem != self.problem) {
            let consumer = self.name();
            tracing::error!(
                consumer,
                code,
                error = message,
                hint = hint.as_ref().map(Hint::printed).map(display),
                "the consumer has stopped; other consumers are not affected"
            );
        }
        self.problem = problem;
    }

    /// Aborts the engine and the listener. An aborted engine leaves its open tasks to the next owner.
    pub(crate) fn abort(&mut self) {
        self.engine.iter().for_each(|engine| engine.task.abort());
        self.listener.take().iter().for_each(AbortHandle::abort);
    }

    pub(crate) fn note_worker_seen(&mut self) {
        self.workers_seen_at = Some(Instant::now());
    }

    /// Returns whether a listener is needed to notice workers in time. An owner receives their requests itself, and a
    /// standby reads their number from the database.
    pub(crate) fn needs_listener(&self) -> bool {
        let is_served =
            self.engine.as_ref().is_some_and(|engine| !matches!(*engine.role.borrow(), Role::Starting | Role::Paused));
        !is_served && self.workers_seen_at.is_none_or(|at| at.elapsed() > WORKER_PRESENCE_TTL / 2)
    }

    pub(crate) fn has_workers(&self) -> bool {
        self.workers_seen_at.is_some_and(|at| at.elapsed() < WORKER_PRESENCE_TTL)
    }

    /// Returns the consumer's status, or `None` if another dispatcher is responsible for it.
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
            let is_stale = engine.reported.elapsed() > REPORT_TIMEOUT;
            match engine.role.borrow_and_update().clone() {
                _ if is_stale => stall = Some("NATS or the database does not respond".to_owned()),
                Role::Starting => {}
                Role::Paused => {
                    state = ConsumerState::Paused;
                    self.problem = None;
                }
                Role::StandBy => {
                    state = ConsumerState::Standby;
                    self.problem = None;
                }
                Role::Owner(owned) => {
                    state = ConsumerState::Owner;
                    status = owned;
                    self.problem = None;
                }
                Role::Blocked(reason) => stall = Some(reason),
            }
        }
        // `workers` omits a worker that has missed heartbeats. With a long `max_silence` it still holds its tasks, so
        // tasks also count as a sign of a worker.
        if status.workers + status.tasks > 0 {
            self.note_worker_seen();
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

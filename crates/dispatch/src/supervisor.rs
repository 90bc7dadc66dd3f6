//! Supervises the consumers of one database. It polls the consumers that workers have declared there, runs an *engine*
//! (the task that delivers one consumer's events) for each that needs one, and restarts an engine when it ends.
//!
//! Each engine uses a database connection. So a consumer without workers gets an engine only if it is among the few
//! most recently declared. For each of the others, a *listener* task waits on NATS for the first request of a worker.
//!
//! The supervisor stops at the shutdown, or earlier at a *handover*, in which this process releases its consumers to
//! other dispatchers while its own workers finish their long jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, error_span, info, warn};
use waljet_engine::error::{BROKER, DATABASE, REMOVED, STREAM};
use waljet_engine::renewal::Owners;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_jetstream::error::SILENCE_HINT;
use waljet_job::Shutdown;
use waljet_postgres::ConnectOptions;
use waljet_schema::SCHEMA_OLDER;
use waljet_stream::Broker;

use crate::DispatcherOptions;
use crate::consumer::{Engine, SupervisedConsumer};
use crate::database::{self, Connector, Declarations, ListedConsumer};
use crate::dispatcher::rules::Stop;
use crate::dispatcher::{Dispatcher, Role};
use crate::error::RESTORING;
use crate::nats::NatsConnection;
use crate::status::{DispatchStatusTracker, Problem};
use crate::streams::StreamSelection;

/// How often the database is polled for new consumers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a restart after a consumer has stopped again with an error that needs an operator. Accepting the
/// consumer's gap ends the delay.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How many consumers without workers get an engine. The engine records where a new consumer starts, and detects gaps
/// (events that are missing from the stream).
const MAX_IDLE_ENGINES: usize = 4;

/// The engines of one database.
pub(crate) struct Supervisor<'a> {
    options: &'a DispatcherOptions,
    database: &'a ConnectOptions,
    /// The database's address and name, for logs and the status.
    name: String,
    nats: &'a NatsConnection,
    tracker: &'a DispatchStatusTracker,
    /// Why the database cannot be read.
    problem: Option<Problem>,
    /// The consumers by identity. A consumer that is removed and declared again has a new identity.
    consumers: BTreeMap<String, SupervisedConsumer>,
    engines: JoinSet<Result<(), Fault>>,
    /// Each listener returns the identity of its consumer when a worker sends a request.
    listeners: JoinSet<String>,
    /// The engines that own their consumers, whose leases are renewed together.
    owners: Owners,
    /// Tells the engines that a declaration may have changed.
    changes: watch::Sender<()>,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        options: &'a DispatcherOptions,
        database: &'a ConnectOptions,
        nats: &'a NatsConnection,
        tracker: &'a DispatchStatusTracker,
    ) -> Self {
        let name = database::name(database);
        let consumers = BTreeMap::new();
        let engines = JoinSet::new();
        let listeners = JoinSet::new();
        let owners = Owners::default();
        let changes = watch::Sender::new(());
        Self { options, database, name, nats, tracker, problem: None, consumers, engines, listeners, owners, changes }
    }

    /// Supervises until a handover or the shutdown, and then stops the engines and lets their open tasks drain.
    pub(crate) async fn run(mut self, mut shutdown: Shutdown) {
        let renewals = self.owners.clone().renew_leases(Connector(self.database.clone()));
        let mut stop_reason = self.tracker.stop_reason();
        tokio::select! {
            biased;
            // `Stop::Alone` is the initial value. Any other value starts a handover.
            _ = stop_reason.wait_for(|reason| *reason != Stop::Alone) => {}
            () = shutdown.draining() => {}
            () = Box::pin(self.supervise()) => {}
            () = Box::pin(renewals) => {}
        }
        for engine in self.consumers.values().filter_map(|consumer| consumer.engine.as_ref()) {
            engine.stop.send_replace(true);
        }
        // A handover waits until all receivers of this channel are dropped.
        drop(stop_reason);
        // After a handover, the engines keep reporting on long jobs. The drain timeout starts only with the shutdown.
        shutdown.draining().await;
        let drained = async { while self.engines.join_next().await.is_some() {} };
        tokio::select! {
            drained = timeout(self.options.drain_timeout, drained) => if drained.is_err() && !self.tracker.has_released_all() {
                let hint = "raise shutdown.drain_timeout to give tasks more time";
                warn!(database = self.name, hint, "tasks are still open; the next dispatcher will reassign them");
            },
            () = shutdown.aborting() => {}
        }
    }

    /// Polls the declarations and manages the engines. Never returns.
    async fn supervise(&mut self) {
        let mut declarations = Declarations::new(self.database, self.changes.clone());
        loop {
            let listed = declarations.read(&self.options.stream).await;
            self.note_problem(listed.as_ref().err());
            match listed {
                Ok(listed) => self.reconcile_all(listed),
                // Abort all engines: a standby would become the owner, and write to partly restored or outdated tables.
                Err(fault) if [RESTORING, SCHEMA_OLDER].contains(&fault.code) => {
                    self.consumers.values_mut().for_each(SupervisedConsumer::abort);
                }
                Err(_) => {}
            }
            let consumers = self.consumers.values_mut().filter_map(|consumer| consumer.status(&self.name)).collect();
            self.tracker.observe(&self.name, consumers, self.problem.clone());
            self.wait().await;
        }
    }

    /// Sets the database's problem, and logs a change.
    fn note_problem(&mut self, fault: Option<&Fault>) {
        let problem = fault.map(Problem::from);
        match &problem {
            Some(new) if problem != self.problem => {
                warn!(
                    code = new.code,
                    error = new.message,
                    hint = new.hint.as_ref().map(Hint::printed).map(display),
                    "waiting for the database"
                );
            }
            None if self.problem.is_some() => info!(database = self.name, "the database can be read again"),
            _ => {}
        }
        self.problem = problem;
    }

    /// Waits until the next poll is due, an engine has ended, or a worker has sent a request.
    async fn wait(&mut self) {
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            Some(ended) = self.engines.join_next_with_id() => match ended {
                Ok((task, result)) => self.ended(task, result),
                // The engine was aborted, or has panicked.
                Err(error) => self.ended(error.id(), Ok(())),
            },
            Some(first_heard) = self.listeners.join_next() => {
                // Also collect the other listeners that have finished, so that one poll serves them all.
                let others = std::iter::from_fn(|| self.listeners.try_join_next());
                for identity in others.chain([first_heard]).flatten() {
                    if let Some(consumer) = self.consumers.get_mut(&identity) {
                        consumer.listener = None;
                        consumer.note_worker_seen();
                    }
                }
            }
        }
    }

    /// Starts and stops engines. Call it only with freshly read consumers: an engine recreates a consumer that the
    /// database lacks.
    fn reconcile_all(&mut self, listed: Vec<ListedConsumer>) {
        let mut known = std::mem::take(&mut self.consumers);
        let mut current = BTreeMap::new();
        for listed in listed {
            let identity = listed.identity.clone();
            let decision = listed.decision(self.options);
            let mut consumer =
                known.remove(&identity).unwrap_or_else(|| SupervisedConsumer::new(listed.declared.clone()));
            consumer.follow(listed, decision);
            current.insert(identity, consumer);
        }
        for mut removed in known.into_values() {
            info!(consumer = removed.name(), database = self.name, "the consumer was removed");
            removed.abort();
        }
        let mut newest_first: Vec<_> = current.iter_mut().collect();
        newest_first.sort_by(|(_, one), (_, other)| other.last_declared_at.total_cmp(&one.last_declared_at));
        // Consumers without workers get an engine only if they are among the most recently declared.
        let mut idle_engines = 0;
        for (identity, consumer) in newest_first {
            // `source` is the stream that this dispatcher reads for the consumer, if it serves the consumer at all.
            idle_engines += usize::from(consumer.source.is_some() && !consumer.has_workers());
            let needs_engine = consumer.has_workers() || idle_engines <= MAX_IDLE_ENGINES;
            self.reconcile(identity, consumer, needs_engine);
        }
        self.consumers = current;
    }

    /// Starts or stops the engine and the listener of a consumer, as needed.
    fn reconcile(&mut self, identity: &str, consumer: &mut SupervisedConsumer, needs_engine: bool) {
        match (&consumer.engine, consumer.source.clone()) {
            (Some(engine), _) if !needs_engine => drop(engine.stop.send_replace(true)),
            (None, Some(source)) if needs_engine && consumer.next_start <= Instant::now() => {
                consumer.engine = Some(self.start(consumer, source));
            }
            // Clear the last engine's problem, since no engine will find out whether it is resolved.
            (None, Some(_)) if !needs_engine => consumer.problem = None,
            _ => {}
        }
        if !consumer.needs_listener() {
            consumer.listener.take().iter().for_each(AbortHandle::abort);
        } else if consumer.listener.is_none() {
            let client = self.nats.requests.client().clone();
            let identity = identity.to_owned();
            let subject = consumer.declared.borrow().subject.clone();
            consumer.listener = Some(self.listeners.spawn(async move {
                // If the subscription fails, the engine that is started then reports why.
                if let Ok(mut requests) = client.subscribe(subject).await {
                    requests.next().await;
                }
                identity
            }));
        }
    }

    /// Spawns the engine of a consumer.
    fn start(
        &mut self,
        consumer: &SupervisedConsumer,
        StreamSelection { stream, subjects }: StreamSelection,
    ) -> Engine {
        let (stop_sender, stop) = watch::channel(false);
        let (role, role_receiver) = watch::channel(Role::default());
        let NatsConnection { requests, max_payload } = self.nats.clone();
        let database = Connector(self.database.clone());
        // The span has the level `error`, so that it is enabled, and names the consumer, at any log level.
        let span = error_span!("dispatch", consumer = consumer.name(), database = self.name);
        let former_subjects = consumer.former_subjects.clone();
        let journal = self.options.journal.clone();
        let max_moved_events = self.options.max_moved_events;
        let queued_bytes = self.options.queued_bytes;
        let checks_start = self.options.checks_start;
        let consumer = consumer.declared.subscribe();
        let owners = self.owners.clone();
        let changes = self.changes.subscribe();
        let stop_reason = self.tracker.stop_reason();
        let engine = async move {
            let client = requests.client().clone();
            let broker = Box::pin(Broker::find(requests, Some(stream), subjects)).await?;
            let dispatcher = Dispatcher {
                consumer,
                changes,
                owners,
                former_subjects,
                client,
                max_payload,
                broker,
                journal,
                max_moved_events,
                queued_bytes,
                checks_start,
                stop,
                stop_reason,
                role,
            };
            dispatcher.run(database).await
        };
        Engine {
            task: self.engines.spawn(engine.instrument(span)),
            stop: stop_sender,
            role: role_receiver,
            reported: Instant::now(),
        }
    }

    /// Handles the end of an engine: logs it, and after an error records the problem and schedules the restart.
    fn ended(&mut self, task: tokio::task::Id, result: Result<(), Fault>) {
        let has_task = |consumer: &&mut SupervisedConsumer| {
            consumer.engine.as_ref().is_some_and(|engine| engine.task.id() == task)
        };
        let Some(consumer) = self.consumers.values_mut().find(has_task) else { return };
        let was_stopped = consumer.engine.take().is_some_and(|engine| *engine.stop.borrow());
        let name = &consumer.name();
        let Some(fault) = result.err().filter(|fault| fault.code != REMOVED) else {
            if was_stopped {
                return info!(consumer = name, "the consumer has no workers, so its connection is closed");
            }
            return info!(
                consumer = name,
                "not the owner any more: the connection was lost, or the consumer was taken over, rewound or removed"
            );
        };
        // Errors of NATS and of the stream may end without an operator, so they are retried sooner.
        let restart_delay = if [BROKER, STREAM].contains(&fault.code) { POLL_INTERVAL } else { RESTART_DELAY };
        let problem = Some(Problem::from(&with_hint(fault, self.database)));
        // Restart quickly after a new problem, and wait longer only if it repeats. A gap that was found while reading
        // gets its id, which the operator needs to accept it, only at the next start.
        consumer.next_start =
            Instant::now() + if consumer.problem == problem { restart_delay } else { POLL_INTERVAL / 2 };
        consumer.set_problem(problem);
    }
}

/// Adds a hint to an error from NATS or PostgreSQL. The engine knows neither the dispatcher's role nor its commands.
fn with_hint(fault: Fault, database: &ConnectOptions) -> Fault {
    if fault.code == BROKER && fault.advice.is_none() {
        return fault.hint(SILENCE_HINT);
    }
    if fault.code != DATABASE {
        return fault;
    }
    let role = shell_option("--dispatcher", database.user());
    fault.hint(hint!(
        "if a privilege is missing, run this as the owner of schema waljet: {}",
        command(format!("init --consumer {role}"))
    ))
}

//! Runs an engine for each consumer of one database, and starts it again when it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, error, info, info_span, warn};
use waljet_consumer::dispatcher::{Census, DeclaredConsumer, Dispatcher, Role};
use waljet_consumer::error::{BROKER, DATABASE, REMOVED, STREAM};
use waljet_fault::{Fault, shell_option};
use waljet_job::Shutdown;
use waljet_postgres::ConnectOptions;
use waljet_stream::{Broker, Requests};

use crate::Options;
use crate::database::{self, Connector, Declarations};
use crate::error::STALLED;
use crate::status::{ConsumerState, ConsumerStatus, Monitor, Problem};

/// The pause between two looks for new consumers.
const LOOK: Duration = Duration::from_secs(1);
/// The pause after a consumer has stopped again with a fault that needs a person. Accepting its gap ends the pause.
const RESTART: Duration = Duration::from_secs(10);
/// An engine reports each second. After this time without a report, it is stuck.
const STALE: Duration = Duration::from_secs(10);

/// The engines of one database.
pub(crate) struct Supervisor<'a> {
    options: &'a Options,
    database: &'a ConnectOptions,
    name: String,
    requests: &'a Requests,
    monitor: &'a Monitor,
    problem: Option<Problem>,
    /// By their subjects: a consumer that is removed and declared again is another one.
    consumers: BTreeMap<String, Consumer>,
    engines: JoinSet<Result<(), Fault>>,
}

struct Consumer {
    declared: watch::Sender<DeclaredConsumer>,
    engine: Option<Engine>,
    /// Why its last engine has ended. It is shown until another one works.
    problem: Option<Problem>,
    next_start: Instant,
}

struct Engine {
    task: AbortHandle,
    stop: watch::Sender<bool>,
    role: watch::Receiver<Role>,
    /// When the role was last reported.
    reported: Instant,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        options: &'a Options,
        database: &'a ConnectOptions,
        requests: &'a Requests,
        monitor: &'a Monitor,
    ) -> Self {
        let (name, consumers, engines) = (database::name(database), BTreeMap::new(), JoinSet::new());
        Self { options, database, name, requests, monitor, problem: None, consumers, engines }
    }

    pub(crate) async fn run(mut self, mut shutdown: Shutdown) {
        tokio::select! {
            () = Box::pin(self.supervise()) => {}
            () = shutdown.draining() => {}
        }
        for engine in self.consumers.values().filter_map(|consumer| consumer.engine.as_ref()) {
            engine.stop.send_replace(true);
        }
        let drained = async { while self.engines.join_next().await.is_some() {} };
        tokio::select! {
            drained = timeout(self.options.drain_timeout, drained) => if drained.is_err() {
                let hint = "shutdown.drain_timeout allows more time";
                warn!(database = self.name, hint, "tasks are still open; the next dispatcher gives them out again");
            },
            () = shutdown.aborting() => {}
        }
    }

    /// Never ends.
    async fn supervise(&mut self) {
        let mut declarations = Declarations::new(self.database);
        loop {
            let declared = declarations.read().await;
            let problem = declared.as_ref().err().map(Problem::from);
            match &problem {
                Some(new) if problem != self.problem => {
                    warn!(code = new.code, error = new.message, hint = new.hint, "waiting for the database");
                }
                None if self.problem.is_some() => info!(database = self.name, "the database can be read again"),
                _ => {}
            }
            self.problem = problem;
            if let Ok(declared) = declared {
                self.follow(declared);
            }
            let consumers = self.consumers.values_mut().map(|consumer| consumer.status(&self.name)).collect();
            self.monitor.observe(&self.name, consumers, self.problem.clone());
            tokio::select! {
                () = sleep(LOOK) => {}
                Some(ended) = self.engines.join_next_with_id() => match ended {
                    Ok((task, result)) => self.ended(task, result),
                    Err(error) => self.ended(error.id(), Ok(())),
                },
            }
        }
    }

    /// Starts engines. Only what has just been read may start: an engine adds a consumer that the database lacks.
    fn follow(&mut self, declared: Vec<DeclaredConsumer>) {
        let mut known = std::mem::take(&mut self.consumers);
        for declared in declared {
            let new = || {
                let declared = watch::Sender::new(declared.clone());
                Consumer { declared, engine: None, problem: None, next_start: Instant::now() }
            };
            let mut consumer = known.remove(&declared.subject).unwrap_or_else(new);
            let old = consumer.declared.send_replace(declared.clone());
            if (old.accepted_gaps, old.replays) != (declared.accepted_gaps, declared.replays) {
                consumer.engine.iter().for_each(|engine| engine.task.abort());
                (consumer.problem, consumer.next_start) = (None, Instant::now());
            }
            if consumer.engine.is_none() && consumer.next_start <= Instant::now() {
                consumer.engine = Some(self.start(consumer.declared.subscribe()));
            }
            self.consumers.insert(declared.subject, consumer);
        }
        for removed in known.into_values() {
            info!(consumer = removed.name(), database = self.name, "the consumer was removed");
            removed.engine.iter().for_each(|engine| engine.task.abort());
        }
    }

    fn start(&mut self, consumer: watch::Receiver<DeclaredConsumer>) -> Engine {
        let ((stopping, stop), (role, roles)) = (watch::channel(false), watch::channel(Role::default()));
        let (requests, database) = (self.requests.clone(), Connector(self.database.clone()));
        let (stream, subjects) = (self.options.stream.clone(), self.options.subjects.clone());
        let span = info_span!("dispatch", consumer = consumer.borrow().name, database = self.name);
        let max_moved_events = self.options.max_moved_events;
        let engine = async move {
            let client = requests.client().clone();
            let broker = Box::pin(Broker::find(requests, Some(stream), subjects)).await?;
            Dispatcher { consumer, client, broker, max_moved_events, stop, role }.run(database).await
        };
        Engine {
            task: self.engines.spawn(engine.instrument(span)),
            stop: stopping,
            role: roles,
            reported: Instant::now(),
        }
    }

    fn ended(&mut self, task: tokio::task::Id, result: Result<(), Fault>) {
        let has_task =
            |consumer: &&mut Consumer| consumer.engine.as_ref().is_some_and(|engine| engine.task.id() == task);
        let Some(consumer) = self.consumers.values_mut().find(has_task) else { return };
        consumer.engine = None;
        let name = &consumer.name();
        let Some(fault) = result.err().filter(|fault| fault.code != REMOVED) else {
            return info!(consumer = name, "not the owner any more: disconnected, taken over, rewound or removed");
        };
        let pause = if [BROKER, STREAM].contains(&fault.code) { LOOK } else { RESTART };
        let problem = Problem::from(&with_hint(fault, self.database));
        if consumer.problem.as_ref() == Some(&problem) {
            consumer.next_start = Instant::now() + pause;
        } else {
            let Problem { code, message, hint } = &problem;
            error!(consumer = name, code, error = message, hint, "the consumer has stopped; the others continue");
            // A gap that is found while reading gets its id at the next start.
            (consumer.problem, consumer.next_start) = (Some(problem), Instant::now() + LOOK / 2);
        }
    }
}

impl Consumer {
    fn name(&self) -> String {
        self.declared.borrow().name.clone()
    }

    fn status(&mut self, database: &str) -> ConsumerStatus {
        let (mut state, mut census, mut stall) = (ConsumerState::Starting, Census::default(), None);
        if let Some(engine) = &mut self.engine {
            if engine.role.has_changed().unwrap_or_default() {
                engine.reported = Instant::now();
            }
            let is_stale = engine.reported.elapsed() > STALE;
            match engine.role.borrow_and_update().clone() {
                _ if is_stale => stall = Some("NATS or the database does not answer".to_owned()),
                Role::Starting => {}
                Role::StandBy => (state, self.problem) = (ConsumerState::Standby, None),
                Role::Owner(owned) => (state, census, self.problem) = (ConsumerState::Owner, owned, None),
                Role::Blocked(obstacle) => stall = Some(obstacle),
            }
        }
        let stall = stall.map(|why| Fault::new(STALLED, format!("consumer {:?} gets no events: {why}", self.name())));
        let problem = stall.as_ref().map(Problem::from).or_else(|| self.problem.clone());
        let Census { workers, idle_workers, tasks, unserved_types, succeeded, failed, failures, report } = census;
        ConsumerStatus {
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
            report,
        }
    }
}

/// Adds the hint for a statement that the database has refused. The engine does not know the dispatcher's role.
fn with_hint(fault: Fault, database: &ConnectOptions) -> Fault {
    if fault.code != DATABASE {
        return fault;
    }
    let role = shell_option("--dispatcher", database.user());
    fault.hint(format!("if a privilege is missing, as the owner of schema waljet: waljet init --consumer {role}"))
}

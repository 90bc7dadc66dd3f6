//! Reads the consumers for the overview, the status and the metrics.
//!
//! A relay watches those of `consumers.databases` and of its own dispatcher all the time, and has metrics for them. The
//! services do not do this themselves, because a service that has stopped cannot report its lag. Without a dispatcher,
//! the relay's own database may have no consumers at all, so it is read only when somebody asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::Serialize;
use tracing::field::display;
use waljet_config::Config;
use waljet_fault::{Code, Fault, Hint, hint};
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::PRIVILEGE;

use super::Consumers;
use super::reading::{self, ConsumerState, WorkersState, database_name};
use crate::cache::{Cache, Reader, Schedule};
use crate::metrics::{Families, Metric};
use crate::problem::why_unread;
use crate::streams::Streams;

/// The longest pause between two readings of a watched database.
const INTERVAL: Duration = Duration::from_secs(5);

/// For so long after somebody has asked for the overview or the metrics, the waiting events are counted.
const INTEREST: Duration = Duration::from_secs(300);

const GAUGES: [Metric<ConsumerState>; 6] = [
    ("waljet_consumer_running", "1 if a process works for the consumer.", |of| Some(of.owner.is_some().into())),
    ("waljet_consumer_lag_seconds", "The age of the oldest event without an effect.", |of| of.lag_seconds),
    ("waljet_consumer_lag_messages", "Messages from the consumer's next one on.", |of| Some(of.lag_messages? as f64)),
    ("waljet_consumer_waiting_events", "Events that wait in the consumer's database.", |of| Some(of.waiting as f64)),
    ("waljet_consumer_dead_letters", "Events that are not tried any more.", |of| Some(of.dead_letters as f64)),
    ("waljet_consumer_gap", "1 if the stream may have lost events that the consumer has not read.", |of| {
        of.gap.map(|_| 1.0).or(of.lag_messages.map(|_| 0.0))
    }),
];

const CAUSES: [Metric<()>; 1] =
    [("waljet_consumer_wait_cause", "1 for each reason why events of the consumer wait.", |()| Some(1.0))];

const OF_HANDLER: [Metric<u64>; 1] = [(
    "waljet_consumer_handler_waiting_events",
    "Events that wait for a handler, in the stream and in the database.",
    |events| Some(*events as f64),
)];

const READABLE: [Metric<bool>; 1] =
    [("waljet_consumers_readable", "1 if the consumers of a database and their streams can be read.", |is| {
        Some((*is).into())
    })];

/// The consumers in the status of a process.
#[derive(Debug, Serialize)]
pub struct ConsumersStatus {
    consumers: Vec<ConsumerState>,
    consumer_faults: Vec<DatabaseFault>,
}

#[derive(Clone, Debug, Serialize)]
struct DatabaseFault {
    database: String,
    code: Code,
    message: Hint,
}

/// The consumers of all databases, for the overview.
#[derive(Default)]
pub(crate) struct AllConsumers {
    pub(crate) consumers: Vec<ConsumerState>,
    /// For each database that could not be read completely: its name, and why.
    pub(crate) unread: Vec<Hint>,
}

/// Has the last reading of each database that `waljet consumers` lists.
pub(crate) struct ConsumerMonitor {
    databases: Vec<Database>,
    interest: Interest,
}

/// When somebody has last wanted the numbers of waiting events. Counting reads the stream, so it is not done in vain.
#[derive(Clone, Default)]
struct Interest(Arc<Mutex<Option<Instant>>>);

impl Interest {
    fn lasts(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|at| at.elapsed() < INTEREST)
    }
}

struct Database {
    name: String,
    cache: Cache<Snapshot>,
    is_watched: bool,
    /// Whether it is that of `postgres.url`.
    is_own: bool,
}

/// One reading of a database: what could be read, and why the rest could not.
#[derive(Clone)]
struct Snapshot {
    consumers: Vec<ConsumerState>,
    fault: Option<DatabaseFault>,
}

impl ConsumerMonitor {
    /// Reads the `watched` databases all the time, and the others only for the overview.
    pub(crate) fn start(config: &Config, watched: &[ConnectOptions]) -> Self {
        let interest = Interest::default();
        let start = |database: ConnectOptions| {
            let interest = interest.clone();
            let (name, streams) = (database_name(&database), Streams::new(config));
            let is_watched = watched.iter().any(|watched| database_name(watched) == name);
            let schedule = if is_watched { Schedule::Every(INTERVAL) } else { Schedule::OnDemand };
            let is_logged = is_watched && config.consumer_databases.iter().any(|named| database_name(named) == name);
            let is_own = name == database_name(&config.relay.source.connect);
            let new_reader = move || {
                let reader = reading::Reader::new(&database, streams.clone());
                DatabaseReader { reader, interest: interest.clone(), is_watched, is_logged, last_code: None }
            };
            Database { name, cache: Cache::start(schedule, new_reader), is_watched, is_own }
        };
        let databases = Consumers::new(config, None).databases.into_iter().map(start).collect();
        Self { databases, interest }
    }

    /// Lets the next readings count the waiting events.
    pub(crate) fn want_counts(&self) {
        *self.interest.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns fresh readings of all databases.
    pub(crate) async fn read(&self) -> AllConsumers {
        let started: Vec<_> = self.databases.iter().map(|database| database.cache.read()).collect();
        let mut all = AllConsumers::default();
        for (database, reading) in self.databases.iter().zip(started) {
            let why_unread = match reading.await {
                Ok(Snapshot { consumers, fault }) => {
                    all.consumers.extend(consumers);
                    fault.map(|fault| fault.message)
                }
                Err(why) => Some(why),
            };
            all.unread.extend(why_unread.map(|why| hint!("{}: {}", database.name, why)));
        }
        all
    }

    /// Reads the relay's own database for the metrics, unless it is watched.
    pub(crate) async fn read_own(&self) {
        if let Some(own) = self.databases.iter().find(|database| database.is_own && !database.is_watched) {
            let _ = own.cache.read().await;
        }
    }

    /// Answers from memory. `None` until a watched database has been read.
    pub(crate) fn status(&self) -> Option<ConsumersStatus> {
        let watched = self.last_readings(|database, _| database.is_watched);
        (!watched.is_empty()).then(|| ConsumersStatus {
            consumer_faults: watched.values().filter_map(|snapshot| snapshot.fault.clone()).collect(),
            consumers: watched.into_values().flat_map(|snapshot| snapshot.consumers).collect(),
        })
    }

    pub(crate) fn write_metrics(&self, text: &mut String) {
        let watched =
            self.last_readings(|database, snapshot| database.is_watched || database.is_own && snapshot.shows_use());
        if watched.is_empty() {
            return;
        }
        let (mut gauges, mut causes, mut readable) =
            (Families::new(&GAUGES), Families::new(&CAUSES), Families::new(&READABLE));
        let mut handlers = Families::new(&OF_HANDLER);
        for (database, Snapshot { consumers, fault }) in &watched {
            readable.add(&[("database", database)], &fault.is_none());
            for consumer in consumers {
                let (name, database) = (("consumer", &*consumer.name), ("database", *database));
                gauges.add(&[name, database], consumer);
                for (handler, events) in consumer.of_workers.iter().flat_map(WorkersState::waiting_by_handler) {
                    handlers.add(&[name, database, ("handler", &handler)], &events);
                }
                // Several handlers can have the same cause.
                for cause in consumer.causes.iter().map(|cause| cause.cause).collect::<BTreeSet<_>>() {
                    causes.add(&[name, database, ("cause", cause)], &());
                }
            }
        }
        if watched.values().any(|snapshot| !snapshot.consumers.is_empty()) {
            gauges.write(text);
            causes.write(text);
            handlers.write(text);
        }
        readable.write(text);
    }

    /// Returns the last reading of each wanted database, by its name.
    fn last_readings(&self, is_wanted: impl Fn(&Database, &Snapshot) -> bool) -> BTreeMap<&str, Snapshot> {
        let readings = self.databases.iter().filter_map(|database| {
            let snapshot = database.cache.last()?.result.as_ref().ok()?.clone();
            is_wanted(database, &snapshot).then_some((&*database.name, snapshot))
        });
        readings.collect()
    }
}

impl Snapshot {
    /// Returns whether the database has consumers. A privilege is missed only for tables that have some.
    fn shows_use(&self) -> bool {
        !self.consumers.is_empty() || self.fault.as_ref().is_some_and(|fault| fault.code == PRIVILEGE)
    }
}

struct DatabaseReader {
    reader: reading::Reader,
    interest: Interest,
    is_watched: bool,
    /// The faults of `consumers.databases` are logged. Relay and dispatcher log those of their own databases.
    is_logged: bool,
    /// The code of the last reading's fault, so that a fault that lasts is logged once.
    last_code: Option<Code>,
}

impl Reader for DatabaseReader {
    type Value = Snapshot;

    /// Never fails: without NATS, the snapshot still has all that the database knows.
    async fn read(&mut self) -> Result<Snapshot, Fault> {
        let (consumers, fault) =
            if self.interest.lasts() { self.reader.read_and_count().await } else { self.reader.read().await };
        let database = database_name(&self.reader.database);
        if let Some(fault) = fault.as_ref().filter(|fault| self.is_logged && self.last_code != Some(fault.code)) {
            let (error, hint) = (fault.summary(), fault.printed_hint().map(display));
            tracing::warn!(database, code = %fault.code, error, hint, "consumers cannot be read; retrying");
        }
        self.last_code = fault.as_ref().map(|fault| fault.code);
        let fault = fault.map(|fault| DatabaseFault { database, code: fault.code, message: why_unread(&fault) });
        Ok(Snapshot { consumers, fault })
    }

    /// A watched database is never left alone, so that its metrics stay fresh.
    fn is_an_answer(&self, snapshot: &Snapshot) -> bool {
        self.is_watched || snapshot.fault.is_none()
    }
}

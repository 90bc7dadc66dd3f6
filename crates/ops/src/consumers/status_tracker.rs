//! Tracks the state of the consumers for the overview, the status and the metrics.
//!
//! A relay continuously polls ("watches") the consumers in `consumers.databases` and those of its own dispatcher, and
//! exports metrics for them. The services do not export these themselves, because a stopped service cannot report its
//! lag. Without a dispatcher, the relay's own database may have no consumers, so it is read only on demand.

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
use super::reader::{self, database_name};
use super::state::{ConsumerState, WorkersState};
use crate::cache::{Cache, RefreshSchedule, SampleReader};
use crate::metrics::{Families, Metric};
use crate::problem::explain_read_failure;
use crate::streams::Streams;

/// The maximum interval between two reads of a watched database.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Waiting events are counted for this long after the last request for the overview or the metrics.
const COUNTING_PERIOD: Duration = Duration::from_secs(300);

const GAUGES: [Metric<ConsumerState>; 6] = [
    ("waljet_consumer_running", "1 if a process is running the consumer.", |of| Some(of.owner.is_some().into())),
    ("waljet_consumer_lag_seconds", "The age of the oldest unprocessed event.", |of| of.lag_seconds),
    (
        "waljet_consumer_lag_messages",
        "Messages from the consumer's next unread message to the end of the stream.",
        |of| Some(of.lag_messages? as f64),
    ),
    ("waljet_consumer_waiting_events", "Events that wait in the consumer's database.", |of| Some(of.waiting as f64)),
    ("waljet_consumer_dead_letters", "Failed events that are no longer retried.", |of| Some(of.dead_letters as f64)),
    ("waljet_consumer_gap", "1 if the stream may have lost events that the consumer has not read.", |of| {
        // Without a gap, export 0 only if the stream could be read, which a known lag shows.
        of.gap.map(|_| 1.0).or(of.lag_messages.map(|_| 0.0))
    }),
];

const CAUSES: [Metric<()>; 1] =
    [("waljet_consumer_wait_cause", "1 for each reason why events of the consumer wait.", |()| Some(1.0))];

const HANDLER_GAUGES: [Metric<u64>; 1] = [(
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

/// Caches the latest state of the consumers in each database that `waljet consumers` lists.
pub(crate) struct ConsumerStatusTracker {
    databases: Vec<TrackedDatabase>,
    count_demand: CountDemand,
}

/// When the counts of waiting events were last requested. Counting reads the stream, so it happens only on demand.
#[derive(Clone, Default)]
struct CountDemand(Arc<Mutex<Option<Instant>>>);

impl CountDemand {
    fn is_active(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|at| at.elapsed() < COUNTING_PERIOD)
    }
}

struct TrackedDatabase {
    name: String,
    cache: Cache<ConsumerSample>,
    /// Whether the database is polled continuously, and not only on demand.
    is_watched: bool,
    /// Whether this is the database of `postgres.url`.
    is_own: bool,
}

/// One sample of a database: the consumers that could be read, and the error that prevented reading the rest.
#[derive(Clone)]
struct ConsumerSample {
    consumers: Vec<ConsumerState>,
    fault: Option<DatabaseFault>,
}

impl ConsumerStatusTracker {
    /// Polls the `watched` databases continuously, and reads the others only for the overview.
    pub(crate) fn start(config: &Config, watched: &[ConnectOptions]) -> Self {
        let count_demand = CountDemand::default();
        let start = |database: ConnectOptions| {
            let count_demand = count_demand.clone();
            let (name, streams) = (database_name(&database), Streams::new(config));
            let is_watched = watched.iter().any(|watched| database_name(watched) == name);
            let schedule =
                if is_watched { RefreshSchedule::Every(REFRESH_INTERVAL) } else { RefreshSchedule::OnDemand };
            let is_logged = is_watched && config.consumer_databases.iter().any(|named| database_name(named) == name);
            let is_own = name == database_name(&config.relay.source.connect);
            let new_reader = move || {
                let reader = reader::ConsumerReader::new(&database, streams.clone());
                DatabaseReader { reader, count_demand: count_demand.clone(), is_watched, is_logged, last_code: None }
            };
            TrackedDatabase { name, cache: Cache::start(schedule, new_reader), is_watched, is_own }
        };
        let databases = Consumers::new(config, None).databases.into_iter().map(start).collect();
        Self { databases, count_demand }
    }

    /// Makes the following reads count the waiting events.
    pub(crate) fn want_counts(&self) {
        *self.count_demand.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns the current consumers of all databases.
    pub(crate) async fn read(&self) -> AllConsumers {
        let started: Vec<_> = self.databases.iter().map(|database| database.cache.read()).collect();
        let mut all = AllConsumers::default();
        for (database, sample) in self.databases.iter().zip(started) {
            let failure = match sample.await {
                Ok(ConsumerSample { consumers, fault }) => {
                    all.consumers.extend(consumers);
                    fault.map(|fault| fault.message)
                }
                Err(why) => Some(why),
            };
            all.unread.extend(failure.map(|why| hint!("{}: {}", database.name, why)));
        }
        all
    }

    /// Reads the relay's own database for the metrics, unless it is watched.
    pub(crate) async fn read_own(&self) {
        if let Some(own) = self.databases.iter().find(|database| database.is_own && !database.is_watched) {
            let _ = own.cache.read().await;
        }
    }

    /// Returns the cached status without I/O. `None` until a watched database has been read.
    pub(crate) fn status(&self) -> Option<ConsumersStatus> {
        let watched = self.last_samples(|database, _| database.is_watched);
        (!watched.is_empty()).then(|| ConsumersStatus {
            consumer_faults: watched.values().filter_map(|sample| sample.fault.clone()).collect(),
            consumers: watched.into_values().flat_map(|sample| sample.consumers).collect(),
        })
    }

    pub(crate) fn write_metrics(&self, text: &mut String) {
        // The relay's own database is exported even if it is not watched, provided that it has consumers.
        let watched =
            self.last_samples(|database, sample| database.is_watched || (database.is_own && sample.has_consumers()));
        if watched.is_empty() {
            return;
        }
        let (mut gauges, mut causes, mut readable) =
            (Families::new(&GAUGES), Families::new(&CAUSES), Families::new(&READABLE));
        let mut handlers = Families::new(&HANDLER_GAUGES);
        for (database, ConsumerSample { consumers, fault }) in &watched {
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
        if watched.values().any(|sample| !sample.consumers.is_empty()) {
            gauges.write(text);
            causes.write(text);
            handlers.write(text);
        }
        readable.write(text);
    }

    /// Returns the latest sample of each wanted database, by database name.
    fn last_samples(
        &self,
        is_wanted: impl Fn(&TrackedDatabase, &ConsumerSample) -> bool,
    ) -> BTreeMap<&str, ConsumerSample> {
        let samples = self.databases.iter().filter_map(|database| {
            let sample = database.cache.last()?.result.as_ref().ok()?.clone();
            is_wanted(database, &sample).then_some((&*database.name, sample))
        });
        samples.collect()
    }
}

impl ConsumerSample {
    /// Returns whether the database has consumers. A privilege error occurs only if the tables contain consumers.
    fn has_consumers(&self) -> bool {
        !self.consumers.is_empty() || self.fault.as_ref().is_some_and(|fault| fault.code == PRIVILEGE)
    }
}

/// Reads the consumers of one database for its cache.
struct DatabaseReader {
    reader: reader::ConsumerReader,
    count_demand: CountDemand,
    is_watched: bool,
    /// Whether read errors are logged. They are only for a database in `consumers.databases`, because the relay and the
    /// dispatcher already log the errors of their own databases.
    is_logged: bool,
    /// The error code of the previous read, so that a persistent error is logged only once.
    last_code: Option<Code>,
}

impl SampleReader for DatabaseReader {
    type Value = ConsumerSample;

    /// Never fails: if NATS is unreachable, the sample still contains everything from the database.
    async fn read(&mut self) -> Result<ConsumerSample, Fault> {
        let (consumers, fault) =
            if self.count_demand.is_active() { self.reader.read_and_count().await } else { self.reader.read().await };
        let database = database_name(&self.reader.database);
        if let Some(fault) = fault.as_ref().filter(|fault| self.is_logged && self.last_code != Some(fault.code)) {
            let (error, hint) = (fault.summary(), fault.printed_hint().map(display));
            tracing::warn!(database, code = %fault.code, error, hint, "consumers cannot be read; retrying");
        }
        self.last_code = fault.as_ref().map(|fault| fault.code);
        let fault =
            fault.map(|fault| DatabaseFault { database, code: fault.code, message: explain_read_failure(&fault) });
        Ok(ConsumerSample { consumers, fault })
    }

    /// Counts each sample of a watched database as a response, so that the cache never backs off, and the metrics stay
    /// fresh.
    fn is_response(&self, sample: &ConsumerSample) -> bool {
        self.is_watched || sample.fault.is_none()
    }
}

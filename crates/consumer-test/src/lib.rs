//! `waljet test-consumer`: a fault injection test. It kills and suspends a consumer while it works, makes its database
//! fail, and then compares its *effects*, the rows that it wrote, with the published events.
//!
//! ```text
//! events ─▶ stream of the test ─▶ proxy ─▶ consumer ─▶ proxy ─▶ database
//!                                   │          ▲         ▲         │
//!                                   ▼          │         │         ▼
//!                       injector, schedule ── kill, stop, cut   differences ─▶ findings
//! ```
//!
//! The test starts one process, and infers from its NATS requests what kind it is: a consumer that acknowledges
//! messages, one that stores its own position, or a worker. Workers are tested in several replicas, behind a
//! dispatcher.
//!
//! The operations and the admin endpoint must not depend on this crate, because it starts arbitrary processes.

mod database;
mod effects;
pub mod error;
mod events;
mod findings;
mod injector;
mod listener;
mod processes;
mod proxy;
mod report;
mod run;
mod schedule;
mod workers;

use std::ffi::OsString;
use std::time::Duration;

use waljet_fault::Fault;
use waljet_jetstream::test_stream::TestStream;
use waljet_job::error::ABORTED;
use waljet_job::{Failure, Job, Reporter, Shutdown, halt};
use waljet_postgres::{ConnectOptions, SqlSession};
use waljet_relay::RelayOptions;

use self::database::{DatabaseProxy, Variables};
use self::error::CONSUMER_TEST;
use self::events::Events;
use self::run::RunOutcome;

pub use self::effects::Differences;
pub use self::events::Kind;
pub use self::findings::Finding;
pub use self::report::Report;

/// How long the effects have to stay the same at the end.
const SETTLE_PERIOD: Duration = Duration::from_secs(1);
/// How long the consumer may make no progress, in addition to the time that JetStream waits before a redelivery.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// What to test, and with how many events and faults.
#[derive(Clone, Debug)]
pub struct Request {
    /// The command of the consumer.
    pub command: Vec<OsString>,
    /// The command `waljet dispatch`, with the configuration of this process. It is needed for workers.
    pub dispatcher: Vec<OsString>,
    /// The database of the consumer.
    pub database: ConnectOptions,
    /// A query that returns the id of the event of each effect, in order.
    pub effects: String,
    /// The type and payload of the events.
    pub kind: Kind,
    /// How many events there are.
    pub events: u32,
    /// How many aggregates the events belong to.
    pub keys: u32,
    /// How often each kind of kill happens, and about how often the database fails.
    pub kills: u32,
    /// How many processes of a worker run.
    pub replicas: u32,
    /// The random seed, or `None` for a new one. The same seed gives the same faults.
    pub seed: Option<u64>,
}

/// Runs the consumer until it has processed all events, or stops working. Removes the stream of the test in any case.
///
/// # Errors
///
/// The consumer cannot be tested: it does not start or does not read the stream, or a server does not respond.
pub fn test_consumer<'a>(
    relay: &'a RelayOptions,
    request: &'a Request,
    reporter: &'a dyn Reporter,
    mut shutdown: Shutdown,
) -> Job<'a, Report> {
    Box::pin(async move {
        let Request { keys, events, .. } = *request;
        if keys > events {
            let what = format!("--keys {keys}: expected at most as many as --events, which is {events}");
            return Err(Failure::usage([halt(CONSUMER_TEST, what)]));
        }
        let seed = request.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
        let events =
            Events::new(&relay.message_options(), &request.kind, events, keys, &mut fastrand::Rng::with_seed(seed))?;
        let session = SqlSession::read_only(&request.database).await?;
        // An invalid query must be reported before anything starts.
        session.first_column("run the query of --effects", &request.effects).await?;
        let database = DatabaseProxy::start(&request.database).await?;
        let stream =
            TestStream::create(&relay.nats, &relay.stream.stream, relay.stream.subject_space.filters()).await?;
        let test = Test { request, seed, events, session, database, stream, reporter };
        let report = test.run(&mut shutdown).await;
        let name = test.stream.name().to_owned();
        if let Err(fault) = test.stream.remove().await {
            reporter
                .remark(&format!("warning: stream {name:?} of this test could not be removed: {}", fault.summary()));
        }
        Ok(report?)
    })
}

/// The resources of a running test.
struct Test<'a> {
    request: &'a Request,
    seed: u64,
    events: Events,
    /// Reads the consumer's database directly.
    session: SqlSession,
    database: DatabaseProxy,
    stream: TestStream,
    reporter: &'a dyn Reporter,
}

impl Test<'_> {
    /// Tests the program as a consumer that reads the stream, or as a worker if it turns out to be one.
    async fn run(&self, shutdown: &mut Shutdown) -> Result<Report, Fault> {
        let report = match until_signal(run::test(self), shutdown).await? {
            RunOutcome::Report(report) => report,
            RunOutcome::Worker { subject } => workers::test(self, &subject, shutdown).await?,
        };
        if report.faults.database_failures == 0 && self.request.kills > 0 {
            self.reporter.remark(
                "warning: no failure of the database was tested; for that, the consumer has to connect to PGHOST and \
                 PGPORT, or to DATABASE_URL, and sslmode must not require TLS",
            );
        }
        Ok(report)
    }

    /// Returns the variables of a process that reaches NATS through the proxy at this port.
    fn environment(&self, port: u16) -> Variables {
        let nats = [("NATS_URL", self.stream.url_at(port)), ("NATS_STREAM", self.stream.name().to_owned())];
        self.database.environment.clone().into_iter().chain(nats).collect()
    }
}

/// Runs `work`, unless a shutdown signal arrives first.
async fn until_signal<T>(work: impl Future<Output = Result<T, Fault>>, shutdown: &mut Shutdown) -> Result<T, Fault> {
    tokio::select! {
        outcome = work => outcome,
        () = shutdown.draining() => Err(halt(ABORTED, "a signal ended the test")),
    }
}

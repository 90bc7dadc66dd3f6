//! The dispatcher of a test. It runs as a separate `waljet dispatch` process, as in production.

use waljet_fault::{Fault, shell_word};
use waljet_job::halt;
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, SqlSession};

use crate::Test;
use crate::database::with_url;
use crate::error::CONSUMER_TEST;
use crate::processes::Processes;

/// A running dispatcher. It is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Dispatcher {
    process: Processes,
    database: ConnectOptions,
    /// An SQL condition that selects the consumers which this dispatcher has created for the test's stream.
    new_consumers: String,
}

impl Dispatcher {
    /// Starts a dispatcher for the test's stream. `subject` is the subject of the worker's requests.
    pub(super) async fn start(test: &Test<'_>, subject: &str) -> Result<Self, Fault> {
        refuse_used_consumer(&test.session, subject).await?;
        // The test's events are older than the declaration, but no other consumer has had them.
        let allow_old_events = format!(
            "UPDATE waljet.consumer_declaration SET start_check = NULL WHERE waljet.work_subject(identity) = {}",
            quote_literal(subject)
        );
        let writer = SqlSession::connect(&test.request.database).await?;
        writer.first_column("let the consumer start", &allow_old_events).await?;
        let existing_ids = test.session.first_column("read the consumers", "SELECT id FROM waljet.consumer").await?;
        let stream = quote_literal(test.stream.name());
        let new_consumers = format!("stream = {stream} AND id <> ALL ('{{{}}}')", existing_ids.join(","));

        let database = test.request.database.clone();
        let mut environment = with_url(database.environment()?.into_iter().collect());
        environment.extend([
            ("WALJET_DISPATCH__DATABASES", environment["DATABASE_URL"].clone()),
            ("WALJET_DISPATCH__LISTEN", "off".to_owned()),
            ("WALJET_NATS__STREAM", test.stream.name().to_owned()),
            // The dispatcher would otherwise warn about each injected fault.
            ("WALJET_LOG__LEVEL", "error".to_owned()),
        ]);
        let mut process = Processes::default();
        process.start(&test.request.dispatcher, &environment)?;
        Ok(Self { process, database, new_consumers })
    }

    /// Waits until the dispatcher exits, which it should never do.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn ended(&mut self) -> Fault {
        let (_, how) = self.process.ended().await;
        halt(CONSUMER_TEST, format!("the dispatcher of the test has exited: {how}"))
            .hint("check the dispatcher's output above")
    }

    /// Kills the dispatcher, and removes the consumers that it created. Their positions would be invalid in any other
    /// stream.
    pub(super) async fn remove_consumers(self) -> Result<(), Fault> {
        drop(self.process);
        let sql = format!(
            "WITH removed AS (DELETE FROM waljet.consumer WHERE {} RETURNING id)
             DELETE FROM waljet.consumer_done WHERE consumer IN (TABLE removed)",
            self.new_consumers
        );
        SqlSession::connect(&self.database).await?.first_column("remove the consumer", &sql).await.map(drop)
    }
}

/// Fails if the worker has declared its consumer in another database, or if the consumer already has a position. The
/// test's stream is new, so that position would belong to another stream.
async fn refuse_used_consumer(session: &SqlSession, subject: &str) -> Result<(), Fault> {
    let subject = quote_literal(subject);
    let declared = format!("FROM waljet.consumer_declaration d WHERE waljet.work_subject(identity) = {subject}");
    let context = "read the consumer of the worker";
    let Some(name) = session.first_column(context, &format!("SELECT name {declared}")).await?.pop() else {
        let what = "the worker has declared its consumer in another database than the one that this test uses";
        return Err(halt(CONSUMER_TEST, what)
            .hint("make the worker connect to DATABASE_URL, or specify the worker's database with --database"));
    };
    let has_position_query =
        format!("SELECT name {declared} AND EXISTS (SELECT FROM waljet.consumer c WHERE c.name = d.name)");
    if session.first_column(context, &has_position_query).await?.is_empty() {
        return Ok(());
    }
    let what = format!("consumer {name:?} already has a position in another stream, but the test needs a new consumer");
    let remove = format!("waljet consumers remove {} --yes", shell_word(&name));
    Err(halt(CONSUMER_TEST, what).hint(format!("specify an unused database with --database, or run: {remove}")))
}

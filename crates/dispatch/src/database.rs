//! A database in which workers declare their consumers.

use futures_util::future::BoxFuture;
use waljet_consumer::Pool;
use waljet_consumer::dispatcher::{Connection, DeclaredConsumer, SqlError, Types};
use waljet_fault::{Fault, INSUFFICIENT_PRIVILEGE};
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, ServerError, SqlSession};

use crate::error::{POOLER, TABLES};
use crate::memory::Memory;

/// The SQLSTATE of a table that does not exist.
const UNDEFINED_TABLE: &str = "42P01";

/// One row of JSON: the incarnation of the database, and its consumers. Times are microseconds since 2000.
///
/// The incarnation changes with each restart, failover and restore. `to_jsonb` reads the columns that version 3 of the
/// tables lacks.
const DECLARED: &str = "
    SELECT json_build_array(
        concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()),
            (SELECT oid FROM pg_database WHERE datname = current_database()),
            pg_relation_filenode(to_regclass('waljet.consumer_type'))),
        ARRAY(
            SELECT json_build_object(
                'name', name, 'subject', waljet.work_subject(identity),
                'accepted_gaps', accepted_gaps, 'replays', replays,
                'stream_marks', coalesce(nullif(to_jsonb(d) -> 'stream_marks', 'null'), '[]'),
                'declared_at', (extract(epoch FROM
                    coalesce((to_jsonb(d) ->> 'first_declared_at')::timestamptz, declared_at) - '2000-01-01 00:00+00'
                ) * 1e6)::bigint,
                'types', coalesce((
                    SELECT json_object_agg(pattern, (extract(epoch FROM since - '2000-01-01 00:00+00') * 1e6)::bigint)
                    FROM waljet.consumer_type t WHERE t.name = d.name), '{}'))
            FROM waljet.consumer_declaration d))";

/// Opens the connection that the owner of a consumer keeps.
#[derive(Debug)]
pub(crate) struct Connector(pub(crate) ConnectOptions);

impl Pool for Connector {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        Box::pin(async {
            let session = SqlSession::connect(&self.0).await.map_err(SqlError::unreachable)?;
            Ok(Box::new(session.into_client().await.map_err(SqlError::unreachable)?) as _)
        })
    }
}

/// Reads the declared consumers, again and again, and puts back the types that the database has lost.
#[derive(Debug)]
pub(crate) struct Declarations<'a> {
    options: &'a ConnectOptions,
    /// `None` after a fault: the database may be another one then, whose version has to be checked.
    session: Option<SqlSession>,
    memory: Memory,
}

impl<'a> Declarations<'a> {
    pub(crate) fn new(options: &'a ConnectOptions) -> Self {
        Self { options, session: None, memory: Memory::default() }
    }

    pub(crate) async fn read(&mut self) -> Result<Vec<DeclaredConsumer>, Fault> {
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let session = SqlSession::connect(self.options).await.map_err(|fault| self.explain(fault))?;
                session.check_consumer_tables().await?;
                session
            }
        };
        let (mut incarnation, mut declared) = self.query(&session).await?;
        while let Some((consumer, lost)) = self.memory.compare(&incarnation, &declared) {
            self.put_back(&session, &consumer, &lost).await?;
            (incarnation, declared) = self.query(&session).await?;
        }
        self.session = Some(session);
        Ok(declared)
    }

    async fn query(&self, session: &SqlSession) -> Result<(String, Vec<DeclaredConsumer>), Fault> {
        let rows = session.first_column("read the declared consumers", DECLARED).await;
        serde_json::from_str(&rows.map_err(|fault| self.explain(fault))?.concat()).map_err(|cause| {
            Fault::new(TABLES, "waljet.consumer_declaration has a row that cannot be read").cause(cause)
        })
    }

    async fn put_back(&self, session: &SqlSession, consumer: &str, Types(lost): &Types) -> Result<(), Fault> {
        let statement = format!(
            "INSERT INTO waljet.consumer_type (name, pattern, since)
            SELECT {}, key, timestamptz '2000-01-01 00:00+00' + (value || ' microseconds')::interval
            FROM json_each_text({})
            ON CONFLICT (name, pattern) DO UPDATE SET since = excluded.since RETURNING pattern",
            quote_literal(consumer),
            quote_literal(&serde_json::json!(lost).to_string())
        );
        let done = session.value_as_owner("declare the types again that were lost", "consumer_type", &statement).await;
        done.map_err(|fault| self.explain(fault))?;
        let (database, types) = (name(self.options), lost.keys().collect::<Vec<_>>());
        let hint = "if one was dropped on purpose: waljet consumers drop-type NAME TYPE";
        tracing::warn!(consumer, database, ?types, hint, "the database had lost declared types; they count as before");
        Ok(())
    }

    fn explain(&self, fault: Fault) -> Fault {
        if fault.code == waljet_postgres::error::POOLER {
            let what = format!("database {} is behind a pooler, expected a direct connection", name(self.options));
            Fault::new(POOLER, what).hint("set dispatch.databases to the URL of the server itself")
        } else if ServerError::is_behind(&fault, UNDEFINED_TABLE) {
            let what = format!("database {} has no functions for workers", name(self.options));
            Fault::new(TABLES, what).hint("create them with: waljet init --consumer --database URL")
        } else if ServerError::is_behind(&fault, INSUFFICIENT_PRIVILEGE) {
            let role = waljet_fault::shell_option("--dispatcher", self.options.user());
            fault.hint(format!("as the owner of schema waljet: waljet init --consumer {role}"))
        } else {
            fault
        }
    }
}

/// Names a database without its login.
pub(crate) fn name(options: &ConnectOptions) -> String {
    format!("{}/{}", options.addresses(), options.dbname())
}

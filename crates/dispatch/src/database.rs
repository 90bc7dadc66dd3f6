//! A database in which workers declare their consumers.

use futures_util::future::BoxFuture;
use waljet_consumer::Pool;
use waljet_consumer::dispatcher::{Connection, DeclaredConsumer, SqlError};
use waljet_fault::Fault;
use waljet_postgres::{ConnectOptions, ServerError, SqlSession};

use crate::error::{POOLER, TABLES};

/// The SQLSTATEs of a table that does not exist, and of a missing privilege.
const UNDEFINED_TABLE: &str = "42P01";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// A row of JSON for each consumer. Times are microseconds since 2000.
const DECLARED: &str = "
    SELECT json_build_array(name, waljet.work_subject(identity), accepted_gaps, replays, (
        SELECT (extract(epoch FROM min(since) - '2000-01-01 00:00+00') * 1e6)::bigint
        FROM waljet.consumer_type t WHERE t.name = d.name HAVING every(since IS NOT NULL)))
    FROM waljet.consumer_declaration d";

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

/// Reads the declared consumers, again and again.
#[derive(Debug)]
pub(crate) struct Declarations<'a> {
    options: &'a ConnectOptions,
    /// `None` after a fault: the database may be another one then, whose version has to be checked.
    session: Option<SqlSession>,
}

impl<'a> Declarations<'a> {
    pub(crate) fn new(options: &'a ConnectOptions) -> Self {
        Self { options, session: None }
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
        let rows = session.first_column("read the declared consumers", DECLARED).await;
        let rows = rows.map_err(|fault| self.explain(fault))?;
        self.session = Some(session);
        let read = |row: &String| {
            let (name, subject, accepted_gaps, replays, since) = serde_json::from_str(row)?;
            Ok(DeclaredConsumer { name, subject, since, accepted_gaps, replays })
        };
        let declared: Result<_, serde_json::Error> = rows.iter().map(read).collect();
        declared.map_err(|cause| {
            Fault::new(TABLES, "waljet.consumer_declaration has a row that cannot be read").cause(cause)
        })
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

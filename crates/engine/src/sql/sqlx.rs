//! The pool, the connections and the transactions of sqlx.

use futures_util::future::BoxFuture;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor, PgConnection, PgPool, Postgres, Row as _, Transaction};

use super::{Connection, Pool, Row, SqlError};

impl Pool for PgPool {
    fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
        // It comes from the pool, so that the pool's `after_connect` has run.
        Box::pin(async { Ok(Box::new(self.acquire().await.map_err(SqlError::of)?.detach()) as _) })
    }

    fn own_name(&self) -> Option<String> {
        self.connect_options().get_application_name().map(str::to_owned)
    }

    fn capacity(&self) -> Option<usize> {
        Some(self.options().get_max_connections() as usize)
    }

    fn close_idle(&self) {
        for idle in std::iter::from_fn(|| self.try_acquire()).take(self.num_idle()) {
            drop(idle.detach());
        }
    }

    fn is_exhausted(&self) -> bool {
        self.num_idle() == 0 && self.size() >= self.options().get_max_connections()
    }
}

impl Connection for PgConnection {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        // Values are parameters, or were quoted by the caller.
        let sql = AssertSqlSafe(sql);
        let rows = if parameters.is_empty() {
            self.fetch_all(sql)
        } else {
            let query = sqlx::query(sql).persistent(false);
            self.fetch_all(parameters.iter().fold(query, |query, parameter| query.bind(parameter)))
        };
        Box::pin(async { rows.await.and_then(|rows| rows.iter().map(texts).collect()).map_err(SqlError::of) })
    }
}

impl Connection for Transaction<'_, Postgres> {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        (**self).rows(sql, parameters)
    }
}

impl super::Transaction for Transaction<'_, Postgres> {}

/// Reads NULL as an empty text, as the other driver does.
fn texts(row: &PgRow) -> Result<Row, sqlx::Error> {
    let text = |column| row.try_get_unchecked::<Option<&str>, _>(column).map(Option::unwrap_or_default);
    Ok(Row::new(&(0..row.len()).map(text).collect::<Result<Vec<_>, _>>()?))
}

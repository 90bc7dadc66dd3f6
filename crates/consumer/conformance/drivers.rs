//! What differs between sqlx and tokio-postgres. No statement is prepared under a name, so that a pooler can be used.

use anyhow::Result;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sqlx::{Executor, PgPool, Postgres};
use tokio_postgres::types::{ToSql, Type};
use waljet_consumer::{Consumer, Database};

use crate::Running;
use crate::handler::{ConformanceHandler, Sql, store};

pub(crate) fn with_sqlx(consumer: Consumer<PgPool>, handler: ConformanceHandler) -> Running {
    match (handler.batch, handler.transaction) {
        (Some(size), _) => {
            consumer.run_batches(size, async move |tx, events| handler.run_batch(tx, events).await).boxed()
        }
        (None, Some(false)) => consumer
            .call(async move |event| handler.call(event).await, async |tx, event, ()| store(tx, event).await)
            .boxed(),
        (None, _) => consumer.run(async move |tx, event| handler.run(tx, event, 1).await).boxed(),
    }
}

pub(crate) fn with_tokio_postgres(consumer: Consumer<Database>, handler: ConformanceHandler) -> Running {
    match (handler.batch, handler.transaction) {
        (Some(size), _) => {
            consumer.run_batches(size, async move |tx, events| handler.run_batch(tx, events).await).boxed()
        }
        (None, Some(false)) => consumer
            .call(async move |event| handler.call(event).await, async |tx, event, ()| store(tx, event).await)
            .boxed(),
        (None, _) => consumer.run(async move |tx, event| handler.run(tx, event, 1).await).boxed(),
    }
}

impl Sql for sqlx::Transaction<'_, Postgres> {
    fn send<'a>(&'a mut self, statement: &'a str, values: &'a [Option<String>]) -> BoxFuture<'a, Result<()>> {
        let query = values
            .iter()
            .fold(sqlx::query(sqlx::AssertSqlSafe(statement)).persistent(false), |query, value| query.bind(value));
        let sent = self.execute(query);
        async { Ok(_ = sent.await?) }.boxed()
    }
}

impl Sql for tokio_postgres::Transaction<'_> {
    fn send<'a>(&'a mut self, statement: &'a str, values: &'a [Option<String>]) -> BoxFuture<'a, Result<()>> {
        let typed: Vec<_> = values.iter().map(|value| (value as &(dyn ToSql + Sync), Type::TEXT)).collect();
        async move { Ok(_ = self.query_typed(statement, &typed).await?) }.boxed()
    }
}

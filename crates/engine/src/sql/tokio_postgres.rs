//! The connections and the transactions of tokio-postgres.

use futures_util::future::BoxFuture;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, SimpleQueryMessage, Transaction};

use super::{Connection, Row, SqlError};

impl Connection for Client {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        Box::pin(async { rows(self, sql, parameters).await.map_err(SqlError::of) })
    }
}

impl Connection for Transaction<'_> {
    fn rows<'a>(&'a mut self, sql: &'a str, parameters: &'a [String]) -> BoxFuture<'a, Result<Vec<Row>, SqlError>> {
        Box::pin(async { rows(self.client(), sql, parameters).await.map_err(SqlError::of) })
    }
}

impl super::Transaction for Transaction<'_> {}

async fn rows(client: &Client, sql: &str, parameters: &[String]) -> Result<Vec<Row>, tokio_postgres::Error> {
    let mut rows = Vec::new();
    if parameters.is_empty() {
        for message in client.simple_query(sql).await? {
            if let SimpleQueryMessage::Row(row) = message {
                let texts: Vec<_> = (0..row.len()).map(|column| row.get(column).unwrap_or_default()).collect();
                rows.push(Row::new(&texts));
            }
        }
    } else {
        let typed: Vec<_> = parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        for row in client.query_typed(sql, &typed).await? {
            let texts: Vec<_> = (0..row.len()).map(|column| row.try_get(column)).collect::<Result<_, _>>()?;
            rows.push(Row::new(&texts));
        }
    }
    Ok(rows)
}

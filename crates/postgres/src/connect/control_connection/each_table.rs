//! Runs a query on the catalog for many tables at once. Planning such a query takes far longer than running it, so one
//! statement for each of a thousand tables would take many seconds.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use super::ControlConnection;
use crate::connect::row::parsed;
use crate::error;
use crate::options::TableName;
use crate::sql::array_literal;

/// A hash join or a merge join would read a whole catalog once for each table.
const INDEX_LOOKUPS: &str = "SET LOCAL jit = off; SET LOCAL enable_hashjoin = off; SET LOCAL enable_mergejoin = off;";

impl ControlConnection {
    /// Returns the rows of `query` for each table. The query refers to the table as the row `listed`: see
    /// [`TableName::listed`]. `names` adds columns of type `name` to that row, and each table comes with their values.
    pub(crate) fn rows_of_each<'a, 't, const N: usize>(
        &'a self,
        context: &'a str,
        names: [&str; N],
        tables: impl IntoIterator<Item = (&'t TableName, [&'t str; N])>,
        query: &str,
    ) -> BoxFuture<'a, Result<Vec<Vec<SimpleQueryRow>>, Fault>> {
        let tables = Vec::from_iter(tables);
        let column = |(index, name): (usize, &&str)| {
            let values = array_literal(tables.iter().map(|(_, values)| Some(values[index])));
            format!(", ({values}::name[])[place::integer] AS {name}")
        };
        let sql = format!(
            "SELECT found.*, listed.place - 1 AS waljet_index FROM (SELECT *{} FROM {} listed OFFSET 0) listed, \
             LATERAL ({query} OFFSET 0) found",
            names.iter().enumerate().map(column).collect::<String>(),
            TableName::listed(tables.iter().map(|(table, _)| *table))
        );
        Box::pin(self.rows_by_index(context, sql, tables.len()))
    }

    async fn rows_by_index(&self, context: &str, sql: String, count: usize) -> Result<Vec<Vec<SimpleQueryRow>>, Fault> {
        let mut all: Vec<Vec<SimpleQueryRow>> = std::iter::repeat_with(Vec::new).take(count).collect();
        if count == 0 {
            return Ok(all);
        }
        for row in self.repeated(context, if count > 1 { INDEX_LOOKUPS } else { "" }, &[&sql]).await? {
            let rows = all.get_mut(parsed::<usize>(&row, "waljet_index")?);
            rows.ok_or_else(|| error::protocol("it sent a row of an unknown table"))?.push(row);
        }
        Ok(all)
    }
}

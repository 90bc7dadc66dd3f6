//! Reads what operators have noted when they accepted the gaps of consumers.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control::{Control, flag, text};
use crate::connect::options::ConnectOptions;
use crate::options::TableName;

/// Returns the name of a consumer with each of its accepted gaps, the oldest first. There are none if the table does
/// not exist, or the role may not read it.
pub fn accepted_gaps(database: &ConnectOptions) -> BoxFuture<'_, Result<Vec<(String, String)>, Fault>> {
    Box::pin(async move {
        let context = "read the accepted gaps of consumers";
        let control = Control::connect(database).await?;
        let may_read = format!(
            "SELECT count(*) = 2 AS may_read FROM pg_attribute WHERE attrelid = {} \
             AND attname IN ('name', 'accepted_gaps') AND has_column_privilege(attrelid, attnum, 'SELECT')",
            TableName::new("waljet", "consumer_declaration").oid()
        );
        if !flag(&control.row(context, &may_read).await?, "may_read") {
            return Ok(Vec::new());
        }
        let sql = "SELECT d.name, g.gap \
            FROM waljet.consumer_declaration d, unnest(d.accepted_gaps) WITH ORDINALITY g (gap, place) \
            ORDER BY d.name, g.place";
        let rows = control.rows(context, sql).await?;
        Ok(rows.iter().map(|row| (text(row, "name").to_owned(), text(row, "gap").to_owned())).collect())
    })
}

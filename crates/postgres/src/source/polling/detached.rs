//! Partitions that leave a polled table before a round has counted all their rows.
//!
//! The checkpoint lists the partitions, so that a relay also notices one that was detached while no relay ran. Rows of
//! a round that is recorded need no check here: the reader misses them by itself.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use tracing::warn;
use waljet_fault::Fault;
use waljet_pipeline::error::POLL_ROWS;
use waljet_pipeline::poll::Round;

use super::database::PolledDatabase;
use super::rows::snapshot;
use crate::connect::control::{flag, text};
use crate::outbox::writer::Snapshot;
use crate::sql::quote_literal;

const HINT: &str = "attach it again, then waljet run --catch-up publishes the rows; waljet run --accept-gap continues \
                    without them";

impl PolledDatabase {
    /// Stores the present partitions in the checkpoint. If a former one has rows that are later than the `last` round,
    /// stores a gap, too, and returns it.
    pub(super) async fn check_detached(&self, last: &Round) -> Result<(), Fault> {
        let trees = self.trees();
        if self.state().compared == trees {
            return Ok(());
        }
        // Version 3 of the schema has added the column.
        let sql = "SELECT FROM pg_attribute WHERE attrelid = 'waljet.checkpoint'::regclass AND attname = 'partitions'";
        if !self.own_rows("read the columns of the checkpoint", sql).await?.is_empty() {
            let present: Vec<String> = trees.iter().map(|tree| format!("'{}'::oid[]", tree.partitions)).collect();
            self.replace_partitions(&present.join(" || "), last).await?;
        }
        self.state().compared = trees;
        Ok(())
    }

    /// `present` is an array of SQL.
    fn replace_partitions<'a>(&'a self, present: &'a str, last: &'a Round) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            // A partition whose link is old has not moved: its table is not configured any more.
            let sql = format!(
                "SELECT format('%s.%I', relnamespace::regnamespace, relname) AS name, attname AS xid, \
                 has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') AS readable \
                 FROM waljet.checkpoint \
                 JOIN pg_class c ON c.oid = ANY (partitions::oid[]) AND c.oid <> ALL ({present}) \
                 JOIN pg_attribute ON attrelid = c.oid AND atttypid = 'xid8'::regtype WHERE {mine} \
                 AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid AND NOT {is_new}) ORDER BY 1",
                mine = self.is_mine(),
                is_new = Snapshot::new(&last.snapshot).written_since(),
            );
            let mut unread = Vec::new();
            for partition in self.own_rows("look for detached partitions", &sql).await? {
                if self.has_unread_rows(&partition, last).await? {
                    unread.push(text(&partition, "name").to_owned());
                }
            }
            let gap = (!unread.is_empty())
                .then(|| format!("a partition was detached before its last rows were read: {}", unread.join(", ")));
            let noted =
                gap.as_ref().map_or_else(|| "NULL".to_owned(), |gap| quote_literal(&format!("{gap} [{POLL_ROWS}]")));
            let sql = format!(
                "UPDATE waljet.checkpoint SET partitions = ({present})::regclass[], gap = coalesce(gap, {noted}) \
                 WHERE {} AND coalesce(partitions::oid[], '{{}}') <> ({present})",
                self.is_mine()
            );
            self.own_rows("store the partitions", &sql).await?;
            gap.map_or(Ok(()), |gap| Err(Fault::new(POLL_ROWS, gap).hint(HINT)))
        })
    }

    /// Only warns if the role may not read the partition: privileges on its former table do not count any more.
    async fn has_unread_rows(&self, partition: &SimpleQueryRow, last: &Round) -> Result<bool, Fault> {
        let name = text(partition, "name");
        let table = self.state().tables.iter().find(|open| open.table.xid == text(partition, "xid")).cloned();
        let Some(table) = table else { return Ok(false) };
        if !flag(partition, "readable") {
            let hint = "as a role that may read it, waljet verify with outbox.table set to it finds missing events";
            let what = "a detached partition may have unpublished rows: this role may not read it";
            warn!(code = %POLL_ROWS, partition = name, hint, "{what}");
            return Ok(false);
        }
        let unread = table.ended_between(&snapshot(&last.snapshot), "(SELECT pg_current_snapshot())");
        let sql = format!("SELECT FROM {name} WHERE {unread} LIMIT 1");
        Ok(!self.table_rows(&format!("look for the last rows of {name}"), &sql).await?.is_empty())
    }
}

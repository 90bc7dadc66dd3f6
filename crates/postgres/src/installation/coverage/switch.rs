//! Notices that the only table of a relay is another one than before. Such a relay keeps no records.

use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pipeline::error::EXISTING_ROWS;

use super::records::CONTEXT;
use crate::connect::identify::SYSTEM_ID;
use crate::connect::row::text;
use crate::options::{SourceOptions, TableName};
use crate::outbox::writer::SqlSnapshot;
use crate::sql::{quote_ident, quote_literal};

/// Fails if `table` has taken the place of another one in the configuration, and has rows from before the checkpoint's
/// snapshot. With `xid`, its column with the transaction, a catch-up would skip them all, and otherwise publish them all.
/// A migration that replaces a table renames or drops the old one, and passes.
pub fn reject_switch<'a>(
    source: &'a SourceOptions,
    table: &'a TableName,
    xid: Option<&'a str>,
) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let sql = format!(
            "SELECT json_build_array(split_part(publication, ':', 1), snapshot, system_id::text) FROM waljet.checkpoint \
             WHERE slot = {} AND snapshot IS NOT NULL AND publication ~ '^[0-9]+:[^ ]*$' \
               AND split_part(publication, ':', 1) <> {}::text",
            quote_literal(&source.slot),
            table.oid()
        );
        let mut earlier = None;
        if control.has_had_rows("checkpoint").await?
            && let Some(json) = control.value_as_owner(CONTEXT, &["checkpoint"], &sql).await?
        {
            let [oid, snapshot, system_id]: [String; 3] =
                serde_json::from_str(&json).map_err(crate::error::protocol)?;
            let since = SqlSnapshot::new(&snapshot).written_since();
            let is_older = match xid {
                Some(xid) => format!("pg_visible_in_snapshot({}, {})", quote_ident(xid), quote_literal(&snapshot)),
                None => format!("NOT ({since})"),
            };
            let sql = format!(
                "SELECT (SELECT nspname FROM pg_namespace WHERE oid = relnamespace) || '.' || relname AS name \
                 FROM pg_class WHERE oid = {} AND {SYSTEM_ID} = {}::numeric AND NOT ({since}) \
                   AND EXISTS (SELECT FROM {} WHERE {is_older})",
                quote_literal(&oid),
                quote_literal(&system_id),
                table.quoted()
            );
            earlier = control.rows(CONTEXT, &sql).await?.pop();
        }
        control.keep_open();
        let Some(earlier) = earlier else { return Ok(()) };
        let earlier = text(&earlier, "name");
        let what = format!(
            "the relay has read table {earlier} so far, and cannot tell whether the rows of {table} have been published"
        );
        Err(Fault::new(EXISTING_ROWS, what).hint(hint!(
            "keep the earlier table in the publication and in a section [[outbox.tables]] with table = \"{earlier}\" until \
             you have answered the question of {}",
            command("init")
        )))
    })
}

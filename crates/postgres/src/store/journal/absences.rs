//! Queries of the journal (the relay's index of published events) for readers of the stream: why a sequence has no
//! message, and which earlier stream the current one continues.
//!
//! A message may have expired (it is below the *floor*), been deleted, been lost by NATS (a *hole*), or been a replay's
//! *copy* of an event. `history` is the creation time of the first stream with these sequences, which survives a
//! rebuild of the stream (a refill).

use waljet_fault::Fault;
use waljet_pipeline::journal::Head;
use waljet_schema::journal::IS_READABLE;

use super::{END, JournalTable, copies, ranges};
use crate::connect::row::{parsed, text};
use crate::sql::quote_literal;

impl JournalTable {
    /// Reads the floor, the deletions, the holes and the copies of a stream with this history, from the journal of any
    /// relay. The other fields of the [`Head`] are left empty. `None` if there is no such journal, or the role may not
    /// use the schema.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn absences(&self, stream: &str, history: &str) -> Result<Option<Head>, Fault> {
        let context = "read why the stream lacks messages";
        // Readers need no privilege on the table: the SQL function `waljet.absences` reads it for them.
        let may_call = "SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace \
            WHERE nspname = 'waljet' AND proname = 'absences' \
            AND has_schema_privilege(n.oid, 'USAGE') AND has_function_privilege(p.oid, 'EXECUTE')";
        if self.rows(context, may_call).await?.is_empty() {
            return Ok(None);
        }
        let [stream, history] = [stream, history].map(quote_literal);
        let mut rows = self.rows(context, &format!("SELECT * FROM waljet.absences({stream}, {history})")).await?;
        // The function runs with its owner's privileges. If the table's owner lacks them, reading the table could run
        // that role's code with more privileges, so the function returns nothing. Then read the table directly, if this
        // role may. Of several journals, prefer the highest floor, and then the most deleted sequences.
        if rows.is_empty() && !self.rows(context, IS_READABLE).await?.is_empty() {
            let sql = format!(
                "SELECT floor, deleted, holes, copies FROM waljet.journal \
                 WHERE stream = {stream} AND {history} IN (history, stream_created) \
                 ORDER BY floor DESC, (SELECT sum(upper(run) - lower(run)) FROM unnest(deleted) run) DESC NULLS LAST \
                 LIMIT 1"
            );
            rows = self.rows(context, &sql).await?;
        }
        let Some(row) = rows.pop() else { return Ok(None) };
        let (deleted, holes) = (ranges(text(&row, "deleted"))?, ranges(text(&row, "holes"))?);
        Ok(Some(Head { floor: parsed(&row, "floor")?, deleted, holes, copies: copies(&row)?, ..Head::default() }))
    }

    /// Reads the creation time, the history, the end and `refilled_to` of a journal for streams with this name,
    /// preferring the journal of the stream with this creation time. Returns `None` if there is no journal, or the role
    /// may not read it.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn lineage(&self, stream: &str, created: &str) -> Result<Option<Head>, Fault> {
        let context = "read which stream the journal describes";
        if self.rows(context, IS_READABLE).await?.is_empty() {
            return Ok(None);
        }
        let [stream, created] = [stream, created].map(quote_literal);
        let sql = format!(
            "SELECT stream_created, history, refilled_to, {END} AS last FROM waljet.journal j \
             WHERE stream = {stream} ORDER BY stream_created = {created} DESC, last DESC LIMIT 1"
        );
        let Some(row) = self.rows(context, &sql).await?.pop() else { return Ok(None) };
        Ok(Some(Head {
            created: parsed(&row, "stream_created")?,
            history: parsed(&row, "history")?,
            refilled_to: parsed(&row, "refilled_to")?,
            end: parsed(&row, "last")?,
            ..Head::default()
        }))
    }
}

//! Tells the rows that a service has written since its migration created `public.outbox` from rows that came with a
//! dump, which another installation may have published already. The migration leaves a marker with its time for that.
//!
//! If an outbox was recreated under a running `waljet serve`, and has rows that are older than its marker, they stay
//! [unsent](UnsentRows), as did such rows at a first start of release 0.7.0. The boundary is stored in
//! `waljet.installation`: a row is unsent if its `seq` is at most `unsent_to`, and its `created_at` is before
//! `unsent_before`.

use waljet_fault::Fault;

use super::Installation;
use super::existing_rows::IS_READABLE;
use super::mark::Marks;
use crate::connect::row::{flag, optional, parsed, text};
use crate::options::TableName;
use crate::outbox::row::{NEXT_ROW_TIMEOUT, until_writers_end};
use crate::sql::quote_literal;

/// The columns of the outbox that waljet creates, in alphabetical order.
const OWN_COLUMNS: &str =
    "aggregate_id aggregate_type created_at event_type headers id payload schema_version seq tenant_id xid";

/// The rows that the first start has left out. Not even a repair from the table publishes them.
#[derive(Debug)]
pub struct UnsentRows {
    /// The condition that they meet, or `None` if there are none.
    pub condition: Option<String>,
    /// Whether the installation has the built-in NATS server.
    pub is_built_in: bool,
    /// The time of the first start, as SQL.
    before: String,
}

/// The unsent rows that are still in the outbox.
#[derive(Debug)]
pub struct UnsentCount {
    /// The number of unsent rows.
    pub rows: u64,
    /// Whether the first start was less than a week ago.
    pub is_recent: bool,
    /// The statement that deletes them.
    pub delete: String,
}

impl Installation {
    /// Returns whether a table's columns differ from those of waljet's own outbox, which means that it had another
    /// reader before.
    pub async fn has_other_columns(&self, table: &TableName) -> Result<bool, Fault> {
        let query = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped
            HAVING string_agg(attname, ' ' ORDER BY attname) <> '{OWN_COLUMNS}'",
            table.oid()
        );
        Ok(!self.texts(&[], &query).await?.is_empty())
    }

    /// Returns whether no relay has ever used the database, and this role can read the outbox.
    pub async fn awaits_first_start(mut self, is_built_in: bool) -> Result<bool, Fault> {
        // A publication normally shows that a relay has used the database. Ignore it if the outbox is new, since a
        // migration may have created the publication, or it has survived a reset. With an external NATS server, it
        // still counts: it may be the only trace of a relay whose role cannot write.
        if is_built_in && self.has_publication && self.marks().await?.own_time.is_some() {
            self.has_publication = false;
        }
        // Returns a row if the outbox is unreadable or lacks `seq` or `created_at`.
        let blockers = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {}
            HAVING NOT (array_agg(attname::text) @> '{{seq,created_at}}' AND bool_and(has_table_privilege(attrelid, 'SELECT')))",
            outbox().oid()
        );
        Ok(!self.is_copy
            && self.texts(&[], &blockers).await?.is_empty()
            && self.texts(&["journal"], "SELECT slot FROM waljet.journal").await?.is_empty()
            && self.trace_of_another().await?.is_none())
    }

    /// Returns whether `public.outbox` has waljet's own columns, and all its rows were written since its marker.
    pub async fn is_marked(&self) -> Result<bool, Fault> {
        let readable = format!("SELECT 1 FROM pg_class c WHERE oid = {} AND {IS_READABLE}", outbox().oid());
        let Some(marked_at) = self.marks().await?.own_time else { return Ok(false) };
        if self.has_other_columns(&outbox()).await? || self.texts(&[], &readable).await?.is_empty() {
            return Ok(false);
        }
        // With another type, the comparison could run a cast that the table's owner has defined.
        let is_time = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {} AND attname = 'created_at' AND atttypid = 'timestamptz'::regtype",
            outbox().oid()
        );
        let older = format!(
            "SET LOCAL statement_timeout = 0; SELECT FROM public.outbox WHERE created_at < {} LIMIT 1",
            quote_literal(&marked_at)
        );
        Ok(!self.texts(&[], &is_time).await?.is_empty()
            && self
                .control
                .rows_within("look for earlier rows of the outbox", &older, NEXT_ROW_TIMEOUT)
                .await?
                .is_empty())
    }

    /// Stores that the first start of `waljet serve` leaves no row unsent. Rows since a valid marker are its own, so the
    /// cleanup may remove them.
    pub async fn note_first_start(&self) -> Result<(), Fault> {
        let marked_at = if self.is_marked().await? { self.marks().await?.own_time } else { None };
        let since =
            format!("least(created_at, {})", marked_at.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal));
        let sql = format!(
            "UPDATE waljet.installation SET created_at = {since}, unsent_before = {since}, unsent_to = 0 WHERE slot = {}",
            quote_literal(&self.slot)
        );
        self.control.rows("store when the installation has begun", &sql).await.map(drop)
    }

    /// Stores which rows of a recreated outbox stay unsent.
    pub(super) async fn note_unsent_rows(&self) -> Result<(), Fault> {
        // Rows before `since` stay unsent. A table with another layout had another reader, so all of its rows do.
        let since =
            if self.has_other_columns(&outbox()).await? { "now()" } else { &start_of_own_rows(&self.marks().await?) };
        // `created_at` of the installation is also the time from which the cleanup may remove rows.
        let sql = format!(
            "SET LOCAL statement_timeout = 0;
            UPDATE waljet.installation SET created_at = since, unsent_before = since,
                unsent_to = (SELECT coalesce(max(seq), 0) FROM public.outbox o WHERE o.created_at < since)
            FROM {since} since WHERE slot = {} RETURNING unsent_to > 0 AS has_some",
            quote_literal(&self.slot)
        );
        let stored = self.control.rows_within("look for earlier rows of the outbox", &sql, NEXT_ROW_TIMEOUT).await?;
        if stored.iter().any(|row| flag(row, "has_some")) {
            // An open transaction may hold a lower sequence number. Its row must not be both unsent and published.
            until_writers_end(&self.control, &[&outbox()], NEXT_ROW_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Reads which rows the first start has left out. Returns `None` if the installation has begun in another way, or
    /// if the role may not read `waljet.installation`.
    pub async fn unsent_rows(&self) -> Result<Option<UnsentRows>, Fault> {
        let is_known =
            format!("SELECT 1 WHERE has_table_privilege({}, 'SELECT')", TableName::new("waljet", "installation").oid());
        if self.is_copy || self.texts(&["installation"], &is_known).await?.is_empty() {
            return Ok(None);
        }
        // Filter in Rust, not in SQL. A comparison could invoke a cast that the table's owner has defined, and so run
        // the owner's code as the calling superuser.
        let sql =
            "SELECT slot, unsent_to, unsent_before, settings IS NOT NULL AS is_built_in FROM ONLY waljet.installation";
        let rows = self.control.rows("read which rows are unsent", sql).await?;
        Ok(rows.iter().find(|row| text(row, "slot") == self.slot).and_then(|row| {
            let (last, before) = (parsed::<i64>(row, "unsent_to").ok()?, optional(row, "unsent_before")?);
            let before = quote_literal(&before);
            let condition = (last > 0).then(|| format!("seq <= {last} AND created_at < {before}"));
            Some(UnsentRows { condition, is_built_in: flag(row, "is_built_in"), before })
        }))
    }

    /// Counts the unsent rows, if any is still there.
    pub async fn count_unsent_rows(&self) -> Result<Option<UnsentCount>, Fault> {
        let Some(UnsentRows { condition: Some(is_unsent), before, .. }) = self.unsent_rows().await? else {
            return Ok(None);
        };
        let unsent = format!("FROM public.outbox WHERE {is_unsent}");
        let sql = format!("SELECT count(*), now() - interval '7 days' < {before} AS is_recent {unsent}");
        let found = self.control.row("count the unpublished rows of the outbox", &sql).await?;
        let (rows, is_recent) = (parsed::<u64>(&found, "count")?, flag(&found, "is_recent"));
        Ok((rows > 0).then(|| UnsentCount { rows, is_recent, delete: format!("DELETE {unsent};") }))
    }

    /// Replaces the unsent rows with new rows of the same events, which a running relay then publishes. Returns their
    /// number.
    pub async fn insert_again(&self, unsent: &UnsentRows) -> Result<u64, Fault> {
        let Some(is_unsent) = &unsent.condition else { return Ok(0) };
        // Copy all columns except those that must get new values, so that the rows count as newly written.
        let columns = "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = 'public.outbox'::regclass
            AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attname NOT IN ('seq', 'xid', 'created_at')";
        let columns = self.texts(&[], columns).await?.join(", ");
        let sql = format!(
            "SET LOCAL statement_timeout = 0; UPDATE waljet.installation SET unsent_to = 0 WHERE slot = {};
            WITH unsent AS (DELETE FROM public.outbox WHERE {is_unsent} RETURNING *),
            again AS (INSERT INTO public.outbox ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM unsent ORDER BY seq)
            SELECT count(*) FROM unsent",
            quote_literal(&self.slot)
        );
        let rows =
            self.control.rows_within("insert the unpublished rows of the outbox again", &sql, NEXT_ROW_TIMEOUT).await?;
        rows.first().map_or(Ok(0), |row| parsed(row, "count"))
    }
}

/// Returns the time from which the rows are this installation's, as SQL.
fn start_of_own_rows(Marks { exist, own_time }: &Marks) -> String {
    let marked_at = format!("{}::timestamptz", own_time.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal));
    // Use the marker's time, unless a row is older than it. Then data was loaded from elsewhere, and loaded rows that
    // are newer than the marker cannot be told from our own.
    let unless_loaded =
        format!("SELECT {marked_at} WHERE NOT EXISTS (SELECT FROM public.outbox WHERE created_at < {marked_at})");
    // Otherwise reuse the time of an interrupted first start, which is recognized by a marker that still exists (a
    // finished start removes it). The last resort is the present time.
    let begun_at = format!(
        "SELECT max(created_at) FROM waljet.installation WHERE {exist} AND created_at > coalesce({marked_at}, '-infinity')"
    );
    format!("coalesce(({unless_loaded}), ({begun_at}), now())")
}

fn outbox() -> TableName {
    TableName::new("public", "outbox")
}

//! Records polling rounds in `waljet.round`, and reads their rows. This is how a relay without a slot finds new events:
//! a *round* consists of the rows whose transactions ended between two MVCC snapshots.
//!
//! Each round stores its snapshot, a WAL position, and the number of its rows in each table. So a relay that takes over
//! reads the same rows, and notices if some are missing. Only the relay that holds the lease in `waljet.checkpoint` can
//! record a round. The pipeline's polling loop drives all this through the trait `Tables`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::time::timeout;
use tokio_postgres::SimpleQueryRow;
use waljet_event::{History, Lsn};
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::poll::{LeaseStore, POLLED, Range, Round, RoundRecording, RowPage, Section, Tables, Wanted};
use waljet_pipeline::tables::{TableSet, tables_changed};

use super::counts::{self, COUNTS, UP_TO};
use super::database::{OpenTable, PolledDatabase};
use super::lease::{ROUND, round};
use super::tree::InheritanceTree;
use crate::connect::row::{flag, parsed, text};
use crate::connect::wal_functions::WalFunctions;
use crate::error::{self, CONNECTION_LOST};
use crate::options::TableName;
use crate::sql::array_literal;

impl PolledDatabase {
    /// Returns the polled table with this OID, or `None` if it is no longer polled.
    fn table(&self, oid: Oid) -> Option<Arc<OpenTable>> {
        self.state().tables.iter().find(|table| table.layout.table == oid).cloned()
    }

    /// Reads the columns and partitions of all tables. The rows of a replaced table come before those of its successor.
    pub(super) async fn read_layouts(&self) -> Result<(), Fault> {
        let options = self.options();
        let replaced = self.state().replaced.clone();
        // Each table, with the configured outbox name under which its rows are published.
        let mut all: Vec<_> = replaced.iter().map(|old| (&old.table, &old.outbox)).collect();
        all.extend(options.polled_tables().iter().map(|table| (table, &table.name)));
        let (polled, outboxes): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        let request = self.request().await?;
        let before = self.state().tables.clone();
        let read = Box::pin(OpenTable::read_all(&request.control, &polled, &before)).await;
        let mut tables = Vec::new();
        for (mut open, outbox) in self.finish(request, read)?.into_iter().zip(outboxes) {
            open.layout.outbox = Some(outbox.to_string());
            tables.push(Arc::new(open));
        }
        let known: HashMap<&TableName, Oid> = before.iter().map(|open| (&open.table.name, open.layout.table)).collect();
        let is_successor =
            |open: &Arc<OpenTable>| known.get(&open.table.name).is_some_and(|oid| *oid != open.layout.table);
        let mut state = self.state();
        // A successor gets its triggers from the `waljet init` that follows the migration, so that has a whole interval.
        if tables.iter().any(is_successor) {
            state.checked_at = state.checked_at.map(|_| Instant::now());
        }
        state.tables = tables;
        Ok(())
    }

    /// Like [`read_layouts`](Self::read_layouts), between two statements of a reader. Ends the reader if a migration has
    /// replaced a table, since only a new connection finds the rest of the old one's rows.
    async fn refresh_layouts(&self) -> Result<(), Fault> {
        let oids = || Vec::from_iter(self.state().tables.iter().map(|open| open.layout.table));
        let before = oids();
        Box::pin(self.read_layouts()).await?;
        if oids() == before { Ok(()) } else { Err(tables_changed()) }
    }

    pub(super) fn trees(&self) -> Vec<InheritanceTree> {
        self.state().tables.iter().map(|table| table.tree.clone()).collect()
    }

    /// Stops polling replaced tables whose rows are all confirmed, so that they can be dropped.
    async fn stop_polling_replaced_tables(&self) -> Result<(), Fault> {
        if self.state().replaced.is_empty() {
            return Ok(());
        }
        let Some(mut checkpoint) = self.load().await? else { return Ok(()) };
        self.cover_tables(&mut checkpoint).await
    }

    /// Returns the statements that record the round that follows `after`.
    ///
    /// The first statement takes the advisory lock for rounds. The next ones take a snapshot and
    /// [count](counts::statements) the new rows in it. The last statement has two parts:
    ///
    /// - `found` is empty unless this relay has the lease, the checkpoint has no gap (a note that events may be
    ///   missing), the timeline and the tables are unchanged, and `after` is still the latest round.
    /// - `recorded` inserts the round, if it has rows or `when` demands it.
    ///
    /// The last statement gets a transaction id and reads the end of the WAL after the snapshot was taken, so it commits
    /// after every transaction in the snapshot.
    fn record_sql(&self, history: History, after: &Round, when: RoundRecording, wal: WalFunctions) -> Vec<String> {
        let tables = self.state().tables.clone();
        let mut statements = vec![format!("SELECT FROM {}", self.lock_rounds())];
        statements.extend(counts::statements(&tables, &after.snapshot, self.state().has_recorded));
        let always = format!("'{}'", when == RoundRecording::Always);
        statements.push(counts::set(&[("last", &format!("'{}'", after.end)), ("always", &always)]));
        let names: Vec<String> = tables.iter().map(|open| open.table.name.quoted()).collect();
        let oids: Vec<String> = tables.iter().map(|open| open.layout.table.to_string()).collect();
        // Containment takes quadratic time, so equality comes first.
        statements.push(format!(
            "WITH found AS MATERIALIZED (SELECT FROM waljet.checkpoint, \
                 (SELECT '{{{oids}}}'::oid[] AS oids OFFSET 0) polled \
               WHERE {mine} AND publication = '{POLLED}' AND gap IS NULL AND {timeline_now} = {timeline} AND {same_trees} \
               AND {names}::text[]::regclass[]::oid[] = oids AND (tables::oid[] = oids OR tables::oid[] @> oids) \
               AND {last} = greatest(confirmed_lsn, \
                 (SELECT max(lsn) FROM waljet.round WHERE slot = {name} AND lsn >= {last}))), \
             recorded AS (INSERT INTO waljet.round (slot, lsn, found_at, snapshot, counts) \
               SELECT {name}, {position} - 1, clock_timestamp(), {UP_TO}, {COUNTS} FROM found \
               WHERE {COUNTS} <> '' OR current_setting('waljet.always')::boolean RETURNING {ROUND}) \
             SELECT recorded.*, lsn > {last} AS is_later FROM found LEFT JOIN recorded ON true",
            oids = oids.join(","),
            names = array_literal(names.iter().map(|name| Some(&**name))),
            same_trees = InheritanceTree::are_unchanged(tables.iter().map(|open| &open.tree)),
            mine = self.is_mine(),
            name = self.name,
            timeline = history.timeline,
            timeline_now = wal.timeline(),
            position = wal.position(),
            last = "current_setting('waljet.last')::pg_lsn",
        ));
        statements
    }

    /// Reads the row of a new round.
    fn note_recorded(&self, row: &SimpleQueryRow) -> Result<Round, Fault> {
        let (round, mut state) = (round(row)?, self.state());
        state.has_recorded = true;
        state.removal.is_due |= !round.counts.is_empty();
        Ok(round)
    }
}

impl Tables for PolledDatabase {
    async fn open(&self) -> Result<(), Fault> {
        if !self.state().is_continued {
            // The old connection may lead to a server that was replaced.
            self.table_connection.close().await;
            self.state().compared_trees.clear();
            self.state().has_recorded = false;
        }
        self.read_layouts().await?;
        self.check_conditions().await
    }

    async fn snapshot(&self) -> Result<String, Fault> {
        let request = self.request().await?;
        let sql = "SELECT pg_catalog.pg_current_snapshot() AS snapshot";
        let rows = request.control.run_standalone("look for new transactions", sql, request.timeout).await;
        Ok(self.finish(request, rows)?.iter().map(|row| text(row, "snapshot")).collect())
    }

    async fn record(&self, history: History, after: &Round, when: RoundRecording) -> Result<Option<Round>, Fault> {
        self.state().is_continued = false;
        self.check_conditions().await?;
        Box::pin(self.stop_polling_replaced_tables()).await?;
        loop {
            self.check_detached(after).await?;
            let request = self.request().await?;
            let statements = self.record_sql(history, after, when, request.control.wal);
            let statements: Vec<&str> = statements.iter().map(String::as_str).collect();
            let rows = request.control.repeated_within("look for new rows", ("", &statements), request.timeout).await;
            // Row 0 comes from taking the lock. Row 1 is the result of the last statement: it is missing if the lease,
            // the checkpoint or a table has changed, and its `lsn` is NULL if there were no new rows to record.
            match self.finish(request, rows)?.get(1) {
                Some(row) if text(row, "lsn").is_empty() => return Ok(None),
                Some(row) if flag(row, "is_later") => return self.note_recorded(row).map(Some),
                // The new round's WAL position is not after the last one, so the server has changed.
                Some(_) => break,
                None => {}
            }
            // Try again only if the cause was a change of the partitions.
            let trees_before = self.trees();
            self.refresh_layouts().await?;
            if trees_before == self.trees() {
                break;
            }
        }
        // The checks on the next connection determine which of these causes applies.
        let what = format!(
            "could not continue polling after {}: another relay has taken over the polling, or the server or a \
             table has changed",
            after.end
        );
        Err(Fault::new(CONNECTION_LOST, what))
    }

    async fn sections(&self, range: Range<'_>, width: u64) -> Result<Vec<Section>, Fault> {
        let Some(table) = self.table(range.table) else { return Ok(Vec::new()) };
        let context = format!("count the new rows of {}", table.table.name);
        let section = |row| {
            Ok(Section {
                places: (parsed(row, "first_commit")?, parsed(row, "first")?)
                    ..=(parsed(row, "last_commit")?, parsed(row, "last")?),
                xids: parsed(row, "oldest")?..=parsed(row, "newest")?,
                rows: parsed(row, "rows")?,
            })
        };
        let rows = self.table_rows(&context, &table.sections_sql(range, width)).await?;
        rows.iter().map(section).collect()
    }

    async fn page(&self, range: Range<'_>, wanted: Wanted<'_>) -> Result<RowPage, Fault> {
        while let Some(table) = self.table(range.table) {
            let (request, context) = (self.request().await?, format!("read the new rows of {}", table.table.name));
            let rows = timeout(request.timeout, table.rows(&request.control, &context, range, wanted)).await;
            let rows = rows.unwrap_or_else(|_| Err(error::timed_out(&context, request.timeout)));
            match self.finish(request, rows)? {
                Some(rows) => return Ok(RowPage { layout: Some(table.layout.clone()), rows }),
                // The columns have changed, so read them, and then the page, again.
                None => self.refresh_layouts().await?,
            }
        }
        Ok(RowPage::default())
    }

    fn followed(&self) -> Option<(Arc<TableSet>, Vec<Oid>)> {
        self.followed_tables()
    }

    async fn have_changed(&self, looks_again: bool) -> bool {
        self.has_other_tables(looks_again).await
    }

    fn cover_new_tables_at(&self, end: Lsn) {
        self.note_copied(end);
    }

    async fn poll_new_tables(&self) -> Result<(), Fault> {
        Box::pin(self.add_copied_tables()).await
    }
}

//! Records rounds and reads them.

use std::sync::Arc;

use tokio::time::timeout;
use waljet_event::History;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::poll::{POLLED, Page, Range, Record, Round, Section, Tables, Wanted};

use super::database::{OpenTable, PolledDatabase};
use super::lease::{ROUND, round};
use super::rows::snapshot;
use crate::connect::control::{flag, parsed, text};
use crate::connect::identify::TIMELINE;
use crate::error::{self, CONNECTION_LOST};
use crate::sql::quote_literal;

impl PolledDatabase {
    /// Returns whether any table has rows that are visible in the second snapshot, and not in the first.
    ///
    /// # Errors
    ///
    /// Any fault of the database.
    pub async fn has_rows_between(&self, after: &str, up_to: &str) -> Result<bool, Fault> {
        self.read_layouts().await?;
        let any = |table: &Arc<OpenTable>| {
            let new = table.ended_between(&snapshot(after), &snapshot(up_to));
            format!("SELECT FROM {} WHERE {new} LIMIT 1;", table.table.name.quoted())
        };
        let sql: String = self.state().tables.iter().map(any).collect();
        Ok(!self.table_rows("look for rows that are not confirmed", &sql).await?.is_empty())
    }

    fn table(&self, oid: Oid) -> Option<Arc<OpenTable>> {
        self.state().tables.iter().find(|table| table.layout.table == oid).cloned()
    }

    async fn read_layouts(&self) -> Result<(), Fault> {
        let mut tables = Vec::new();
        for table in self.options.polled_tables() {
            let request = self.request().await?;
            let before = self.state().tables.get(tables.len()).cloned();
            let open = OpenTable::read(&request.control, table, before.as_deref()).await;
            tables.push(Arc::new(self.finish(request, open)?));
        }
        self.state().tables = tables;
        Ok(())
    }

    /// Returns the statements of a round. The second one sees exactly what its snapshot shows. It takes its own transaction id and the
    /// end of the WAL after that snapshot, so its commit is after everything that the snapshot knows.
    fn record_sql(&self, history: History, after: &Round, when: Record) -> String {
        let (mut counts, mut same_tables, mut oids) = (String::new(), String::new(), Vec::new());
        for table in &self.state().tables {
            let (oid, name) = (table.layout.table, table.table.name.quoted());
            let new = table.ended_between(&snapshot(&after.snapshot), "(SELECT pg_current_snapshot())");
            oids.push(oid.to_string());
            counts.push_str(&format!(", (SELECT '{oid}:' || nullif(count(*), 0) FROM {name} WHERE {new})"));
            same_tables.push_str(&format!(" AND {}::regclass::oid = '{oid}'", quote_literal(&name)));
        }
        same_tables.push_str(&format!(" AND tables = '{{{}}}'", oids.join(",")));
        format!(
            "SELECT {lock}; \
             WITH found AS MATERIALIZED (SELECT concat_ws(' '{counts}) AS counts FROM waljet.checkpoint \
               WHERE {mine} AND publication = '{POLLED}' AND gap IS NULL AND {TIMELINE} = {timeline}{same_tables} \
               AND '{last}' = greatest(confirmed_lsn, (SELECT max(lsn) FROM waljet.round WHERE slot = {name} AND lsn >= '{last}'))), \
             recorded AS (INSERT INTO waljet.round (slot, lsn, found_at, snapshot, counts) \
               SELECT {name}, pg_current_wal_insert_lsn() - 1, clock_timestamp(), pg_current_snapshot(), counts FROM found \
               WHERE counts <> '' OR {always} RETURNING {ROUND}) \
             SELECT recorded.*, lsn > '{last}' AS is_later FROM found LEFT JOIN recorded ON true",
            lock = self.lock_rounds(),
            mine = self.is_mine(),
            name = self.name,
            timeline = history.timeline,
            last = after.end,
            always = when == Record::Always,
        )
    }
}

impl Tables for PolledDatabase {
    async fn open(&self) -> Result<(), Fault> {
        // The old connection may lead to a server that was replaced.
        self.state().control = None;
        self.read_layouts().await?;
        self.check_conditions().await
    }

    async fn snapshot(&self) -> Result<String, Fault> {
        let request = self.request().await?;
        let sql = "SELECT pg_catalog.pg_current_snapshot() AS snapshot";
        let rows = request.control.alone("look for new transactions", sql, request.limit).await;
        Ok(self.finish(request, rows)?.iter().map(|row| text(row, "snapshot")).collect())
    }

    async fn record(&self, history: History, after: &Round, when: Record) -> Result<Option<Round>, Fault> {
        self.check_conditions().await?;
        match self.table_rows("look for new rows", &self.record_sql(history, after, when)).await?.get(1) {
            Some(row) if text(row, "lsn").is_empty() => Ok(None),
            Some(row) if flag(row, "is_later") => round(row).map(Some),
            // The next connection finds out which of these it is.
            _ => Err(Fault::new(
                CONNECTION_LOST,
                format!(
                    "could not continue after the round at {}: the owner, the server or a table has changed",
                    after.end
                ),
            )),
        }
    }

    async fn sections(&self, range: Range<'_>, width: u64) -> Result<Vec<Section>, Fault> {
        let Some(table) = self.table(range.table) else { return Ok(Vec::new()) };
        let context = format!("count the new rows of {}", table.table.name);
        let section = |row| {
            Ok(Section {
                sequences: parsed(row, "first")?..=parsed(row, "last")?,
                xids: parsed(row, "oldest")?..=parsed(row, "newest")?,
                rows: parsed(row, "rows")?,
            })
        };
        let rows = self.table_rows(&context, &table.sections_sql(range, width)).await?;
        rows.iter().map(section).collect()
    }

    async fn page(&self, range: Range<'_>, wanted: Wanted<'_>) -> Result<Page, Fault> {
        while let Some(table) = self.table(range.table) {
            let (request, context) = (self.request().await?, format!("read the new rows of {}", table.table.name));
            let rows = timeout(request.limit, table.rows(&request.control, &context, range, wanted)).await;
            let rows = rows.unwrap_or_else(|_| Err(error::timed_out(&context, request.limit)));
            match self.finish(request, rows)? {
                Some(rows) => return Ok(Page { layout: Some(table.layout.clone()), rows }),
                None => self.read_layouts().await?,
            }
        }
        Ok(Page::default())
    }
}

//! Deletes old rows from large outbox tables, at a cost proportional to the number of expired rows.
//!
//! Scanning such a table in each round of the cleanup would be too slow. Instead, a *sweep* reads the ids of the
//! expired events from the journal (PostgreSQL's index of published events), and the rows are deleted through the index
//! on their ids. Once a day, a full scan (the *walk*) finds the rows that the journal does not list.

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::journal::{JournalEntry, Sweep};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{CleanUp, Cleaner, JournalTable, RowLookup, TableName};

use crate::RelayOptions;
use crate::assemble::StatusViews;
use crate::journal::{self, Tables};

/// The maximum number of ids in one statement.
const MAX_IDS_PER_STATEMENT: usize = 1000;
/// The scan saves its progress after this many heap pages, so a restart repeats at most 32 MiB.
const PAGES_PER_PROGRESS_SAVE: u64 = 4096;

/// The large tables of one round.
pub(super) struct LargeTables<'a> {
    pub(super) config: &'a RelayOptions,
    pub(super) cleaner: &'a Cleaner,
    pub(super) tables: &'a [CleanUp<'a>],
    pub(super) views: &'a StatusViews,
}

impl LargeTables<'_> {
    /// Deletes the rows of the expired events up to the sequence `last` and, if it is given, the time `until`. The row
    /// lookup is left in `outbox` for reuse.
    ///
    /// Returns the sequence up to which later rounds no longer need the journal's entries. `None` if the journal or an
    /// index is missing, so that only a full scan can find the rows.
    pub(super) async fn delete(
        &self,
        outbox: &mut Tables<'_>,
        last: u64,
        until: Option<Timestamp>,
    ) -> Result<Option<u64>, Fault> {
        let config = self.config;
        let Some(journal) = journal::table(config, None).filter(|_| !self.tables.is_empty()) else { return Ok(None) };
        let Some(head) = journal::usable_head(&journal).await? else { return Ok(None) };
        let Some((is_walk_due, resume_page)) = journal.walk().await? else { return Ok(None) };
        if is_walk_due {
            self.walk(&journal, resume_page).await?;
        }
        let lookup = match self.cleaner.lookup(&config.source, &config.outbox).await {
            Ok(lookup) if head.end >= last && lookup.without_index().next().is_none() => lookup,
            // If the role may not read the id column, fall back to a walk, which does not need it.
            Err(fault) if fault.code != PRIVILEGE => return Err(fault),
            _ => return Ok(None),
        };
        let lookup = outbox.lookup.insert(lookup.with_id_rules(&head.id_rules, &config.outbox));
        let age_limit = Timestamp(waljet_job::now().0.saturating_sub(config.retention.keep.as_micros() as i64));
        // The events below the journal's floor have expired. Their rows must also be old enough.
        let mut sweep = Sweep::new(last.min(head.floor.saturating_sub(1)), age_limit.min(until.unwrap_or(age_limit)));
        while let Some(entries) = sweep.next_entries(&journal).await? {
            for batch in entries.chunks(MAX_IDS_PER_STATEMENT) {
                // A row that was not deleted is either gone already, or must stay for now. Tell the sweep which ones
                // remain, so that a later round tries them again.
                if self.delete_rows_of(lookup, batch).await? != batch.len() as u64 {
                    let exist = lookup.exist(batch).await?;
                    let waiting = if exist.contains(&true) { self.count_waiting(lookup, batch).await? } else { 0 };
                    sweep.note_remaining(
                        batch.iter().zip(exist).filter_map(|(entry, exists)| exists.then_some(entry)),
                        waiting,
                    );
                }
            }
        }
        Ok(Some(sweep.done_to()))
    }

    async fn delete_rows_of(&self, lookup: &mut RowLookup, entries: &[JournalEntry]) -> Result<u64, Fault> {
        let mut total = 0;
        for clean_up in self.tables {
            let Some(id_condition) = lookup.has_id_of(clean_up.table, entries) else { continue };
            let rows = self.cleaner.delete_by_id(clean_up, &id_condition).await?;
            count(self.views, clean_up.table, rows);
            total += rows;
        }
        Ok(total)
    }

    /// Counts the rows of `entries` that are newer than the cleanup's snapshot, and so must wait for a later one.
    async fn count_waiting(&self, lookup: &mut RowLookup, entries: &[JournalEntry]) -> Result<u64, Fault> {
        let mut total = 0;
        for clean_up in self.tables {
            let Some(id_condition) = lookup.has_id_of(clean_up.table, entries) else { continue };
            total += self.cleaner.count_waiting(clean_up, &id_condition).await?;
        }
        Ok(total)
    }

    /// Scans the tables from the heap page `from` on, deletes their old rows, and saves its progress in the journal.
    async fn walk(&self, journal: &JournalTable, from: u64) -> Result<(), Fault> {
        let mut next = Some(from);
        while let Some(first) = next.take() {
            let end = first + PAGES_PER_PROGRESS_SAVE;
            for clean_up in self.tables {
                let (rows, has_more) = self.cleaner.delete_in_pages(clean_up, first..end).await?;
                count(self.views, clean_up.table, rows);
                next = next.or(has_more.then_some(end));
            }
            journal.note_walk(next).await?;
        }
        Ok(())
    }
}

/// Reports deleted rows.
pub(super) fn count(views: &StatusViews, table: &TableName, rows: u64) {
    views.count_deleted(rows);
    if rows > 0 {
        tracing::debug!(table = %table, rows, "outbox cleaned up");
    }
}

//! Gives a running relay the [first rows](waljet_pipeline::tables) of its new tables. They are the rows that a catch-up
//! would publish, in the same order.

mod published;

use std::collections::HashSet;

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::IdSet;
use waljet_pipeline::journal::Call;
use waljet_pipeline::restore::catch_up::Compare;
use waljet_pipeline::tables::{FirstRows, Oid, SnapshotRange, TableCopy};
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::installation::coverage::note_copy_begun;
use waljet_postgres::{SourceOptions, TableFinder, TableName, TableRows, first_rows};

use crate::catch_up::row_filters::{RowFilters, narrow};
use crate::live_tables::LiveTables;
use crate::{RelayOptions, coverage};

impl LiveTables {
    /// Returns the options for only these new tables, under their present names.
    fn only(&self, tables: &[Oid]) -> Result<RelayOptions, Fault> {
        let all = self.options();
        let new = all.source.changes.permits.iter().filter(|new| tables.contains(&new.oid));
        let names: HashSet<&TableName> = new.map(|new| &new.name).collect();
        if names.len() != tables.len() {
            return Err(Fault::new(TABLE_MISSING, "a new table was dropped, or can no longer be read"));
        }
        let mut only = coverage::only(&all, |name| names.contains(name));
        only.source.connect = self.connect.clone();
        Ok(only)
    }

    async fn read_rows(&self, tables: &[Oid], range: Option<SnapshotRange<'_>>) -> Result<TableCopy, Fault> {
        let only = Box::new(self.only(tables)?);
        let config = Box::new(only.with_existing_columns().await?);
        let mut filters = RowFilters::read(&config, Compare::Unconfirmed).await?.conditions;
        match range.zip(config.source.polled.as_ref()) {
            Some((range, polled)) => narrow(&mut filters, polled.iter().map(|table| Some(table.is_in(range)))),
            None => narrow(&mut filters, first_rows::row_filters(&config.source).await?),
        }
        // This may take long, so it is left out of the last part of a polled copy, for which rounds wait.
        let is_first = range.is_none_or(|range| range.after.is_none());
        let published = if is_first { published::find(&config, &filters).await? } else { IdSet::default() };
        let mut rows = Vec::new();
        for ((table, name), filter) in config.tables().zip(filters) {
            let (sequence, created_at) = (table.columns.sequence.clone(), table.columns.created_at.clone());
            rows.push(TableRows { table: name.clone(), sequence, created_at, stored: None, filter });
        }
        let copy = Box::pin(first_rows::read(&self.connect, &rows, tables)).await?;
        Ok(TableCopy { rows: published::leave_out(&config, published, copy.rows), ..copy })
    }

    /// Returns the options for a statement about the relay's own tables.
    fn own_tables(&self) -> SourceOptions {
        let source = &self.options().source;
        SourceOptions::new(self.connect.clone(), &source.slot, &source.publication, Vec::new())
    }
}

impl FirstRows for LiveTables {
    fn writers<'a>(&'a self, tables: &'a [Oid]) -> Call<'a, Vec<(Oid, String)>> {
        Box::pin(first_rows::writers(&self.connect, tables))
    }

    fn read<'a>(&'a self, tables: &'a [Oid], range: Option<SnapshotRange<'a>>) -> Call<'a, TableCopy> {
        Box::pin(async move {
            let copy = self.read_rows(tables, range).await;
            self.failed_copies.note(tables, copy.as_ref().err());
            copy
        })
    }

    fn note_begun<'a>(&'a self, tables: &'a [Oid]) -> Call<'a, ()> {
        Box::pin(async move { note_copy_begun(&self.own_tables(), tables).await })
    }

    fn advance_wal(&self) -> Call<'_, Lsn> {
        Box::pin(async move {
            let position = first_rows::advance_wal(&self.own_tables()).await?;
            self.position_wanted().notify_one();
            Ok(position)
        })
    }
}

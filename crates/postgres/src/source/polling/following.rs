//! Lets a polling relay continue with other tables at each claim of its lease.
//!
//! A round may only read the tables that the checkpoint covers. So a new table is left out of the options until its
//! [first rows](waljet_pipeline::tables) are stored, and the statement that confirms them also lists the table.

use std::sync::Arc;

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::poll::LeaseStore;
use waljet_pipeline::tables::{TableSet, TableState};

use super::database::{Followed, PolledDatabase};
use crate::options::{NewTable, SourceOptions, TableName};
use crate::sql::oid_array;

impl PolledDatabase {
    /// Adopts the tables that can be read now. The caller has the lease, so no other relay begins a copy meanwhile.
    pub(super) async fn follow_tables(&self) -> Result<(), Fault> {
        let Some(finder) = &self.finder else { return Ok(()) };
        let found = finder.find().await?;
        let is_copied = |new: &&NewTable| TableState::of(None, Some(new.permit)) != TableState::NeedsCatchUp;
        let new: Vec<&NewTable> = found.source.changes.permits.iter().filter(is_copied).collect();
        let mut polled = SourceOptions::clone(&found.source);
        if let Some(tables) = &mut polled.polled {
            tables.retain(|table| new.iter().all(|new| new.name != table.name));
        }
        let (new, mut state) = (new.iter().map(|new| new.oid).collect(), self.state());
        (state.options, state.followed) = (Arc::new(polled), Some(Followed { found, new, copied_to: None }));
        Ok(())
    }

    pub(super) fn followed_tables(&self) -> Option<(Arc<TableSet>, Vec<Oid>)> {
        let state = self.state();
        let Followed { found, new, .. } = state.followed.as_ref()?;
        Some((Arc::new(TableSet { outbox: Arc::clone(&found.outbox), published: None }), new.clone()))
    }

    pub(super) async fn has_other_tables(&self, looks_again: bool) -> bool {
        let Some(finder) = &self.finder else { return false };
        if looks_again && self.has_replaced_table().await {
            return true;
        }
        if looks_again && finder.find().await.is_err() {
            return false;
        }
        let (now, mut state) = (Arc::clone(&finder.watch().borrow()), self.state());
        let has_others =
            state.followed.as_ref().is_some_and(|known| !known.found.source.reads_same_tables(&now.source));
        state.is_continued = has_others;
        has_others
    }

    /// Returns whether a polled name now has another table. The rows that a round has just counted then seem to be gone,
    /// and the next connection finds them in the old table.
    async fn has_replaced_table(&self) -> bool {
        let tables = self.state().tables.clone();
        let known: Vec<Oid> = tables.iter().map(|open| open.layout.table).collect();
        let sql = format!(
            "SELECT FROM {} listed WHERE oid <> ALL ({}) LIMIT 1",
            TableName::listed(tables.iter().map(|open| &open.table.name)),
            oid_array(&known)
        );
        self.own_rows("look for replaced tables", &sql).await.is_ok_and(|rows| !rows.is_empty())
    }

    pub(super) fn note_copied(&self, end: Lsn) {
        if let Some(followed) = &mut self.state().followed {
            followed.copied_to = Some(end);
        }
    }

    /// Returns the assignments for the new tables when the checkpoint moves to `end`.
    ///
    /// `snapshot_after` stays behind during a copy, since a catch-up that finishes it searches the stream from there.
    pub(super) fn set_coverage(&self, end: Lsn) -> String {
        match &self.state().followed {
            Some(Followed { new, copied_to: Some(to), .. }) if *to <= end => format!(
                ", snapshot_after = '{end}', tables = tables || ARRAY(SELECT new::regclass FROM unnest({}) new \
                 WHERE new <> ALL (tables::oid[]))",
                oid_array(new)
            ),
            Some(Followed { new, .. }) if !new.is_empty() => String::new(),
            _ => format!(", snapshot_after = '{end}'"),
        }
    }

    /// Polls the tables that the checkpoint has just begun to cover.
    pub(super) async fn add_copied_tables(&self) -> Result<(), Fault> {
        let Some(mut checkpoint) = self.load().await? else { return Ok(()) };
        {
            let state = &mut *self.state();
            let Some(followed) = &mut state.followed else { return Ok(()) };
            let source = &followed.found.source;
            let is_new = |name: &TableName| source.changes.permits.iter().any(|new| new.name == *name);
            state.unchecked = source.polled_tables().iter().filter(|table| is_new(&table.name)).cloned().collect();
            (state.options, followed.copied_to) = (Arc::clone(source), None);
            followed.new.clear();
        }
        self.cover_tables(&mut checkpoint).await?;
        self.read_layouts().await
    }
}

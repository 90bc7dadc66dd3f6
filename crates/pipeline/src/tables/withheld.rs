//! Keeps the rows that a slot sends of a table whose copy is not published yet.
//!
//! They follow the copy in their commit order, and the copy leaves them out. Reading them from the table instead would
//! lose those that the service has deleted meanwhile.

use std::collections::BTreeMap;
use std::error::Error;

use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pgoutput::{ColumnValue, Oid, PgOutputMessage, Tuple, Update};

use super::spool::{Spool, SpoolReader};
use crate::error::CATCH_UP;
use crate::{IdDigest, IdSet, Moves, SourceChange, TableLayout, binary};

/// The withheld rows of all tables.
#[derive(Debug, Default)]
pub(super) struct Withheld {
    /// Each row, as a `pgoutput` message whose relation is an index into `layouts`.
    spool: Spool,
    layouts: Vec<Layout>,
    /// The index of the last layout of each table.
    current: BTreeMap<Oid, usize>,
    ids: IdSet,
    /// The row that the open transaction has just deleted.
    deleted: Option<IdDigest>,
}

/// A layout, with the place of its id column.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) layout: TableLayout,
    id: Option<usize>,
}

/// Returns the withheld rows of some tables.
#[derive(Debug)]
pub(super) struct Release {
    tables: Vec<Oid>,
    rows: SpoolReader,
    /// The index of the layout that was returned last.
    layout: Option<usize>,
}

impl Layout {
    pub(super) fn new(layout: TableLayout, id: &str) -> Self {
        let id = layout.columns.iter().position(|column| column.name == id || column.now.as_deref() == Some(id));
        Self { layout, id }
    }

    /// Returns what identifies a row among those of all tables.
    fn id_of(&self, row: &Tuple) -> Option<IdDigest> {
        let id = match row.get(self.id?)? {
            ColumnValue::Binary(bytes) => binary::text(self.layout.columns.get(self.id?)?.type_oid, bytes)?,
            value => value.as_text()?.into(),
        };
        Some(IdDigest::of(&String::from_utf8_lossy(&id)).at(Lsn(self.layout.table.0.into())))
    }
}

impl Withheld {
    /// Notes the layout of a table's further rows.
    pub(super) fn describe(&mut self, layout: Layout) {
        self.current.insert(layout.layout.table, self.layouts.len());
        self.layouts.push(layout);
    }

    /// Adds a new row, or with `is_late` a [late update](SourceChange::LateUpdate).
    pub(super) fn push(&mut self, table: Oid, new: Tuple, is_late: bool) -> Result<(), Fault> {
        let index = *self.current.get(&table).ok_or_else(|| not_kept("a row came before its layout"))?;
        let layout = &self.layouts[index];
        if let Some(id) = layout.id_of(&new).filter(|_| !is_late) {
            // An `UPDATE` has moved a withheld or a copied row to another partition.
            if layout.layout.moves != Moves::Never && (self.deleted.take() == Some(id) || self.ids.contains(&id)) {
                return Ok(());
            }
            self.ids.insert(id);
        }
        let relation = Oid(index as u32);
        let message = match is_late {
            true => PgOutputMessage::Update(Update { relation, old: None, new }),
            false => PgOutputMessage::Insert(waljet_pgoutput::Insert { relation, new }),
        };
        self.spool.push(&message.to_bytes().map_err(not_kept)?).map_err(not_kept)
    }

    pub(super) fn note_delete(&mut self, table: Oid, key: &Tuple) {
        self.deleted = self.current.get(&table).and_then(|index| self.layouts[*index].id_of(key));
    }

    pub(super) fn end_transaction(&mut self) {
        self.deleted = None;
    }

    /// Returns whether a copied row is also withheld.
    pub(super) fn contains(&self, layout: &Layout, row: &Tuple) -> bool {
        !self.ids.is_empty() && layout.id_of(row).is_some_and(|id| self.ids.contains(&id))
    }

    /// Returns the layout with which the slot sends a table's next rows.
    pub(super) fn layout_of(&self, table: Oid) -> Option<&TableLayout> {
        Some(&self.layouts[*self.current.get(&table)?].layout)
    }

    /// Begins to return the rows of some tables. No row may be added until [`next`](Self::next) has returned all.
    pub(super) fn release(&mut self, tables: Vec<Oid>) -> Result<Release, Fault> {
        Ok(Release { tables, rows: std::mem::take(&mut self.spool).into_reader().map_err(not_kept)?, layout: None })
    }

    /// Returns the next row, after its layout if that has changed. The rows of other tables stay withheld.
    pub(super) fn next(&mut self, release: &mut Release) -> Result<Option<(Option<TableLayout>, SourceChange)>, Fault> {
        while let Some(record) = release.rows.pop().map_err(not_kept)? {
            let (Oid(index), row, is_late) = match PgOutputMessage::decode(record.clone()).map_err(not_kept)? {
                PgOutputMessage::Insert(insert) => (insert.relation, insert.new, false),
                PgOutputMessage::Update(update) => (update.relation, update.new, true),
                _ => return Err(not_kept("the file was changed")),
            };
            let index = index as usize;
            let layout = &self.layouts.get(index).ok_or_else(|| not_kept("the file was changed"))?.layout;
            let table = layout.table;
            if !release.tables.contains(&table) {
                self.spool.push(&record).map_err(not_kept)?;
                continue;
            }
            // The rows have left their transactions, by which a move would be recognized.
            let is_new = release.layout.replace(index) != Some(index);
            let layout = is_new.then(|| TableLayout { moves: Moves::Never, ..layout.clone() });
            let change =
                if is_late { SourceChange::LateUpdate { table, row } } else { SourceChange::Insert { table, row } };
            return Ok(Some((layout, change)));
        }
        Ok(None)
    }
}

fn not_kept(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Fault {
    let what = format!("could not keep the rows of a new table in a temporary file: {}", cause.into());
    Fault::acting(CATCH_UP, Action::Retry, what).hint("set TMPDIR to a writable directory with free space")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ColumnLayout;

    #[test]
    fn a_row_that_moves_to_another_partition_is_not_new() -> Result<(), Fault> {
        let (table, mut withheld) = (Oid(1), Withheld::default());
        let columns = vec![ColumnLayout { name: "id".into(), now: None, type_oid: Oid(25) }];
        let layout = TableLayout { table, outbox: None, moves: Moves::Whole, columns, unclear: Vec::new() };
        withheld.describe(Layout::new(layout, "id"));
        let row = |id: &str| Tuple::from_iter([ColumnValue::Text(id.as_bytes())]);
        withheld.note_delete(table, &row("moved"));
        withheld.push(table, row("moved"), false)?;
        withheld.note_delete(table, &row("written again"));
        withheld.end_transaction();
        withheld.push(table, row("written again"), false)?;
        let mut release = withheld.release(vec![table])?;
        let released = withheld.next(&mut release)?.map(|(_, change)| change);
        assert_eq!(released, Some(SourceChange::Insert { table, row: row("written again") }));
        assert!(withheld.next(&mut release)?.is_none());
        Ok(())
    }
}

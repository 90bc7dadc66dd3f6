//! Searches a relay's outbox tables for `waljet trace`, and translates between row ids and event ids, which may have a
//! prefix. The snapshot in the relay's checkpoint (its record of progress) shows which rows are published already.

use std::time::Duration;

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::EventIds;
use waljet_postgres::{EventRow, RowSearch, SearchedTable};
use waljet_relay::{RelayOptions, checkpoint};

use super::found_message::FoundMessage;

/// A session that searches all outbox tables.
#[derive(Debug)]
pub(super) struct OutboxSearch {
    search: RowSearch,
    tables: Vec<(SearchedTable, EventIds)>,
    /// Why the checkpoint could not be read. Without it, published rows cannot be told from pending ones.
    pub(super) unread: Option<Fault>,
}

/// A row, and the id of its event.
#[derive(Clone, Debug)]
pub(super) struct OutboxRow {
    table_index: usize,
    pub(super) table: String,
    pub(super) event_id: String,
    pub(super) row: EventRow,
}

/// The outbox rows of one aggregate.
#[derive(Default)]
pub(super) struct AggregateRows {
    /// The last rows of each table, the oldest first.
    pub(super) rows: Vec<OutboxRow>,
    /// For each table that was too large to be searched in time, the index that would help.
    pub(super) missing_indexes: Vec<String>,
}

impl OutboxSearch {
    /// Connects to the database. `limit` is the timeout for searching one table.
    pub(super) async fn open(relay: &RelayOptions, limit: Duration) -> Result<Self, Fault> {
        let checkpoint = checkpoint::load(relay).await;
        let stored = checkpoint.as_ref().ok().and_then(|checkpoint| checkpoint.as_ref()?.visible.clone());
        let (search, mut tables) = (RowSearch::connect(&relay.source.connect, limit).await?, Vec::new());
        for (table, name) in relay.with_existing_columns().await?.tables() {
            tables.push((search.table(name, &table.columns, stored.as_ref()).await?, relay.outbox.event_ids(table)));
        }
        Ok(Self { search, tables, unread: checkpoint.err() })
    }

    /// Finds a row by the id of its event, or by its own.
    pub(super) async fn with_id(&self, id: &str) -> Result<Option<OutboxRow>, Fault> {
        for (index, (table, ids)) in self.tables.iter().enumerate() {
            if let Some(row) = self.search.with_id(table, ids.row_id(id).unwrap_or(id)).await? {
                return Ok(Some(self.outbox_row(index, row)));
            }
        }
        Ok(None)
    }

    /// Finds the last `limit` rows of an aggregate in each table.
    pub(super) async fn of_aggregate(&self, aggregate: &str, limit: usize) -> Result<AggregateRows, Fault> {
        let mut found = AggregateRows::default();
        for (index, (table, _)) in self.tables.iter().enumerate() {
            match self.search.of_aggregate(table, aggregate, limit).await? {
                Some(rows) => found.rows.extend(rows.into_iter().map(|row| self.outbox_row(index, row))),
                None => found.missing_indexes.push(table.index()),
            }
        }
        Ok(found)
    }

    /// Returns whether a message is of an earlier event than a row, as far as that can be told.
    ///
    /// It compares the positions of the two rows if possible, because all events of a transaction have the same time.
    pub(super) async fn is_before(&self, message: &FoundMessage, row: &OutboxRow) -> Result<bool, Fault> {
        let (table, ids) = &self.tables[row.table_index];
        if let Some(id) = ids.row_id(message.event.id()).filter(|_| !message.is_copy())
            && let Some(is_before) = self.search.is_before(table, id, &row.row).await?
        {
            return Ok(is_before);
        }
        let time = message.event.commit_time().filter(|_| !message.is_copy()).unwrap_or(message.position.stored_at);
        // The message has no comparable row, so compare times. Without a time, assume that the message is older: its
        // row was probably cleaned up, and the cleanup removes the oldest rows first.
        Ok(row.row.created_at.is_none_or(|written_at| Timestamp(time) < written_at))
    }

    /// Reads the first `max_bytes` of the payload of a row.
    pub(super) async fn payload(&self, row: &OutboxRow, max_bytes: usize) -> Result<Option<Vec<u8>>, Fault> {
        self.search.payload(&self.tables[row.table_index].0, &row.row.names.id, max_bytes).await
    }

    /// Adds the table and the event id to a row.
    fn outbox_row(&self, table_index: usize, row: EventRow) -> OutboxRow {
        let (table, ids) = &self.tables[table_index];
        OutboxRow {
            table_index,
            table: table.name.to_string(),
            event_id: ids.event_id(&row.names.id).into_owned(),
            row,
        }
    }
}

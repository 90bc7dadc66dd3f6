//! Leaves the rows out of a copy whose events this relay has published before. An operator may ask for all rows of a
//! tenant that was restored from a dump, or of a table that was configured long ago.

use std::collections::HashMap;

use waljet_event::{Lsn, Position};
use waljet_fault::Fault;
use waljet_pipeline::journal::{Call, Journal, JournalPage};
use waljet_pipeline::tables::CopiedRows;
use waljet_pipeline::{EventIds, IdDigest, IdSet, OutboxTable, SourceChange};
use waljet_postgres::{RowOptions, RowSession};

use crate::{RelayOptions, checkpoint, journal};

/// How many bytes of the journal are read at once.
const READ_BYTES: usize = 512 * 1024;

struct UnpublishedRows {
    rows: Box<dyn CopiedRows>,
    published: IdSet,
    /// The id column of each table, and how it makes event ids.
    tables: HashMap<String, (String, EventIds)>,
    /// The same for the current table, with the place of the column.
    current: Option<(usize, EventIds)>,
}

/// Returns the ids of the published events among the rows that an operator has chosen. `filters` selects the rows of each
/// table. Any other new table has no history, and costs no search.
pub(super) async fn find(config: &RelayOptions, filters: &[Option<String>]) -> Result<IdSet, Fault> {
    let (session, mut chosen) = (RowSession::new(&config.source.connect), IdSet::default());
    for ((table, name), filter) in config.tables().zip(filters) {
        if config.source.changes.is_decided(name) {
            let (id, zone) = (table.columns.id.clone(), table.columns.created_at_zone.clone());
            let rows =
                RowOptions { session: session.clone(), table: name.clone(), id, created_at: None, zone, stored: None };
            let ids = config.outbox.event_ids(table);
            let add = |row_id: &str| chosen.insert(IdDigest::of(&ids.event_id(row_id)));
            Box::pin(rows.ids(filter.as_deref().unwrap_or("true"), add)).await?;
        }
    }
    if chosen.is_empty() {
        return Ok(chosen);
    }
    let mut published = IdSet::default();
    Box::pin(for_each_published(config, |id| published.extend(chosen.contains(&id).then_some(id)))).await?;
    Ok(published)
}

/// Reads the ids in the journal, or in the stream if there is no journal.
async fn for_each_published(config: &RelayOptions, mut each: impl FnMut(IdDigest)) -> Result<(), Fault> {
    if let Some(journal) = journal::table(config, None)
        && journal::usable_head(&journal).await?.is_some()
    {
        let mut next = Some(1);
        while let Some(first) = next {
            let pages = journal.pages(first, READ_BYTES).await?;
            pages.iter().filter_map(JournalPage::entries).flatten().for_each(|entry| each(IdDigest::of(&entry.id)));
            next = pages.last().map(|page| page.last() + 1);
        }
    } else if let Some(stored) = checkpoint::load(config).await? {
        let from = Position { history: stored.confirmed.history, commit_lsn: Lsn::ZERO, ordinal: 0 };
        let (client, stream) = (waljet_jetstream::connect(&config.nats).await?, &config.stream);
        let subjects = (&*stream.stream, &stream.subject_space);
        waljet_jetstream::ids_since(&client, &config.nats, subjects, &from).await?.iter().for_each(each);
    }
    Ok(())
}

/// Returns the rows without the `published` ones.
pub(super) fn leave_out(config: &RelayOptions, published: IdSet, rows: Box<dyn CopiedRows>) -> Box<dyn CopiedRows> {
    if published.is_empty() {
        return rows;
    }
    let ids = |table: &OutboxTable| (table.to_string(), (table.columns.id.clone(), config.outbox.event_ids(table)));
    let tables = config.outbox.tables.iter().map(ids).collect();
    Box::new(UnpublishedRows { rows, published, tables, current: None })
}

impl UnpublishedRows {
    fn is_published(&mut self, change: &SourceChange) -> bool {
        match change {
            SourceChange::Layout(layout) => {
                let table = layout.outbox.as_ref().and_then(|name| self.tables.get(name));
                self.current = table.and_then(|(id, ids)| {
                    Some((layout.columns.iter().position(|column| column.name == *id)?, ids.clone()))
                });
                false
            }
            SourceChange::Insert { row, .. } => self.current.as_ref().is_some_and(|(column, ids)| {
                let id = row.get(*column).and_then(|id| str::from_utf8(id.as_text()?).ok());
                id.is_some_and(|id| self.published.contains(&IdDigest::of(&ids.event_id(id))))
            }),
            _ => false,
        }
    }
}

impl CopiedRows for UnpublishedRows {
    fn next(&mut self) -> Call<'_, Option<SourceChange>> {
        Box::pin(async move {
            while let Some(change) = self.rows.next().await? {
                if !self.is_published(&change) {
                    return Ok(Some(change));
                }
            }
            Ok(None)
        })
    }
}

//! Looks up whether the events in the journal (PostgreSQL's index of published events) still have their rows in the
//! outbox tables.
//!
//! An event without a row cannot be rebuilt. So callers ask this before they evict a message or repair the stream, and
//! to find the journal entries that are no longer of use.

use waljet_pipeline::journal::{Call, JournalEntry, OutboxRows};
use waljet_postgres::RowLookup;

use crate::RelayOptions;

/// The outbox tables of a relay.
pub(crate) struct Tables<'a> {
    config: &'a RelayOptions,
    /// Opened on first use, since it is often not needed.
    pub(crate) lookup: Option<RowLookup>,
}

impl<'a> Tables<'a> {
    pub(crate) fn new(config: &'a RelayOptions) -> Self {
        Self { config, lookup: None }
    }

    /// Returns whether a lookup had to scan a whole table for lack of an index.
    pub(crate) fn were_scanned(&self) -> bool {
        self.lookup.as_ref().is_some_and(|lookup| lookup.without_index().next().is_some())
    }
}

impl OutboxRows for Tables<'_> {
    fn exist<'a>(&'a mut self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        Box::pin(async move {
            let lookup = match &mut self.lookup {
                Some(lookup) => lookup,
                None => {
                    let (rules, outbox) = (super::id_rules(self.config).await?, &self.config.outbox);
                    let lookup = RowLookup::open_for_ids(&self.config.source, outbox).await?;
                    self.lookup.insert(lookup.with_id_rules(&rules, outbox))
                }
            };
            let found = lookup.exist(entries).await?;
            // The prefix of an event id can name its table. An id with an unknown prefix cannot be looked up, so its
            // row is assumed to exist. But not if events can also be logical messages (`pg_logical_emit_message`): the
            // event may then be one of those, which never have a row.
            let has_only_rows = self.config.outbox.message_prefix.is_none();
            let may_exist =
                |entry: &JournalEntry| has_only_rows && !entry.id.is_empty() && lookup.has_unknown_prefix(entry);
            Ok(entries.iter().zip(found).map(|(entry, is_found)| is_found || may_exist(entry)).collect())
        })
    }
}

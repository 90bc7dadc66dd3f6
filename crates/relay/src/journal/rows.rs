//! Asks the outbox tables which events of the journal have their rows.

use waljet_pipeline::journal::{Call, Entry, OutboxRows};
use waljet_postgres::RowLookup;

use crate::RelayOptions;

/// The outbox tables of a relay.
pub(super) struct Tables<'a> {
    config: &'a RelayOptions,
    /// Opened for the first question, since there is often none.
    lookup: Option<RowLookup>,
}

impl<'a> Tables<'a> {
    pub(super) fn new(config: &'a RelayOptions) -> Self {
        Self { config, lookup: None }
    }
}

impl OutboxRows for Tables<'_> {
    fn exist<'a>(&'a mut self, entries: &'a [Entry]) -> Call<'a, Vec<bool>> {
        Box::pin(async move {
            let lookup = match &mut self.lookup {
                Some(lookup) => lookup,
                None => self.lookup.insert(RowLookup::open(&self.config.source, &self.config.outbox).await?),
            };
            let ids: Vec<_> = entries.iter().map(|entry| &*entry.id).collect();
            lookup.exist(&ids).await
        })
    }
}

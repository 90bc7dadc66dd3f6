//! Rebuilds the message of an event from its row or its dead letter, to restore a message that the stream has lost. The
//! position and the commit time come from the event's entry in the *journal*, the index of published events.

use waljet_event::headers;
use waljet_fault::Fault;
use waljet_pgoutput::Tuple;

use crate::journal::JournalEntry;
use crate::message::compose::{ComposeOutcome, Composer, SubjectBy};
use crate::message::outbox::Mapping;
use crate::{DeadLetter, EventIds, MessageOptions, OutboundMessage, TableLayout};

/// Makes messages with the positions and the commit times of the journal.
#[derive(Debug)]
pub struct Restorer {
    composer: Composer,
    /// For each outbox table, in the order of the configuration.
    mappings: Vec<Mapping>,
}

impl Restorer {
    /// Prepares for rows with these layouts, one for each outbox table.
    ///
    /// # Errors
    ///
    /// A table lacks a column that every event needs.
    pub fn new(options: MessageOptions, layouts: &[TableLayout]) -> Result<Self, Fault> {
        let mut composer = Composer::new(&options.outbox, options.route, options.headers);
        let mut mappings = Vec::new();
        for (origin, layout) in composer.origins.iter_mut().zip(layouts) {
            let mapping = Mapping::new(origin, layout).map_err(|error| {
                Fault::new(error.code(), format!("the rows of {} cannot be read", origin.shown))
                    .hint(error.hint())
                    .cause(error)
            })?;
            origin.has_tenant = mapping.has_tenant();
            mappings.push(mapping);
        }
        Ok(Self { composer, mappings })
    }

    /// Overrides how event ids are derived for the next rows of the table with this index.
    pub fn use_ids(&mut self, table: usize, ids: &EventIds) {
        if let Some(origin) = self.composer.origins.get_mut(table).filter(|origin| origin.ids != *ids) {
            origin.ids = ids.clone();
        }
    }

    /// Makes the message of a row of the table with this index. `None` if the row is no valid event any more.
    pub fn of_row(&mut self, table: usize, row: &Tuple, entry: &JournalEntry) -> Option<OutboundMessage> {
        let mapping = self.mappings.get(table)?;
        let (mut packed, None) = mapping.pack(self.composer.origins.get(table)?, row) else { return None };
        if entry.position.is_from_table() && entry.origin.header().is_none() {
            packed.age = mapping.age(row);
        }
        // The event was published, so a rule that would drop it today does not count.
        match self.composer.compose(&packed, entry.position, entry.commit_time, SubjectBy::RouteAlways).ok()? {
            ComposeOutcome::Message(composed) => {
                finish(composed.into_message(packed, entry.position, entry.commit_time, row.data().len()), entry)
            }
            ComposeOutcome::Dropped(_) => None,
        }
    }

    /// Makes the message of a dead letter, with the changes of the operator.
    pub fn of_dead_letter(&mut self, letter: &DeadLetter, entry: &JournalEntry) -> Option<OutboundMessage> {
        let composed = self.composer.compose_dead_letter(
            &letter.event,
            entry.position,
            entry.commit_time,
            letter.subject.as_deref(),
        );
        finish(composed.ok()?, entry)
    }
}

/// Adds the dead-letter header if the original had it. Returns `None` if the id is no longer that of the entry.
fn finish(mut message: OutboundMessage, entry: &JournalEntry) -> Option<OutboundMessage> {
    if let Some(state) = entry.origin.header() {
        message.headers = message.headers.with(headers::DEAD_LETTER, state);
    }
    (message.id == entry.id).then_some(message)
}

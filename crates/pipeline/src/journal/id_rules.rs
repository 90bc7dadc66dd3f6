//! Records in the journal (the index of published events) how event ids were derived from row ids.
//!
//! An event's id is its row's id, possibly with a prefix that depends on the configuration. To restore a lost message,
//! the relay has to find the row from the event id, so it needs the prefix that applied when the event was published.
//! The journal therefore keeps a list of *rules*, and adds one whenever these settings change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{EventIds, OutboxOptions, OutboxTable};

/// For each configured table, how its event ids were derived. `None` if the table was not configured at that time.
pub type TableIds = Vec<Option<EventIds>>;

/// How row ids were turned into event ids, from one sequence up to the next rule. The field names are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct IdRule {
    /// The first sequence to which it applies.
    pub from: u64,
    /// How the ids were made, by table name.
    tables: BTreeMap<String, EventIds>,
}

impl IdRule {
    /// Creates a rule from the current settings.
    #[must_use]
    pub fn of(outbox: &OutboxOptions) -> Self {
        // The ids of a pattern's tables follow from their names. Listing these would add a rule for each new table.
        let named = outbox.configured().filter(|table| !outbox.is_matched(table));
        Self { from: 0, tables: named.map(|table| (table.to_string(), outbox.event_ids(table))).collect() }
    }

    /// Maps the rule to the tables that are configured now.
    #[must_use]
    pub fn for_tables(&self, outbox: &OutboxOptions) -> TableIds {
        let names: Vec<String> = outbox.configured().map(ToString::to_string).collect();
        // If one table has appeared and another has disappeared, assume a rename.
        let mut removed_tables = self.tables.iter().filter(|(name, _)| !names.contains(name)).map(|(_, ids)| ids);
        let ids = |(table, name): (&OutboxTable, &String)| match self.tables.get(name) {
            None if outbox.is_matched(table) => Some(outbox.event_ids(table)),
            recorded => recorded.or_else(|| removed_tables.next()).cloned(),
        };
        outbox.tables.iter().zip(&names).map(ids).collect()
    }

    /// Returns `rules` with this rule in effect from a sequence on; `None` if it already is.
    pub(super) fn added_to(&self, rules: &[Self], from: u64) -> Option<Vec<Self>> {
        if rules.last().is_some_and(|last| last.tables == self.tables && last.from <= from) {
            return None;
        }
        let earlier = rules.iter().filter(|rule| rule.from < from).cloned();
        Some(earlier.chain([Self { from, ..self.clone() }]).collect())
    }
}

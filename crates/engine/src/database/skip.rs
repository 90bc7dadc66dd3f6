//! What `waljet consumers skip` asks of the dispatcher.

use serde::{Deserialize, Serialize};
use waljet_event::matches_pattern;
use waljet_stream::Event;

use super::facts::EventFacts;

/// The events of one type that an operator has given up, as far as they were in the stream.
///
/// It is a line of JSON among the `accepted_gaps` of a declaration, where older programs only look for the ids of their
/// own gaps. Other versions read it, so members are only added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skip {
    /// Tells it from others. A later skip has a higher one.
    pub skip_id: i64,
    /// The type or pattern.
    pub pattern: String,
    /// Set if only the events of this tenant are meant.
    pub tenant: Option<String>,
    /// The last sequence of the stream at that time.
    pub to: u64,
    /// The latest commit among these events, in microseconds since 2000. A stream that has lost messages gives their
    /// sequences to later events.
    pub committed_by: i64,
    /// The line for the history of each event, which says who has skipped it.
    pub history: String,
    /// Whether the command has also discarded the events that waited in the database.
    pub is_finished: bool,
}

impl Skip {
    /// Returns whether it gives up an event of the stream.
    pub(super) fn covers(&self, event: &EventFacts<'_>) -> bool {
        event.time.at <= self.committed_by && self.includes(event.sequence, event.kind, event.tenant)
    }

    /// Returns whether it [includes](Self::includes) the event with this sequence.
    pub fn includes_event(&self, sequence: u64, event: &Event) -> bool {
        self.includes(sequence, &event.full_type(), event.tenant_id().as_deref())
    }

    /// Returns whether it is about the events of this type and tenant, up to this sequence.
    pub fn includes(&self, sequence: u64, kind: &str, tenant: Option<&str>) -> bool {
        sequence <= self.to
            && self.tenant.as_deref().is_none_or(|own| Some(own) == tenant)
            && matches_pattern(&self.pattern, kind)
    }

    /// Reads those among the accepted gaps of a declaration.
    pub fn among(accepted_gaps: &[String]) -> Vec<Self> {
        accepted_gaps.iter().filter_map(|entry| serde_json::from_str(entry).ok()).collect()
    }

    /// Returns the other entries, which are the ids of gaps.
    pub fn gaps_beside(accepted_gaps: &[String]) -> impl Iterator<Item = &String> {
        accepted_gaps.iter().filter(|entry| serde_json::from_str::<Self>(entry).is_err())
    }
}

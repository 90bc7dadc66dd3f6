//! The request that `waljet consumers skip` leaves for the dispatcher: discard the events of a type without processing
//! them.

use serde::{Deserialize, Serialize};
use waljet_event::matches_pattern;
use waljet_stream::Event;

use super::facts::EventFacts;

/// The events of one type that an operator has skipped, up to the end of the stream at that time.
///
/// A skip is stored as JSON in the `accepted_gaps` of a consumer's declaration. That list otherwise has the ids of the
/// gaps (possible losses of events) that an operator has accepted. Other versions read a skip, so fields may only be
/// added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skip {
    /// Identifies the skip. A later skip has a higher id.
    pub skip_id: i64,
    /// The type or pattern.
    pub pattern: String,
    /// Set if only the events of this tenant are skipped.
    pub tenant: Option<String>,
    /// The last sequence of the stream when the command ran.
    pub to: u64,
    /// The latest commit time of the skipped events, in microseconds since 2000. The sequence alone is not enough: a
    /// stream that has lost messages reuses their sequences for later events.
    pub committed_by: i64,
    /// The line that is added to each event's history, and says who skipped the event.
    pub history: String,
    /// Whether the command has also discarded the events that waited in the database.
    pub is_finished: bool,
}

impl Skip {
    /// Returns whether the skip applies to an event of the stream.
    pub(super) fn covers(&self, event: &EventFacts<'_>) -> bool {
        event.time.at <= self.committed_by && self.includes(event.sequence, event.kind, event.tenant)
    }

    /// Returns whether the skip [includes](Self::includes) the event with this sequence.
    pub fn includes_event(&self, sequence: u64, event: &Event) -> bool {
        self.includes(sequence, &event.full_type(), event.tenant_id().as_deref())
    }

    /// Returns whether the skip includes an event with this sequence, type and tenant.
    pub fn includes(&self, sequence: u64, kind: &str, tenant: Option<&str>) -> bool {
        sequence <= self.to
            && self.tenant.as_deref().is_none_or(|own| Some(own) == tenant)
            && matches_pattern(&self.pattern, kind)
    }

    /// Parses the skips among the accepted gaps of a declaration.
    pub fn among(accepted_gaps: &[String]) -> Vec<Self> {
        accepted_gaps.iter().filter_map(|entry| serde_json::from_str(entry).ok()).collect()
    }

    /// Returns the entries that are not skips, which are the ids of gaps.
    pub fn gaps_beside(accepted_gaps: &[String]) -> impl Iterator<Item = &String> {
        accepted_gaps.iter().filter(|entry| serde_json::from_str::<Self>(entry).is_err())
    }
}

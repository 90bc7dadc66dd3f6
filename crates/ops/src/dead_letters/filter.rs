//! Conditions that select dead letters.

use bytes::Bytes;
use waljet_event::{Timestamp, original_id, pasted};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::DeadLetterRecord;

use crate::type_filter::names_type;

/// Conditions that must all hold. The default filter matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The id of the event. It also selects the copies that `waljet replay` has made of it.
    pub id: Option<String>,
    /// An aggregate, such as `order/42` or `42`.
    pub aggregate: Option<String>,
    /// The type of the event.
    pub event_type: Option<String>,
    /// The tenant of the event.
    pub tenant: Option<String>,
    /// The error code.
    pub code: Option<String>,
    /// Matches events that became dead letters at this time or later.
    pub since: Option<Timestamp>,
    /// Matches events that became dead letters before this time.
    pub until: Option<Timestamp>,
    /// Matches only events that are no longer retried.
    pub only_dead: bool,
}

impl Filter {
    /// Returns whether the filter contains an id, aggregate or type that the user entered.
    pub(super) fn names_events(&self) -> bool {
        self.id.is_some() || self.aggregate.is_some() || self.event_type.is_some()
    }

    pub(super) fn matches(&self, record: &DeadLetterRecord) -> bool {
        let event = &record.letter.event;
        // A value that is not UTF-8 is compared as it is shown.
        let text = |value: &Option<Bytes>| value.as_deref().map(|value| String::from_utf8_lossy(value).into_owned());
        let has_id = |wanted: &str| {
            text(&event.id).is_some_and(|id| pasted::is_id(wanted, &id) || pasted::is_id(wanted, original_id(&id)))
        };
        let has_aggregate = |wanted: &str| {
            let [kind, id, event_type] = [&event.aggregate_type, &event.aggregate_id, &event.event_type]
                .map(|one| text(one).unwrap_or_default());
            pasted::is_aggregate(wanted, (&kind, &id), &event_type)
        };
        let has_type = |wanted| names_type(wanted, event.aggregate_type.as_deref(), event.event_type.as_deref());
        self.id.as_deref().is_none_or(has_id)
            && self.event_type.as_deref().is_none_or(has_type)
            && (self.tenant.is_none() || self.tenant == text(&event.tenant_id))
            && self.aggregate.as_deref().is_none_or(has_aggregate)
            && self.code.as_ref().is_none_or(|code| record.letter.reason == *code)
            && self.since.is_none_or(|since| record.letter.at >= since)
            && self.until.is_none_or(|until| record.letter.at < until)
            && (!self.only_dead || record.letter.state == DeadLetterState::Dead)
    }
}

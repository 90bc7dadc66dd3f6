//! Conditions that select dead letters.

use bytes::Bytes;
use waljet_event::Timestamp;
use waljet_pipeline::dead_letter::DeadLetterRecord;

use crate::type_filter::names_type;

/// Conditions that all have to hold. The default takes everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The id of the event.
    pub id: Option<String>,
    /// Aggregate type and id, such as `order/42`.
    pub aggregate: Option<String>,
    /// The type of the event.
    pub event_type: Option<String>,
    /// Its tenant.
    pub tenant: Option<String>,
    /// The error code.
    pub code: Option<String>,
    /// It became a dead letter at this time or later.
    pub since: Option<Timestamp>,
    /// It became a dead letter before this time.
    pub until: Option<Timestamp>,
}

impl Filter {
    pub(super) fn takes(&self, record: &DeadLetterRecord) -> bool {
        let event = &record.letter.event;
        let is = |wanted: &Option<String>, found: &Option<Bytes>| {
            wanted.as_ref().is_none_or(|wanted| found.as_deref() == Some(wanted.as_bytes()))
        };
        let key = || {
            let text =
                |value: &Option<Bytes>| String::from_utf8_lossy(value.as_deref().unwrap_or_default()).into_owned();
            format!("{}/{}", text(&event.aggregate_type), text(&event.aggregate_id))
        };
        let has_type = |wanted| names_type(wanted, event.aggregate_type.as_deref(), event.event_type.as_deref());
        is(&self.id, &event.id)
            && self.event_type.as_deref().is_none_or(has_type)
            && is(&self.tenant, &event.tenant_id)
            && self.aggregate.as_ref().is_none_or(|wanted| *wanted == key())
            && self.code.as_ref().is_none_or(|code| record.letter.reason == *code)
            && self.since.is_none_or(|since| record.letter.at >= since)
            && self.until.is_none_or(|until| record.letter.at < until)
    }
}

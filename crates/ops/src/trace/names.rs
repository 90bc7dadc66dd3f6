//! What names an event in a report.

use std::borrow::Cow;

use serde::Serialize;
use waljet_stream::Event;

use crate::Redaction;

/// What names an event: decoded, and without the columns that `dead_letter.redact` names.
#[derive(Debug, Serialize)]
pub struct Names {
    /// Its id.
    pub id: String,
    /// Its type, as workers and targets know it.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// Such as `order/42`.
    pub aggregate: Option<String>,
    /// Its tenant.
    pub tenant_id: Option<String>,
}

impl Names {
    pub(super) fn of(event: &Event, redaction: &Redaction) -> Self {
        let shown = |column, value: Option<Cow<'_, str>>| value.map(|value| redaction.column(column, value));
        let full_type = Some(event.full_type()).filter(|full_type| !full_type.is_empty());
        // The type has both columns in it.
        let column = if redaction.hides("aggregate_type") { "aggregate_type" } else { "event_type" };
        let aggregate_type = shown("aggregate_type", event.aggregate_type()).map(|kind| kind + "/");
        Self {
            id: redaction.column("id", event.original_id()),
            event_type: shown(column, full_type),
            aggregate: shown("aggregate_id", event.aggregate_id()).map(|id| aggregate_type.unwrap_or_default() + &id),
            tenant_id: shown("tenant_id", event.tenant_id()),
        }
    }
}

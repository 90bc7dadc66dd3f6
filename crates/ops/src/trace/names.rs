//! The fields that identify an event in the reports of `waljet trace`: its id, type, aggregate and tenant.

use std::borrow::Cow;

use serde::Serialize;
use waljet_stream::Event;

use crate::Redaction;

/// The identifying fields of an event: decoded, and redacted according to `dead_letter.redact`.
#[derive(Debug, Serialize)]
pub struct EventNames {
    /// The event id.
    pub id: String,
    /// The full type, as workers and targets see it.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// The aggregate, such as `order/42`.
    pub aggregate: Option<String>,
    /// The tenant.
    pub tenant_id: Option<String>,
}

impl EventNames {
    pub(super) fn of(event: &Event, redaction: &Redaction) -> Self {
        let shown = |column, value: Option<Cow<'_, str>>| value.map(|value| redaction.column(column, value));
        let full_type = Some(event.full_type()).filter(|full_type| !full_type.is_empty());
        // The full type contains both columns, so it is hidden if either of them is.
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

//! One request to a *target* (a webhook endpoint), as the log of attempts and the list of recent deliveries show it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use waljet_event::headers;

use crate::message::is_named;
use crate::rules::{FailureReason, Time};

/// One request and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// When the request began.
    pub at: Time,
    /// The id of the event.
    pub event_id: Box<str>,
    /// The type of the event.
    pub event_type: Box<str>,
    /// The event's sequence in the stream, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The HTTP status of the response, if there was one.
    pub status: Option<u16>,
    /// Why the attempt failed; `None` for a success.
    pub reason: Option<FailureReason>,
    /// How long the request took.
    pub latency_ms: f64,
    /// The beginning of the response body, or why there was no response.
    pub response: Option<Box<str>>,
}

impl Attempt {
    /// Returns whether the attempt's event has this id, either in full or in the log's shortened form.
    pub fn is_of(&self, event_id: &str) -> bool {
        is_named(&self.event_id, event_id)
    }

    /// Returns the event's id and type, decoded for display. The fields hold the stored ASCII encoding.
    pub fn id_and_type(&self) -> [Cow<'_, str>; 2] {
        [&self.event_id, &self.event_type].map(|stored| headers::decoded_start(stored))
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.event_id.len() + self.event_type.len() + self.response.as_deref().map_or(0, str::len)
    }
}

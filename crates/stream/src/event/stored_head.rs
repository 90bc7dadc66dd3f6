//! The form in which a database keeps an event that waits or is a dead letter.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Event;
use crate::PackedHeaders;

/// All of an event but its payload. Its JSON is the column `head` of `waljet.consumer_event` and `waljet.target_event`,
/// so the names of the fields must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHead {
    /// The event's id.
    pub id: String,
    /// The subject of its message.
    pub subject: String,
    /// Names and values as they were sent, so the values are [encoded](waljet_event::headers::encoded).
    pub headers: Vec<(String, String)>,
}

impl StoredHead {
    /// Copies the head of an event.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        let headers = event.sent_headers().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { id: event.id().to_owned(), subject: event.subject().to_owned(), headers }
    }

    /// Reads the value of the column.
    pub fn parse(column: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(column)
    }

    /// Returns the value for the column.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // Texts have no values that JSON cannot hold.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns the whole event.
    #[must_use]
    pub fn with_payload(self, payload: impl Into<Bytes>) -> Event {
        Event::from_parts(self.id.into(), self.subject, PackedHeaders::new(&self.headers), payload.into())
    }
}

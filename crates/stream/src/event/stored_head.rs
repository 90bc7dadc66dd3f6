//! The format in which a waiting event or a dead letter is stored in a database: its *head* (id, subject and headers)
//! as JSON in one column, and its payload separately.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Event;
use crate::PackedHeaders;

/// All of an event but its payload. Its JSON is the column `head` of `waljet.consumer_event` and `waljet.target_event`,
/// so the names of the fields must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHead<Text = String> {
    /// The event's id.
    pub id: Text,
    /// The subject of its message.
    pub subject: Text,
    /// Names and values as they were sent, so the values are [encoded](waljet_event::headers::encoded).
    pub headers: Vec<(Text, Text)>,
}

/// A string borrowed from the column. It is copied only if its JSON contains an escape.
#[derive(Deserialize)]
struct Borrowed<'a>(#[serde(borrow)] Cow<'a, str>);

impl AsRef<str> for Borrowed<'_> {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl StoredHead {
    /// Returns the value for the column.
    #[must_use]
    pub fn column_of(event: &Event) -> Vec<u8> {
        StoredHead { id: event.id(), subject: event.subject(), headers: event.sent_headers().collect() }.to_bytes()
    }

    /// Reads the value of the column.
    pub fn parse(column: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(column)
    }

    /// Reads the value of the column, and returns the whole event. It is faster than [`StoredHead::parse`] and
    /// [`StoredHead::with_payload`], which matters when a whole backlog comes from the database.
    pub fn parse_event(column: &[u8], payload: impl Into<Bytes>) -> Result<Event, serde_json::Error> {
        serde_json::from_slice::<StoredHead<Borrowed<'_>>>(column).map(|head| head.with_payload(payload))
    }
}

impl<Text: Serialize> StoredHead<Text> {
    /// Returns the value for the column.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // Serializing strings cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl<Text: AsRef<str>> StoredHead<Text> {
    /// Returns the whole event.
    #[must_use]
    pub fn with_payload(self, payload: impl Into<Bytes>) -> Event {
        let (id, subject) = (self.id.as_ref().into(), self.subject.as_ref().to_owned());
        Event::from_parts(id, subject, PackedHeaders::new(&self.headers), payload.into())
    }
}

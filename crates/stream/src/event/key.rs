//! The key whose events are processed one after the other.

use std::sync::Arc;

use waljet_event::headers;

use super::Event;

/// The longest key, in bytes: an index entry of PostgreSQL holds 2,700. Longer keys are cut off, so the events of two
/// keys with the same beginning wait for each other.
pub(super) const LONGEST: usize = 500;

/// Names the aggregate of an event, in ASCII. Databases store this text, so its form must not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventKey {
    /// Aggregate type and id, such as `order/42`. It is `/42` if the message does not state the type, and the subject
    /// if the message has no aggregate.
    pub full: Arc<str>,
    /// `/42`, if the message states the type. Earlier events of the aggregate have this key if the relay did not send
    /// the type then.
    pub without_type: Option<Arc<str>>,
}

impl EventKey {
    /// Returns the key of an event.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        let Some(id) = event.headers.get(headers::AGGREGATE_ID) else {
            return Self { full: shortened(&headers::encoded(&event.subject)), without_type: None };
        };
        let without_type = shortened(&["/", &headers::encoded(id)].concat());
        let Some(aggregate_type) = event.headers.get(headers::AGGREGATE_TYPE) else {
            return Self { full: without_type, without_type: None };
        };
        let full = shortened(&[&*headers::encoded(aggregate_type), &without_type].concat());
        Self { full, without_type: Some(without_type) }
    }

    /// Reads aggregate type and id from a key that a database has stored, as far as it has them.
    #[must_use]
    pub fn halves(key: &str) -> Option<(String, String)> {
        // An encoded type may contain a slash, and has a question mark only at its ends.
        let end_of_word = key.find("?=/").map(|at| at + "?=".len()).filter(|end| headers::is_word(&key[..*end]));
        let slash = end_of_word.or_else(|| key.find('/'))?;
        // The key encodes the values of headers, which are encoded already.
        let decoded = |half| headers::decoded_start(&headers::decoded_start(half)).into_owned();
        Some((decoded(&key[..slash]), decoded(&key[slash + 1..])))
    }
}

fn shortened(ascii: &str) -> Arc<str> {
    ascii.get(..LONGEST).unwrap_or(ascii).into()
}

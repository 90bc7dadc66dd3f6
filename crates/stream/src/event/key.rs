//! The ordering key of an event, like a partition key in Kafka: events with the same key are processed sequentially.
//!
//! The key names the event's *aggregate*, the thing that it is about, such as `order/42`. It is built from the
//! message's headers, whose values are ASCII: other text is sent as an RFC 2047 *encoded word* (`=?…?=`).

use std::sync::Arc;

use waljet_event::headers;

use super::Event;

/// The maximum number of bytes that are kept of a key, since a PostgreSQL index entry holds only 2,700. A longer key is
/// truncated, and a hash of the whole key is appended.
pub(super) const MAX_KEY_LEN: usize = 500;

/// Names the aggregate of an event, in ASCII. Databases store this text, so its form must not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventKey {
    /// Aggregate type and id, such as `order/42`. It is `/42` if the message does not state the type, and the subject
    /// if the message has no aggregate.
    pub full: Arc<str>,
    /// The full key without the type, such as `/42`; `None` if the message states no type. Earlier events of the same
    /// aggregate are stored under this key if the relay did not send the type yet.
    pub without_type: Option<Arc<str>>,
}

impl EventKey {
    /// Returns the key of an event.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        let Some(id) = event.headers.get(headers::AGGREGATE_ID) else {
            return Self { full: shortened(&headers::encoded(&event.subject)), without_type: None };
        };
        let whole_id = ["/", &headers::encoded(id)].concat();
        let without_type = shortened(&whole_id);
        let Some(aggregate_type) = event.headers.get(headers::AGGREGATE_TYPE) else {
            return Self { full: without_type, without_type: None };
        };
        let full = shortened(&[&*headers::encoded(aggregate_type), &whole_id].concat());
        Self { full, without_type: Some(without_type) }
    }

    /// Returns the form in which releases before 0.4.0 stored a long key: truncated, without a hash. `None` if the key
    /// is short enough.
    #[must_use]
    pub fn cut_off(key: &str) -> Option<&str> {
        key.get(..MAX_KEY_LEN).filter(|cut| cut.len() < key.len())
    }

    /// Splits a stored key into aggregate type and aggregate id. Either may be truncated.
    #[must_use]
    pub fn halves(key: &str) -> Option<(String, String)> {
        let key = Self::cut_off(key).unwrap_or(key);
        // A type that is an encoded word (`=?…?=`) may contain a slash, so look for the end of that word first.
        let end_of_word = key.find("?=/").map(|at| at + "?=".len()).filter(|end| headers::is_word(&key[..*end]));
        let slash = end_of_word.or_else(|| key.find('/'))?;
        // Decode twice: the key encodes header values, which were encoded already.
        let decoded = |half| headers::decoded_start(&headers::decoded_start(half)).into_owned();
        Some((decoded(&key[..slash]), decoded(&key[slash + 1..])))
    }
}

/// Returns the key unchanged if it fits, and otherwise its beginning with a hash of the whole key.
fn shortened(ascii: &str) -> Arc<str> {
    let Some(beginning) = EventKey::cut_off(ascii) else { return ascii.into() };
    // This is FNV-1a. If two keys have the same hash, their events only wait for each other.
    let hash = ascii
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    format!("{beginning}#{hash:016x}").into()
}

//! An event as every reader sees it. Its id, type and tenant are defined here and nowhere else, so that handlers,
//! workers, webhooks and commands agree on them.

mod key;
mod payload_error;
mod stored_head;
mod written_row;

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::Deserialize;
use waljet_event::headers;

pub use self::key::EventKey;
pub use self::stored_head::StoredHead;
pub use self::written_row::WrittenRow;
use crate::{Message, PackedHeaders};

/// The largest payload that [`Event::detached`] copies. A larger one fills most of its receive buffer anyway.
const LARGEST_COPY: usize = 32 << 10;

/// An event of the stream.
///
/// ```
/// # fn example(event: &waljet_stream::Event) -> Result<(), serde_json::Error> {
/// #[derive(serde::Deserialize)]
/// struct OrderPaid { total: f64 }
///
/// if event.event_type().as_deref() == Some("paid") {
///     let paid: OrderPaid = event.json()?;
///     println!("{} paid {}", event.aggregate_id().unwrap_or_default(), paid.total);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Event {
    id: Arc<str>,
    subject: String,
    headers: PackedHeaders,
    payload: Bytes,
    attempt: u32,
    is_last_attempt: bool,
    /// The consumer's shutdown flag. A `OnceLock` can be set on an event that is already shared, which saves a copy.
    stopping: OnceLock<Arc<AtomicBool>>,
}

impl Event {
    /// Returns the event's id. It stays the same however often the event is delivered. A copy by `waljet replay` has
    /// its own.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the id that an event shares with its copies by `waljet replay`. Use it as an idempotency key.
    #[must_use]
    pub fn original_id(&self) -> &str {
        // A copy's id is the original id plus a suffix with the replay's name. Strip exactly that suffix, because the
        // original id may itself contain the separator.
        self.replay().and_then(|run| self.id.strip_suffix(&waljet_event::replayed_id("", &run))).unwrap_or(&self.id)
    }

    /// Returns the subject, such as `outbox.order.created`.
    #[must_use]
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns what kind of thing the event is about, such as `order`, if the message states it.
    #[must_use]
    pub fn aggregate_type(&self) -> Option<Cow<'_, str>> {
        self.header(headers::AGGREGATE_TYPE)
    }

    /// Returns the id of the aggregate that the event is about, such as `42`.
    #[must_use]
    pub fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        self.header(headers::AGGREGATE_ID)
    }

    /// Returns what happened, such as `created`, if the message states it.
    #[must_use]
    pub fn event_type(&self) -> Option<Cow<'_, str>> {
        self.header(headers::EVENT_TYPE)
    }

    /// Returns the type by which workers and webhook targets select the event, such as `order.created`.
    #[must_use]
    pub fn full_type(&self) -> Cow<'_, str> {
        if let Some(whole) = self.header(headers::WHOLE_TYPE) {
            return whole;
        }
        let (Some(of), Some(what)) = (self.aggregate_type(), self.event_type()) else {
            // Fall back to the subject without its first token.
            return self.subject.split_once('.').map_or(&*self.subject, |(_, rest)| rest).into();
        };
        // The event type may already begin with the aggregate type.
        let is_prefix = |(first, rest): (&str, &str)| first.eq_ignore_ascii_case(&of) && rest.starts_with('.');
        if what.split_at_checked(of.len()).is_some_and(is_prefix) { what } else { [&*of, ".", &*what].concat().into() }
    }

    /// Returns the tenant, by which webhook targets and commands can select the event.
    ///
    /// If the outbox table has a tenant column, only the column counts, even if it is NULL: anybody may have written a
    /// row's headers. Without such a column, the tenant is the header `Tenant-Id`.
    #[must_use]
    pub fn tenant_id(&self) -> Option<Cow<'_, str>> {
        match self.header(headers::OWN_TENANT_ID) {
            Some(column) => Some(column).filter(|tenant| !tenant.is_empty()),
            None => self.header(headers::TENANT_ID),
        }
    }

    /// Returns a header's value, decoded if waljet had to encode it.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        self.headers.get(name).map(headers::decoded)
    }

    /// Returns the payload as it was inserted into the outbox.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Reads the payload as JSON. Fails if it is not JSON, or not of this type; the error then names the field, but
    /// not its value.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.payload).map_err(|error| {
            // Keeping track of the path takes time, so only a payload that does not fit is read again.
            let again =
                serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(&self.payload));
            match again {
                Err(with_path) if error.is_data() => payload_error::without_value(&with_path),
                _ => error,
            }
        })
    }

    /// Returns which attempt of the consumer this is, from 1. Failures that are not the event's fault do not count.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns whether a failure of this call makes the event a dead letter. The handler can then record the failure,
    /// and return.
    #[must_use]
    pub fn is_last_attempt(&self) -> bool {
        self.is_last_attempt
    }

    /// Returns whether the consumer is shutting down, or this call can no longer commit. A long job can then save its
    /// progress, and return `RetryLater`.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stopping.get().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }

    /// Returns the run of `waljet replay` that made this copy; `None` for the event itself.
    #[must_use]
    pub fn replay(&self) -> Option<Cow<'_, str>> {
        self.header(headers::REPLAY)
    }
}

/// Methods for waljet's own crates. They are hidden because `waljet-consumer` exposes this type to services.
#[doc(hidden)]
impl Event {
    /// Converts a stored message. If it has no `Nats-Msg-Id`, the event id is `<stream>:<sequence>`.
    #[must_use]
    pub fn new(message: Message, stream: &str) -> Self {
        let id = message.headers.get(headers::MSG_ID).map(|id| headers::decoded(id).into());
        let id = id.unwrap_or_else(|| format!("{stream}:{}", message.position.sequence).into());
        Self::from_parts(id, message.subject, message.headers, message.payload)
    }

    /// Creates an event with a known id. The header values must be [encoded](headers::encoded).
    #[must_use]
    pub fn from_parts(id: Arc<str>, subject: String, headers: PackedHeaders, payload: Bytes) -> Self {
        Self { id, subject, headers, payload, attempt: 1, is_last_attempt: false, stopping: OnceLock::new() }
    }

    /// Sets the attempt number.
    #[must_use]
    pub fn with_attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    /// Sets whether this attempt is the last one.
    #[must_use]
    pub fn with_last_attempt(self, is_last_attempt: bool) -> Self {
        Self { is_last_attempt, ..self }
    }

    /// Lets [`Self::is_stopping`] follow the flag of its consumer.
    pub fn follow(&self, stopping: &Arc<AtomicBool>) {
        self.stopping.get_or_init(|| stopping.clone());
    }

    /// Copies a small payload out of the connection's receive buffer, so that the event does not keep the whole buffer
    /// alive.
    #[must_use]
    pub fn detached(mut self) -> Self {
        if self.payload.len() <= LARGEST_COPY {
            self.payload = Bytes::copy_from_slice(&self.payload);
        }
        self
    }

    /// Returns the headers with their values as they were sent.
    pub fn sent_headers(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.headers.iter()
    }

    /// Returns when its transaction was committed, in microseconds since 2000.
    #[must_use]
    pub fn commit_time(&self) -> Option<i64> {
        self.headers.get(headers::COMMIT_TIME).and_then(headers::parse_commit_time).map(|time| time.0)
    }

    /// Returns the id without copying it.
    #[must_use]
    pub fn shared_id(&self) -> Arc<str> {
        self.id.clone()
    }

    /// Returns how many bytes it takes in memory, roughly.
    #[must_use]
    pub fn size(&self) -> usize {
        1024 + self.payload.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamPosition;

    fn event(headers: &[(&str, &str)]) -> Event {
        let message = Message {
            position: StreamPosition::new(7, 0),
            subject: "outbox.order.created".into(),
            headers: PackedHeaders::new(headers),
            payload: "{\"total\": 1.5}".into(),
        };
        Event::new(message, "OUTBOX")
    }

    #[test]
    fn an_event_survives_being_stored() {
        let sent = event(&[("Nats-Msg-Id", "=?UTF-8?Q?Zo=C3=AB?="), ("Aggregate-Id", "42"), ("x", "1"), ("x", "\"")]);
        let column = StoredHead::column_of(&sent);
        let headers = sent.sent_headers().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let head = StoredHead { id: sent.id().to_owned(), subject: sent.subject().to_owned(), headers };
        assert_eq!(StoredHead::parse(&column).unwrap(), head);
        let stored = StoredHead::parse_event(&column, sent.payload().to_vec()).unwrap();
        assert_eq!((stored.id(), stored.subject()), ("Zo\u{eb}", "outbox.order.created"));
        assert_eq!(stored.headers, sent.headers);
        assert_eq!(stored.json::<serde_json::Value>().unwrap()["total"], 1.5);
    }

    #[test]
    fn a_header_of_the_row_names_the_tenant_only_if_the_table_has_no_such_column() {
        let tenant = |headers| event(headers).tenant_id().map(Cow::into_owned);
        assert_eq!(tenant(&[("Waljet-Tenant-Id", "acme"), ("Tenant-Id", "globex")]).as_deref(), Some("acme"));
        assert_eq!(tenant(&[("Waljet-Tenant-Id", ""), ("Tenant-Id", "globex")]), None);
        assert_eq!(tenant(&[("Tenant-Id", "globex")]).as_deref(), Some("globex"));
        assert_eq!(tenant(&[]), None);
    }

    #[test]
    fn the_error_about_a_payload_that_does_not_fit_names_the_field() {
        let error = event(&[]).json::<std::collections::HashMap<String, i32>>().unwrap_err();
        assert!(error.to_string().starts_with("total: invalid type: floating point"), "{error}");
        assert!(error.is_data() && error.line() == 1);
    }

    #[test]
    fn a_message_without_an_id_has_its_position_as_id() {
        assert_eq!(event(&[]).id(), "OUTBOX:7");
    }

    #[test]
    fn the_aggregate_keeps_its_order_and_other_messages_that_of_their_subject() {
        let keys = |headers: &[(&str, &str)]| {
            let key = EventKey::of(&event(headers));
            (key.full.to_string(), key.without_type.map(|short| short.to_string()))
        };
        assert_eq!(keys(&[("Aggregate-Id", "42")]), ("/42".into(), None));
        let typed = [("Aggregate-Id", "42"), ("Aggregate-Type", "order")];
        assert_eq!(keys(&typed), ("order/42".into(), Some("/42".into())));
        assert_eq!(keys(&[]), ("outbox.order.created".into(), None));
        let [one, other] = ["1", "2"].map(|end| keys(&[("Aggregate-Id", &("x".repeat(5000) + end))]).0);
        assert!(one != other && one.len() < 2 * key::MAX_KEY_LEN);
        assert_eq!(EventKey::cut_off(&one), Some(&*format!("/{}", "x".repeat(key::MAX_KEY_LEN - 1))));
    }

    #[test]
    fn a_stored_key_gives_back_its_aggregate() {
        let halves = |of: &str, id: &str| {
            let sent = [of, id].map(headers::encoded);
            let key = EventKey::of(&event(&[("Aggregate-Type", &sent[0]), ("Aggregate-Id", &sent[1])]));
            EventKey::halves(&key.full).unwrap()
        };
        for (of, id) in [("order", "a/b"), ("order", "Zo\u{eb}/1"), ("B\u{fc}ro/T\u{fc}r", " a?=/")] {
            assert_eq!(halves(of, id), (of.to_owned(), id.to_owned()));
        }
        let (_, start) = halves("order", &"\u{eb}".repeat(500));
        assert!(start.len() > 50 && start.chars().all(|character| character == '\u{eb}'), "{start}");
    }
}

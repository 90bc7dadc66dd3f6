//! A message for tests that do not depend on its content.

use bytes::Bytes;
use waljet_event::{OrderingKey, Position, Subject, Timestamp};

use crate::dead_letter::{EventIdentity, LetterSearch};
use crate::{Headers, OutboundMessage, RawEvent};

/// Creates the message of an event with aggregate type `order`.
///
/// # Panics
///
/// Never: the subject is valid.
#[must_use]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
pub fn message(position: Position, id: &str) -> OutboundMessage {
    let payload = Bytes::from_static(b"payload");
    OutboundMessage {
        position,
        commit_time: Timestamp(0),
        id: id.into(),
        key: OrderingKey::of("order", "1"),
        subject: Subject::new("outbox.order.created").unwrap(),
        headers: Headers::default(),
        row: (&RawEvent { payload: Some(payload.clone()), ..RawEvent::default() }).into(),
        payload,
        received: 7,
    }
}

/// Returns a search for the messages of dead letters, which are numbered from 1.
#[must_use]
pub fn letter_search(identities: &[EventIdentity]) -> LetterSearch {
    let mut search = LetterSearch::default();
    identities.iter().zip(1..).for_each(|(identity, number)| search.add(number, *identity, None));
    search
}

//! A task of a worker: its events, and the statements that claim them.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use waljet_event::{headers, replayed_id};
use waljet_stream::{Event, PackedHeaders};

use crate::protocol;
use crate::sql::{SqlError, Transaction};

/// One event or a batch, for one transaction.
pub(crate) struct Task {
    pub(crate) id: String,
    /// The index of its handler.
    pub(crate) handler: usize,
    /// It is safe in SQL, and there is at least one event: [`protocol::Reply::decode`] has checked both.
    ticket: String,
    events: Vec<Event>,
    /// How many of the first events are for the handler.
    new: usize,
    /// The consumer's name, if it keeps the ids of its events.
    inbox_name: Option<Arc<str>>,
    /// Whether its transaction has come as far as the handler.
    pub(crate) has_reached_handler: bool,
}

impl Task {
    /// Takes a task of a reply, and the payloads of its events from the beginning of `payloads`.
    pub(crate) fn new(task: protocol::Task<'_>, payloads: &mut Bytes, inbox_name: Option<Arc<str>>) -> Self {
        let with_payload = |head: protocol::EventHead<'_>| {
            let payload = payloads.split_to(head.size);
            event(head, payload)
        };
        let events: Vec<_> = task.events.into_iter().map(with_payload).collect();
        let protocol::Task { id, handler, ticket, .. } = task;
        Self { id, handler, ticket, new: events.len(), events, inbox_name, has_reached_handler: false }
    }

    pub(crate) fn first_event(&self) -> &Event {
        &self.events[0]
    }

    /// Returns the events that the inbox did not know, in their order.
    pub(crate) fn new_events(&self) -> &[Event] {
        &self.events[..self.new]
    }

    /// Returns the statement that claims all events. Without parameters, it can share a round trip with `BEGIN`.
    pub(crate) fn claim(&self, has_guard: bool) -> String {
        format!("SELECT waljet.claim('{}', {has_guard})", self.ticket)
    }

    /// Follows the claim: marks the events in the inbox. Returns whether any is new.
    pub(crate) async fn admit(&mut self, tx: &mut dyn Transaction) -> Result<bool, SqlError> {
        if let Some(consumer) = &self.inbox_name {
            let statement = "SELECT waljet.first_time_exact($1, id)::text FROM json_array_elements_text($2::json) id";
            let ids = json!(self.events.iter().map(Event::original_id).collect::<Vec<_>>());
            let rows = tx.rows(statement, &[consumer.to_string(), ids.to_string()]).await?;
            if rows.len() != self.events.len() {
                return Err(SqlError::unexpected());
            }
            self.new = 0;
            for (index, row) in rows.iter().enumerate() {
                if row.get(0)? {
                    self.events.swap(self.new, index);
                    self.new += 1;
                }
            }
        }
        self.has_reached_handler = true;
        Ok(self.new > 0)
    }
}

/// Returns the event as the stream has it. The protocol sends decoded headers, and the original id of a copy.
fn event(head: protocol::EventHead<'_>, payload: Bytes) -> Event {
    let encoded: Vec<_> = head.headers.iter().map(|(name, value)| (name, headers::encoded(value))).collect();
    let packed = PackedHeaders::new(&encoded);
    let id = match head.headers.get(headers::REPLAY) {
        Some(run) => replayed_id(&head.id, run).into(),
        None => head.id.into(),
    };
    Event::from_parts(id, head.subject.into(), packed, payload).with_attempt(head.attempt)
}

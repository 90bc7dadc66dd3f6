//! A task that a worker has received from the dispatcher: its events, and the statements that *claim* them, which
//! record them as done in the handler's transaction.
//!
//! A task is one event, a *batch* (several events for one call of the handler) or a *group* (several calls in one
//! transaction). If the consumer has an *inbox*, a table of processed event ids, `admit` also removes the duplicates
//! before the handler runs.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use waljet_engine::protocol;
use waljet_engine::sql::{SqlError, Transaction};
use waljet_event::{headers, replayed_id};
use waljet_stream::{Event, PackedHeaders};

use super::revocation::Revocation;

/// One event, a batch or a group, for one transaction.
pub(crate) struct Task {
    pub(crate) id: String,
    /// The index of its handler.
    pub(crate) handler: usize,
    /// The ticket (a fencing token). It can be put into SQL unescaped, because decoding the reply has validated it.
    ticket: String,
    /// Never empty, which decoding the reply has checked too.
    events: Vec<Event>,
    /// For each event that the inbox did not know, its index in the reply. `admit` moves these events to the front of
    /// `events`, so the handler gets the first `new_indexes.len()`.
    new_indexes: Vec<usize>,
    /// The index in the reply of the event at which a group has failed.
    pub(crate) failed_event: Option<usize>,
    /// The consumer's name, if it uses the *inbox*, the table of processed event ids.
    inbox_name: Option<Arc<str>>,
    /// Whether its transaction has come as far as the handler.
    pub(crate) has_reached_handler: bool,
    pub(crate) revocation: Revocation,
}

impl Task {
    /// Converts a task from the dispatcher's reply. Removes the payloads of its events from the front of `payloads`.
    pub(crate) fn new(task: protocol::AssignedTask<'_>, payloads: &mut Bytes, inbox_name: Option<Arc<str>>) -> Self {
        let with_payload = |head: protocol::EventHead<'_>| {
            let payload = payloads.split_to(head.size);
            event(head, payload)
        };
        let events: Vec<_> = task.events.into_iter().map(with_payload).collect();
        let protocol::AssignedTask { id, handler, ticket, .. } = task;
        let new_indexes = (0..events.len()).collect();
        Self {
            id,
            handler,
            ticket,
            new_indexes,
            failed_event: None,
            events,
            inbox_name,
            has_reached_handler: false,
            revocation: Revocation::of_task(),
        }
    }

    pub(crate) fn first_event(&self) -> &Event {
        &self.events[0]
    }

    /// Returns the events that the inbox did not know, in their order.
    pub(crate) fn new_events(&self) -> &[Event] {
        &self.events[..self.new_indexes.len()]
    }

    /// Notes at which of the new events a group has failed.
    pub(crate) fn record_failed_call(&mut self, event: usize) {
        self.failed_event = self.new_indexes.get(event).copied();
    }

    /// Returns the statement that claims all events. With `has_guard`, it also keeps the handler from committing. It
    /// has no parameters, so that it can share a round trip with `BEGIN`.
    pub(crate) fn claim(&self, has_guard: bool) -> String {
        format!("SELECT waljet.claim('{}', {has_guard})", self.ticket)
    }

    /// Adds the events to the inbox, if there is one, and moves those that it did not know to the front. Returns
    /// whether any is new. Call it after the claim.
    pub(crate) async fn admit(&mut self, tx: &mut dyn Transaction) -> Result<bool, SqlError> {
        if let Some(consumer) = &self.inbox_name {
            // For each id, in order, this records the id and returns whether it was new.
            let statement = "SELECT waljet.first_time_exact($1, id)::text FROM json_array_elements_text($2::json) id";
            let ids = json!(self.events.iter().map(Event::original_id).collect::<Vec<_>>());
            let rows = tx.rows(statement, &[consumer.to_string(), ids.to_string()]).await?;
            if rows.len() != self.events.len() {
                return Err(SqlError::unexpected());
            }
            self.new_indexes.clear();
            for (index, row) in rows.iter().enumerate() {
                if row.get(0)? {
                    self.events.swap(self.new_indexes.len(), index);
                    self.new_indexes.push(index);
                }
            }
        }
        self.has_reached_handler = true;
        Ok(!self.new_indexes.is_empty())
    }
}

/// Rebuilds an event as the stream has it. The worker protocol sends headers decoded, and for a replayed copy the id of
/// the original, so both are converted back.
fn event(head: protocol::EventHead<'_>, payload: Bytes) -> Event {
    let encoded: Vec<_> = head.headers.iter().map(|(name, value)| (name, headers::encoded(value))).collect();
    let packed = PackedHeaders::new(&encoded);
    let id = match head.headers.get(headers::REPLAY) {
        Some(run) => replayed_id(&head.id, run).into(),
        None => head.id.into(),
    };
    Event::from_parts(id, head.subject.into(), packed, payload)
        .with_attempt(head.attempt)
        .with_last_attempt(head.is_last_attempt)
}

//! The SQL for the dead letters and other waiting events of targets (webhook endpoints): copying their messages into
//! the database, and reading and editing them. A copy consists of the `head` (id, subject and headers) and the payload.
//!
//! Each such event has a row in `waljet.target_event`, which at first only refers to the message in the stream. The
//! copy lets the event outlive the stream's retention, and lets an operator edit it. The `dead-letters` commands use
//! the methods of `TargetStore`, and the deliverer uses those of `WebhookDatabase`.

use std::time::Duration;

use serde::Deserialize;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{HistoryEntry, Scope};
use waljet_postgres::FULL_TARGETS;
use waljet_postgres::consumers::WaitingEvent;
use waljet_postgres::sql::bytea;
use waljet_stream::{Event, EventKey, StoredHead};

use super::database::{WebhookDatabase, decoded, numbers};
use super::decisions::noted;
use super::rows::{PAGE, TargetRow};
use super::targets::TargetStore;
use crate::rules::{FailureReason, Sequence, TargetId, Time};

/// The condition for a row that still needs a copy.
const LACKS_COPY: &str = "head IS NULL AND state <> 'discarded'";

/// The events that may wait for longer than the stream keeps them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CopyCandidates {
    /// The events that have failed. An operator may want to edit them, so they are copied first, and regardless of the
    /// limit on copies.
    Failed,
    /// All events whose rows have not changed for this long, whatever they wait for.
    For(Duration),
}

/// A row of `waljet.target_event`, without its payload.
#[derive(Debug, Deserialize)]
struct TargetEventRow {
    number: u64,
    sequence: Sequence,
    key: String,
    event_id: String,
    event_type: String,
    state: String,
    attempts: u32,
    reason: Option<FailureReason>,
    status: Option<u16>,
    stored_at: Time,
    changed_at: Time,
    head: Option<String>,
    payload_bytes: Option<u64>,
    history: String,
}

impl TargetEventRow {
    /// Converts the row to the form of a consumer's event, so that the same commands work on both.
    fn into_event(self) -> WaitingEvent {
        let without_copy = || self.head_of_columns().to_bytes();
        // The column has one JSON entry per line, which become the items of an array.
        let history = String::from_utf8_lossy(&decoded(&self.history)).trim_end().replace('\n', ",");
        // For a `state` that is not one of a consumer's: the event waits for its retry, or for an earlier event.
        let fallback_state = if self.reason.is_some() { DeadLetterState::Retry } else { DeadLetterState::Parked };
        WaitingEvent {
            number: self.number,
            state: DeadLetterState::named(&self.state).unwrap_or(fallback_state),
            sequence: self.sequence.try_into().ok(),
            head: self.head.as_deref().filter(|head| !head.is_empty()).map_or_else(without_copy, decoded),
            payload_bytes: self.payload_bytes,
            // Releases up to 0.7.0 stored a copy with at least 1 attempt, so only `reason` shows whether there was one.
            attempts: if self.reason.is_some() { self.attempts } else { 0 },
            error: self.reason.map(|reason| reason.explain(self.status)),
            // The row does not have the time of the first attempt, and each attempt updates the row.
            stored_at: Timestamp(self.stored_at.0),
            changed_at: Timestamp(self.changed_at.0),
            history: HistoryEntry::history(&format!("[{history}]")),
        }
    }

    /// Builds a message head from the columns, for an event that has no copy. An empty subject indicates the missing
    /// copy.
    fn head_of_columns(&self) -> StoredHead {
        let (aggregate_type, aggregate_id) = EventKey::halves(&self.key).unwrap_or_default();
        let full_type = headers::decoded_start(&self.event_type);
        // The row has the full type, such as `order.paid`. If the aggregate type is known, that prefix is split off.
        let type_header = if aggregate_type.is_empty() {
            (headers::WHOLE_TYPE, &*full_type)
        } else {
            (headers::AGGREGATE_TYPE, &*aggregate_type)
        };
        let known = [
            type_header,
            (headers::AGGREGATE_ID, &*aggregate_id),
            (headers::EVENT_TYPE, full_type.strip_prefix(&format!("{aggregate_type}.")).unwrap_or(&full_type)),
        ];
        let headers = known.map(|(name, value)| (name.to_owned(), headers::encoded(value).into_owned())).into();
        StoredHead { id: headers::decoded_start(&self.event_id).into(), subject: String::new(), headers }
    }
}

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// Reads the events of a target that have failed or wait for an earlier one, in the order of their numbers.
    pub async fn events(
        &self,
        TargetRow { id, .. }: &TargetRow,
        scope: &Scope,
        mut each: impl FnMut(WaitingEvent),
    ) -> Result<(), Fault> {
        let wanted = match scope {
            Scope::These(these) => {
                format!("number = ANY ({})", numbers(these.iter().map(|number| number.cast_signed())))
            }
            Scope::Open => "state <> 'discarded'".to_owned(),
            Scope::All => "true".to_owned(),
        };
        // Keyset pagination by row number. An event that is being sent for the first time is left out.
        let mut after = 0;
        loop {
            let query = format!(
                "SELECT number, sequence, key, event_id, event_type, state, attempts, reason, status, stored_at, changed_at,
                    encode(head, 'base64') AS head, length(payload) AS payload_bytes, encode(history, 'base64') AS history
                FROM waljet.target_event WHERE target = {id} AND number > {after} AND {wanted} AND (state <> 'sending' OR reason IS NOT NULL)
                ORDER BY number LIMIT {PAGE}"
            );
            let page: Vec<TargetEventRow> = self.0.select("read the dead letters", &query).await?;
            let last = page.get(PAGE - 1).map(|row| row.number);
            page.into_iter().map(TargetEventRow::into_event).for_each(&mut each);
            let Some(last) = last else { return Ok(()) };
            after = last;
        }
    }

    /// Reads the payload of a dead letter.
    pub async fn payload(&self, number: u64) -> Result<Option<Vec<u8>>, Fault> {
        let sql = format!("SELECT to_json(encode(payload, 'base64')) FROM waljet.target_event WHERE number = {number}");
        Ok(self.0.rows::<String>("read the payload", &sql).await?.pop().as_deref().map(decoded))
    }

    /// Gives a dead letter another head, and another payload if there is one. `false` if it has changed since it was
    /// read.
    pub async fn edit(
        &self,
        before: &WaitingEvent,
        head: &[u8],
        payload: Option<&[u8]>,
        entry: &HistoryEntry,
    ) -> Result<bool, Fault> {
        let sql = format!(
            "UPDATE waljet.target_event SET head = {}, payload = {}, {} \
             WHERE number = {} AND head = {} AND state = 'dead' RETURNING 1",
            bytea(head),
            payload.map_or_else(|| "payload".to_owned(), bytea),
            noted(entry),
            before.number,
            bytea(&before.head)
        );
        self.0.run(&format!("edit dead letter {}", before.number), &sql).await
    }
}

impl WebhookDatabase {
    /// Returns a page of the events that have no copy yet, after the row number `after`. Each is (row number, sequence,
    /// time of storing).
    pub(crate) async fn without_copy(&self, which: CopyCandidates, after: i64) -> Result<Vec<(i64, u64, Time)>, Fault> {
        let condition = match which {
            // This fits the index `target_event_failed`.
            CopyCandidates::Failed => "reason IS NOT NULL".to_owned(),
            // Skip the targets that have used up their quota for copies. Copy only up to the end of the journal (the
            // relay's index of published events), or up to the last position read if none is stored. After a restore, a
            // copy from beyond the journal would be sent before all earlier events.
            CopyCandidates::For(time) => format!(
                "changed_at < now() - interval '{} s' AND target NOT IN ({FULL_TARGETS}) AND sequence BETWEEN 1 AND
                (SELECT coalesce((d.journaled ->> 'sequence')::bigint, d.head) FROM waljet.delivery d)",
                time.as_secs()
            ),
        };
        let sql = format!(
            "SELECT json_build_array(number, sequence, stored_at) FROM waljet.target_event
            WHERE {condition} AND {LACKS_COPY} AND number > {after} ORDER BY number LIMIT {PAGE}"
        );
        self.repeated("look for events that need a copy", &sql).await
    }

    /// Stores the copy of an event. An empty head says that the stream did not have it any more.
    pub(crate) async fn store_copy(&self, number: i64, event: Option<&Event>) -> Result<(), Fault> {
        let copy = event.map(|event| format!("{}, {}", bytea(&StoredHead::column_of(event)), bytea(event.payload())));
        let copy = copy.as_deref().unwrap_or("'', NULL");
        let sql = format!(
            "UPDATE waljet.target_event SET (head, payload) = ({copy}) WHERE number = {number} AND {LACKS_COPY}"
        );
        self.run("copy a waiting event", &sql).await.map(drop)
    }

    /// Reads the copy of an event, if it has one.
    pub(crate) async fn copy(&self, target: TargetId, sequence: Sequence) -> Result<Option<Event>, Fault> {
        let sql = format!(
            "SELECT json_build_array(encode(head, 'base64'), encode(payload, 'base64')) FROM waljet.target_event
            WHERE target = {target} AND sequence = {sequence} AND state <> 'discarded' AND payload IS NOT NULL"
        );
        let found = self.rows::<(String, String)>("read a dead letter", &sql).await?.pop();
        Ok(found.and_then(|(head, payload)| StoredHead::parse_event(&decoded(&head), decoded(&payload)).ok()))
    }

    /// Deletes the rows of events that were discarded more than `keep` ago.
    pub(crate) async fn forget_discarded(&self, keep: Duration) -> Result<(), Fault> {
        let sql = format!(
            "DELETE FROM waljet.target_event WHERE state = 'discarded' AND changed_at < now() - interval '{} s'",
            keep.as_secs()
        );
        self.run("remove old dead letters", &sql).await.map(drop)
    }
}

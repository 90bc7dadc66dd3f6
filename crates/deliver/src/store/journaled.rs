//! Lets the deliverer rewind to the end of the relay's journal (its index of published events in PostgreSQL), after a
//! restore has republished the later events at other sequences.
//!
//! The deliverer reads those events again. Those that had failed or were discarded already have rows in
//! `waljet.target_event`, under sequences that now belong to other messages. These rows are kept and *displaced*: they
//! get negative sequences, which sort before all others. When the same event arrives from the stream, its target
//! recognizes it by its id and skips it.

use serde::{Deserialize, Serialize};
use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;
use waljet_schema::journal::{IS_READABLE, WITHOUT_WAITING, end_of};
use waljet_stream::JournalEnd;
use waljet_stream::reader::Position;

use super::database::WebhookDatabase;
use crate::message::MAX_STORED_TEXT_BYTES;
use crate::rules::{Sequence, TargetId, Time};

/// **Stored data**: the sequence of a displaced row is its number plus this offset. The rows from a stream that was
/// replaced have even lower sequences, and are not matched by id, because other events may reuse their ids.
const DISPLACED: Sequence = -(1 << 61);

/// The column `journaled` of `waljet.delivery`: the last stream position that the journal covered at a save.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JournaledHead {
    /// The last sequence that the deliverer had read at that save.
    head: u64,
    /// These three fields are the journaled [`Position`].
    sequence: u64,
    stored_at: i64,
    fingerprint: i64,
}

impl JournaledHead {
    pub(super) fn new(head: Position, Position { sequence, stored_at, fingerprint }: Position) -> Self {
        Self { head: head.sequence, sequence, stored_at, fingerprint }
    }

    /// Returns the position if it is before `head`. Returns `None` if the value was stored with another head: a
    /// release before 0.5.0, which did not update this column, has then moved the head since.
    pub(super) fn before(self, head: u64) -> Option<Position> {
        let Self { sequence, stored_at, fingerprint, .. } = self;
        (self.head == head && sequence < head).then_some(Position { sequence, stored_at, fingerprint })
    }
}

/// Returns the statements that displace the rows after a position, if `is_mine` (this process has the lease) holds.
///
/// - `mine` locks the lease row. It is empty if the lease is lost, and the other two parts then change nothing.
/// - `outdated` deletes the operators' pending instructions, because their sequences now belong to other events. A
///   retry or a discard has already changed its row, and an event to resend is sent again anyway.
/// - The `UPDATE` displaces the rows that have a copy of their message, and those of discarded events.
pub(super) fn displace_after(position: Position, is_mine: &str) -> String {
    let (after, stored_at) = (position.sequence, Time(position.stored_at));
    format!(
        "WITH mine AS (SELECT FROM waljet.delivery WHERE {is_mine} FOR UPDATE),
        outdated AS (
            DELETE FROM waljet.target_change USING mine
            WHERE sequence > {after} AND kind IN ('retry', 'discard', 'event'))
        UPDATE waljet.target_event SET sequence = number + {DISPLACED} FROM mine
        WHERE sequence > {after} AND (payload IS NOT NULL OR state = 'discarded' AND stored_at >= '{stored_at}');"
    )
}

impl WebhookDatabase {
    /// Reads the end of the journal of a stream, if there is one that the role may read.
    pub(crate) async fn journal_end(&self, stream: &str) -> Result<Option<JournalEnd>, Fault> {
        let context = "read the end of the journal";
        if !self.run(context, IS_READABLE).await? {
            return Ok(None);
        }
        Ok(self.rows(context, &format!("{WITHOUT_WAITING}; {}", end_of(&quote_literal(stream)))).await?.pop())
    }

    /// Returns whether the journal shows that the events up to a sequence have expired, and were stored before a time.
    pub(crate) async fn expired_are_older(&self, stream: &str, last: u64, time: Time) -> Result<bool, Fault> {
        let context = "read the floor of the journal";
        // The floor is the journal's low watermark: the messages below it have expired.
        // A slot that is no longer used may have left a journal for the same stream, so every row must agree.
        let sql = format!(
            "SELECT 'true' FROM waljet.journal WHERE stream = {}
            HAVING every((floor > {last} AND below_floor_at < '{time}') IS TRUE)",
            quote_literal(stream)
        );
        Ok(self.run(context, IS_READABLE).await? && self.run(context, &sql).await?)
    }

    /// Reads the target and event id of each displaced row. Truncated ids are omitted, since they could match another
    /// event.
    pub(crate) async fn displaced(&self) -> Result<Vec<(TargetId, Box<str>)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(target, event_id) FROM waljet.target_event
            WHERE sequence BETWEEN {DISPLACED} AND -1 AND length(event_id) < {MAX_STORED_TEXT_BYTES}"
        );
        self.rows("read the waiting events", &sql).await
    }
}

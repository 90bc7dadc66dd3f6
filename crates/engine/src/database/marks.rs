//! The SQL that keeps deduplication working after a restore of the database. A *mark* is a row of
//! `waljet.consumer_done`, which records that one event after the consumer's position is finished.
//!
//! The *journal* is the relay's index of published events. After a restore, events beyond its end are republished at
//! other sequences, so their marks are found by event id and moved.

use std::collections::BTreeMap;

use waljet_event::headers;
use waljet_fault::LOCK_NOT_AVAILABLE;
use waljet_schema::journal::{IS_READABLE, WITHOUT_WAITING, end_of};
use waljet_stream::JournalEnd;

use super::{OwnerToken, list};
use crate::rules::{ASIDE, IdHash, MovedMark, Position};
use crate::sql::{Connection, SqlError, base64};

/// Reads the last sequence in the relay's journal for a stream, if this database has a journal. Call it outside of a
/// transaction.
pub(crate) async fn journal_end(db: &mut dyn Connection, stream: &str) -> Result<Option<JournalEnd>, SqlError> {
    if db.rows(IS_READABLE, &[]).await?.is_empty() {
        return Ok(None);
    }
    let query = end_of(&format!("convert_from(decode('{}', 'base64'), 'UTF8')", base64(stream)));
    match db.rows(&format!("{WITHOUT_WAITING}; {query}"), &[]).await {
        // A locked journal is reported as empty. The position then does not advance, but events are still processed.
        Err(error) if error.state.as_deref() == Some(LOCK_NOT_AVAILABLE) => {
            Ok(Some(JournalEnd { sequence: 0, is_built_in: true }))
        }
        rows => rows?.first().and_then(|row| row.text(0)).map(serde_json::from_str).transpose().map_err(SqlError::of),
    }
}

/// Reads the journal's floor, the lowest sequence that the built-in NATS server of `waljet serve` can restore, if the
/// stream is on that server.
pub(crate) async fn store_floor(db: &mut dyn Connection, stream: &str) -> Result<Option<u64>, SqlError> {
    if !journal_end(db, stream).await?.is_some_and(|end| end.is_built_in) {
        return Ok(None);
    }
    let query = format!(
        "SELECT max(floor)::text FROM waljet.journal JOIN waljet.store_lease USING (slot)
        WHERE store <> 'shared' AND stream = convert_from(decode('{}', 'base64'), 'UTF8')",
        base64(stream)
    );
    Ok(db.rows(&query, &[]).await?.first().and_then(|row| row.text(0)?.parse().ok()))
}

impl OwnerToken {
    /// Reads the marks after a position, indexed by event id. Only an event that a relay published, and which therefore
    /// has a fingerprint, can be republished at another sequence.
    pub(super) async fn done_ids(
        self,
        tx: &mut dyn Connection,
        position: Position,
    ) -> Result<BTreeMap<IdHash, Position>, SqlError> {
        let mut marks = BTreeMap::new();
        let statement = format!(
            "SELECT sequence, stored_at, fingerprint, id_hash FROM waljet.consumer_done
            WHERE consumer = {} AND sequence > {} AND fingerprint <> 0 AND id_hash IS NOT NULL",
            self.consumer, position.sequence
        );
        for row in tx.rows(&statement, &[]).await? {
            let mark = Position { sequence: row.get(0)?, stored_at: row.get(1)?, fingerprint: row.get(2)? };
            marks.insert(IdHash(row.get(3)?), mark);
        }
        marks.extend(self.ids_of_marks_without_fingerprint(tx, position).await?);
        Ok(marks)
    }

    /// Finds the ids for marks written by release 0.4.0, which stored neither a fingerprint nor an id for a waiting
    /// event. The id comes from the event's row.
    async fn ids_of_marks_without_fingerprint(
        self,
        tx: &mut dyn Connection,
        position: Position,
    ) -> Result<Vec<(IdHash, Position)>, SqlError> {
        let (consumer, after) = (self.consumer, position.sequence);
        let bare_marks = format!("waljet.consumer_done d WHERE d.consumer = {consumer} AND d.fingerprint IS NULL");
        // No index finds waiting events by sequence. So they are read at most once, and only if such a mark exists.
        let statement = format!(
            "SELECT e.sequence, mark.stored_at, e.event_id FROM waljet.consumer_event e, LATERAL (
                SELECT d.stored_at FROM {bare_marks} AND d.sequence = e.sequence
                    AND e.published_at = timestamptz '2000-01-01 00:00+00' + d.stored_at * interval '1 us' LIMIT 1) mark
            WHERE e.consumer = {consumer} AND e.sequence > {after} AND EXISTS (SELECT FROM {bare_marks})"
        );
        let mut marks = Vec::new();
        for row in tx.rows(&statement, &[]).await? {
            let id = headers::decoded(row.text(2).unwrap_or_default());
            marks.push((IdHash::of(&id), Position::new(row.get(0)?, row.get(1)?)));
        }
        Ok(marks)
    }

    /// Moves marks to new sequences. Stored events get the new sequences too, because a rewind selects them by
    /// sequence.
    pub(crate) async fn move_marks(self, tx: &mut dyn Connection, moved: &[MovedMark]) -> Result<(), SqlError> {
        if moved.is_empty() {
            return Ok(());
        }
        let consumer = self.consumer;
        let rows = list(moved.iter().map(|MovedMark { from, to }| {
            format!("({}, {}, {}, {}, {})", from.sequence, from.stored_at, to.sequence, to.stored_at, to.fingerprint)
        }));
        let time = |column| format!("timestamptz '2000-01-01 00:00+00' + m.{column} * interval '1 us'");
        // `m` lists the moves, and `marks` applies them to the marks. `waiting` finds the stored events at the old
        // positions, and the last UPDATE moves those events.
        //
        // A mark whose event has not been republished yet is set aside: `ASIDE` is added to its sequence. The row of a
        // stored event never gets such a sequence, hence `% ASIDE` and `< ASIDE`.
        //
        // Nested loops are off because a restored table may have no statistics. SKIP LOCKED keeps a row that a handler
        // has locked from delaying the heartbeat, which runs in this transaction.
        let statements = format!(
            "SET LOCAL enable_nestloop = off;
            WITH m (old_sequence, old_stored_at, sequence, stored_at, fingerprint) AS (VALUES {rows}),
            marks AS (
                UPDATE waljet.consumer_done d
                SET sequence = m.sequence, stored_at = m.stored_at, fingerprint = m.fingerprint
                FROM m WHERE (d.consumer, d.sequence, d.stored_at) = ({consumer}, m.old_sequence, m.old_stored_at)),
            waiting AS (
                SELECT e.number, m.sequence, {new_time} AS published_at
                FROM waljet.consumer_event e JOIN m
                    ON e.sequence = m.old_sequence % {ASIDE} AND e.published_at = {old_time}
                WHERE e.consumer = {consumer} AND m.sequence < {ASIDE} FOR UPDATE OF e SKIP LOCKED)
            UPDATE waljet.consumer_event e SET sequence = w.sequence, published_at = w.published_at
            FROM waiting w WHERE e.number = w.number",
            new_time = time("stored_at"),
            old_time = time("old_stored_at"),
        );
        tx.rows(&statements, &[]).await.map(drop)
    }
}

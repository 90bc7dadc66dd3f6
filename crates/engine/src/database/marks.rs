//! The statements with which the marks of finished events survive a restore of the database.

use std::collections::BTreeMap;

use waljet_event::headers;
use waljet_fault::LOCK_NOT_AVAILABLE;
use waljet_schema::journal::{IS_READABLE, WITHOUT_WAITING, end_of};
use waljet_stream::JournalEnd;

use super::Owned;
use super::tickets::list;
use crate::rules::{ASIDE, IdHash, MovedMark, Position};
use crate::sql::{Connection, SqlError, base64};

/// Reads the end of the journal of a stream, if this database has one. It runs outside of a transaction.
pub(crate) async fn journal_end(db: &mut dyn Connection, stream: &str) -> Result<Option<JournalEnd>, SqlError> {
    if db.rows(IS_READABLE, &[]).await?.is_empty() {
        return Ok(None);
    }
    let query = end_of(&format!("convert_from(decode('{}', 'base64'), 'UTF8')", base64(stream)));
    match db.rows(&format!("{WITHOUT_WAITING}; {query}"), &[]).await {
        // While the journal is locked, no position moves, but the events go on.
        Err(error) if error.state.as_deref() == Some(LOCK_NOT_AVAILABLE) => {
            Ok(Some(JournalEnd { sequence: 0, is_built_in: true }))
        }
        rows => rows?.first().and_then(|row| row.text(0)).map(serde_json::from_str).transpose().map_err(SqlError::of),
    }
}

/// Reads the first sequence that the built-in store of `waljet serve` can get back, if the stream is in such a store.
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

impl Owned {
    /// Reads the marks after a position by their ids. Only an event of a relay, which has a fingerprint, can come back.
    pub(super) async fn done_ids(
        self,
        tx: &mut dyn Connection,
        position: Position,
    ) -> Result<BTreeMap<IdHash, Position>, SqlError> {
        let mut marks = BTreeMap::new();
        if self.has_id_hashes {
            let statement = format!(
                "SELECT sequence, stored_at, fingerprint, id_hash FROM waljet.consumer_done
                WHERE consumer = {} AND sequence > {} AND fingerprint <> 0 AND id_hash IS NOT NULL",
                self.consumer, position.sequence
            );
            for row in tx.rows(&statement, &[]).await? {
                let mark = Position { sequence: row.get(0)?, stored_at: row.get(1)?, fingerprint: row.get(2)? };
                marks.insert(IdHash(row.get(3)?), mark);
            }
            marks.extend(self.ids_of_bare_marks(tx, position).await?);
        }
        Ok(marks)
    }

    /// Release 0.4.0 gives the mark of a waiting event neither a fingerprint nor an id. The event's row has the id.
    async fn ids_of_bare_marks(
        self,
        tx: &mut dyn Connection,
        position: Position,
    ) -> Result<Vec<(IdHash, Position)>, SqlError> {
        let (consumer, after) = (self.consumer, position.sequence);
        let bare = format!("waljet.consumer_done d WHERE d.consumer = {consumer} AND d.fingerprint IS NULL");
        // No index finds waiting events by sequence. So they are read at most once, and only if such a mark exists.
        let statement = format!(
            "SELECT e.sequence, mark.stored_at, e.event_id FROM waljet.consumer_event e, LATERAL (
                SELECT d.stored_at FROM {bare} AND d.sequence = e.sequence
                    AND e.published_at = timestamptz '2000-01-01 00:00+00' + d.stored_at * interval '1 us' LIMIT 1) mark
            WHERE e.consumer = {consumer} AND e.sequence > {after} AND EXISTS (SELECT FROM {bare})"
        );
        let mut marks = Vec::new();
        for row in tx.rows(&statement, &[]).await? {
            let id = headers::decoded(row.text(2).unwrap_or_default());
            marks.push((IdHash::of(&id), Position::new(row.get(0)?, row.get(1)?)));
        }
        Ok(marks)
    }

    /// Moves marks. The events among them that wait get their new sequences, too, since a rewind goes by those.
    pub(crate) async fn move_marks(self, tx: &mut dyn Connection, moved: &[MovedMark]) -> Result<(), SqlError> {
        if moved.is_empty() {
            return Ok(());
        }
        let consumer = self.consumer;
        let rows = list(moved.iter().map(|MovedMark { from, to }| {
            format!("({}, {}, {}, {}, {})", from.sequence, from.stored_at, to.sequence, to.stored_at, to.fingerprint)
        }));
        let time = |column| format!("timestamptz '2000-01-01 00:00+00' + m.{column} * interval '1 us'");
        // A restored table may have no statistics. A row that a handler has locked must not hold back the heartbeat.
        let statements = format!(
            "SET LOCAL enable_nestloop = off;
            WITH m (old_sequence, old_stored_at, sequence, stored_at, fingerprint) AS (VALUES {rows}),
            marks AS (
                UPDATE waljet.consumer_done d
                SET sequence = m.sequence, stored_at = m.stored_at, fingerprint = m.fingerprint
                FROM m WHERE (d.consumer, d.sequence, d.stored_at) = ({consumer}, m.old_sequence, m.old_stored_at)),
            waiting AS (
                SELECT e.number, m.sequence, {} AS published_at
                FROM waljet.consumer_event e JOIN m ON e.sequence = m.old_sequence % {ASIDE} AND e.published_at = {}
                WHERE e.consumer = {consumer} AND m.sequence < {ASIDE} FOR UPDATE OF e SKIP LOCKED)
            UPDATE waljet.consumer_event e SET sequence = w.sequence, published_at = w.published_at
            FROM waiting w WHERE e.number = w.number",
            time("stored_at"),
            time("old_stored_at"),
        );
        tx.rows(&statements, &[]).await.map(drop)
    }
}

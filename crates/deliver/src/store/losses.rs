//! Records that targets (webhook endpoints) have lost events, because the stream removed them before their delivery.
//! `waljet status` reports the loss as a problem until an operator accepts it.
//!
//! The deliverer does not stop for these losses, because one erased message must not block all targets. The record is a
//! *note*: an object in the JSON array `waljet.delivery.given_up`, whose key `gave_up` is its id. While the loss is not
//! accepted, the note is *open* and has a fixed id, so that further losses add no further notes.

use waljet_fault::Fault;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{FULL_TARGETS, add_given_up};

use super::lease::DeliveryLease;
use super::targets::TargetStore;

/// The id of the note while it is not accepted (*open*), and the JSON pattern that matches it.
const OPEN: &str = "removed";
const OPEN_NOTE_PATTERN: &str = r#"'[{"gave_up": "removed"}]'"#;

/// Returns a statement that adds the note, unless it is open already.
pub(super) fn note_loss(lease: &DeliveryLease) -> String {
    let (note, is_mine) = (add_given_up(OPEN, None, "NULL::timestamptz"), lease.is_mine());
    format!("UPDATE waljet.delivery SET {note} WHERE {is_mine} AND NOT given_up @> {OPEN_NOTE_PATTERN};")
}

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// If the note is open, returns the five targets that have lost most events so far, each with that number.
    pub async fn open_loss(&self) -> Result<Option<Vec<(String, u64)>>, Fault> {
        let sql = format!(
            "SELECT to_json(ARRAY(SELECT json_build_array(name, expired) FROM waljet.target_status
                WHERE expired > 0 ORDER BY expired DESC, name LIMIT 5))
            FROM waljet.delivery WHERE given_up @> {OPEN_NOTE_PATTERN}"
        );
        Ok(self.0.cached("read which targets have lost events", &sql).await?.pop())
    }

    /// Returns at most `count` targets that the deliverer has paused and whose events may expire, each with the number
    /// of those events. A role that may read only the views gets none.
    ///
    /// The waiting events of a paused target are copied into the database, up to a limit. `beyond` counts those without
    /// a copy: the rows without a payload, plus the events that are only in the stream (`behind`). A target has reached
    /// the limit if it gets no more rows (`blocked`), or has used up its bytes ([`FULL_TARGETS`]).
    pub async fn overflowing(&self, count: usize) -> Result<Vec<(String, u64)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(name, beyond) FROM waljet.target t JOIN waljet.target_state s ON s.target = t.id,
                LATERAL (SELECT count(*) + coalesce((s.behind ->> 'events')::bigint, 0) AS beyond
                    FROM waljet.target_event WHERE target = t.id AND state <> 'discarded' AND payload IS NULL) e
            WHERE s.pause_cause IS NOT NULL AND (s.blocked OR s.target IN ({FULL_TARGETS})) AND t.paused AND beyond > 0
            ORDER BY beyond DESC, name LIMIT {count}"
        );
        match self.0.cached("read which targets have reached the limit for copied events", &sql).await {
            Err(fault) if fault.code == PRIVILEGE => Ok(Vec::new()),
            found => found,
        }
    }

    /// Accepts the loss, by appending the time to the note's id. The next loss then adds a new open note.
    pub async fn accept_loss(&self) -> Result<(), Fault> {
        let sql = format!(
            "UPDATE waljet.delivery SET given_up = (SELECT jsonb_agg(CASE WHEN note ->> 'gave_up' = '{OPEN}'
                THEN note || jsonb_build_object('gave_up', '{OPEN}-' || (note ->> 'at')) ELSE note END)
            FROM jsonb_array_elements(given_up) note) WHERE given_up @> {OPEN_NOTE_PATTERN}"
        );
        self.0.run("accept that targets have lost events", &sql).await.map(drop)
    }
}

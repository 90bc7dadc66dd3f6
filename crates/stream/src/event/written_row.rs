//! Decides whether an event that a catch-up published from the outbox table predates a webhook target, or a consumer's
//! subscription to an event type.
//!
//! A catch-up publishes the rows that are missing from the stream. Such an event carries the position and commit time
//! of the catch-up, so only the headers derived from its row show when it was written. Without them, a new target or
//! subscription would get old events.

use waljet_event::{Position, headers};

use super::Event;

/// The assumed maximum duration of a transaction, in microseconds.
const MAX_TRANSACTION_MICROS: i64 = 600_000_000;

/// When the row of an event was written, and by which transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenRow {
    /// In microseconds since 2000.
    pub at: i64,
    /// The system identifier of the PostgreSQL cluster. The transaction id is meaningful only within that cluster.
    pub cluster: Option<u64>,
    /// The id of the transaction that wrote the row, if the event has that header.
    transaction: Option<i64>,
    /// When the catch-up found the row. Unlike the transaction id, this time remains meaningful in another cluster.
    found_at: Option<i64>,
}

impl WrittenRow {
    /// Reads the headers of an event. `None` unless it was published from a table that has the time of its rows.
    #[must_use]
    pub fn of(event: &Event) -> Option<Self> {
        let at = headers::parse_commit_time(&event.header(headers::ROW_TIME)?)?.0;
        let position = event.header(headers::POSITION).and_then(|text| text.parse::<Position>().ok());
        let transaction = event.header(headers::ROW_XID).and_then(|text| text.parse().ok());
        let cluster = position.map(|position| position.history.system_id);
        Some(Self { at, cluster, transaction, found_at: event.commit_time() })
    }

    /// Returns whether the row may have been committed at or after `time`. `oldest_running` is the id of the oldest
    /// transaction that was still open at `time`, if it is known.
    #[must_use]
    pub fn may_be_committed_since(self, time: i64, oldest_running: Option<i64>) -> bool {
        let had_committed_before = self.transaction.zip(oldest_running).is_some_and(|(own, running)| own < running)
            || self.found_at.is_some_and(|found| found < time);
        // A row that was written before `time` may have been committed after it, if its transaction was still open.
        let may_have_been_open = !had_committed_before && self.at.saturating_add(MAX_TRANSACTION_MICROS) >= time;
        self.at >= time || may_have_been_open
    }
}

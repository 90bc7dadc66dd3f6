//! Types that describe, for operators, an event that a consumer or a webhook target has not finished.
//!
//! The dispatcher (for consumers) and the deliverer (for webhook targets) each read their own tables. Both return these
//! types, so that `waljet trace` and `waljet dead-letters` treat them alike.

use waljet_event::Timestamp;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::HistoryEntry;

/// An event that a consumer has not processed, without its payload.
#[derive(Clone, Debug)]
pub struct WaitingEvent {
    /// The number of its row.
    pub number: u64,
    /// Never `Stored`: a processed event has no row.
    pub state: DeadLetterState,
    /// The event's sequence in the stream.
    pub sequence: Option<u64>,
    /// Id, subject and headers, as JSON.
    pub head: Vec<u8>,
    /// The size of its payload, unless it was discarded.
    pub payload_bytes: Option<u64>,
    /// How often the handler has failed.
    pub attempts: u32,
    /// The handler's last error.
    pub error: Option<String>,
    /// When the event was stored in the database.
    pub stored_at: Timestamp,
    /// When the row was last changed.
    pub changed_at: Timestamp,
    /// What operators did.
    pub history: Vec<HistoryEntry>,
}

/// What the tables of a consumer say about an event.
#[derive(Clone, Debug)]
pub enum EventProgress {
    /// The consumer has not finished it, and has stored nothing about it.
    Ahead,
    /// The event waits in the database, or was discarded there.
    Open(OpenRow),
    /// The event has been processed.
    Done,
}

/// The row of an event that has not been processed.
#[derive(Clone, Debug)]
pub struct OpenRow {
    /// The row's number, for `waljet dead-letters`.
    pub number: u64,
    /// Whether the event is a dead letter, which is no longer retried.
    pub is_dead: bool,
    /// Whether an operator has discarded it.
    pub is_discarded: bool,
    /// The operator's last action on the event. Only set for a consumer.
    pub last_change: Option<HistoryEntry>,
    /// Whether the handler has chosen the time of the next attempt.
    pub is_postponed: bool,
    /// Whether a request with the event is in flight. Only set for a target.
    pub is_being_sent: bool,
    /// How many attempts have failed.
    pub attempts: u32,
    /// The error of the last attempt.
    pub error: Option<String>,
    /// When the next attempt is due.
    pub due: Option<Timestamp>,
    /// The id of the earlier event of its aggregate for which it waits.
    pub behind: Option<String>,
}

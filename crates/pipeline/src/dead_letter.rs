//! Dead letters: events that can never be stored in the stream as they are. They are kept until an operator decides
//! about them.
//!
//! ```text
//!                      ┌─ retry (after an edit, perhaps) ─► published ─► stored
//!   dead ──────────────┤
//!                      └─ discard ─────────────────────────────────────► discarded
//!   parked: valid, but behind a dead letter of its ordering key ─► published in order, after that dead letter
//! ```
//!
//! A dead letter is *open* until it is *settled*: stored in the stream, or discarded. The *store* that keeps the dead
//! letters is in PostgreSQL or in NATS. The ordering key of an event identifies its aggregate.
//!
//! A dead letter is stored before its event counts as handled. Only the relay publishes or removes it; an operator only
//! requests this. So one process knows which keys are blocked, and a retried event keeps the order of its key. See
//! `docs/contributing/decisions/0011`.

mod loss_check;
mod open;
mod record;
mod search;
mod worker;

use std::collections::HashSet;
use std::fmt;
use std::future::{Future, ready};
use std::time::Duration;

pub use loss_check::{Counted, LossChecked};
pub use open::WaitingCounts;
pub(crate) use open::{Admission, OpenLetters};
pub use record::{COLUMN_FIELD, DeadLetterRecord, Decision, Edit, FieldChange, HistoryEntry, Scope, TEXT_FIELDS};
pub use search::LetterSearch;
use serde::{Deserialize, Serialize};
use waljet_event::{Lsn, OrderingKey, Position, Timestamp};
use waljet_fault::{Code, Fault};
pub(crate) use worker::{DeadLetterWorker, StoreRequest, StoreResponse};

use crate::{IdDigest, RawEvent, StreamMark};

/// What happens to later events with the ordering key of a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterOrder {
    /// Later events are parked: they wait behind the dead letter.
    #[default]
    Park,
    /// Later events are published, and overtake the dead letter.
    Pass,
    /// No dead letters are stored: the relay stops at an event that can never be stored.
    Halt,
}

/// How events that can never be stored are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetterOptions {
    /// What happens to later events of the same ordering key.
    pub order: DeadLetterOrder,
    /// How many dead letters and parked events are kept at most.
    pub max_events: usize,
    /// How long settled dead letters (stored or discarded) are kept.
    pub keep: Duration,
    /// How long the payloads of settled dead letters are kept.
    pub keep_payload: Duration,
    /// Whether events are identified by their ids alone: rows that are read from the table have no position in the WAL.
    pub by_id: bool,
}

impl Default for DeadLetterOptions {
    fn default() -> Self {
        let day = Duration::from_secs(86_400);
        Self { order: DeadLetterOrder::Park, max_events: 100_000, keep: 30 * day, keep_payload: 7 * day, by_id: false }
    }
}

/// The state of a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterState {
    /// The event cannot be published, and waits for an operator.
    #[default]
    Dead,
    /// The event is valid, but waits behind a dead letter with the same ordering key.
    Parked,
    /// An operator has requested a retry.
    Retry,
    /// The event is stored in the stream.
    Stored,
    /// An operator has discarded it.
    Discarded,
}

impl DeadLetterState {
    /// All states.
    pub const ALL: [Self; 5] = [Self::Dead, Self::Parked, Self::Retry, Self::Stored, Self::Discarded];

    /// Returns the name of the state.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Parked => "parked",
            Self::Retry => "retry",
            Self::Stored => "stored",
            Self::Discarded => "discarded",
        }
    }

    /// Parses a [`name`](Self::name).
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }
}

impl fmt::Display for DeadLetterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An event that was moved to the dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// The position of the event in the database's history.
    pub position: Position,
    /// When its transaction was committed.
    pub commit_time: Timestamp,
    /// The event, with the values of its row or those that an operator has set.
    pub event: RawEvent,
    /// The subject that an operator has set. It replaces the subject of the route.
    pub subject: Option<String>,
    /// The first state is [`Dead`](DeadLetterState::Dead) or [`Parked`](DeadLetterState::Parked).
    pub state: DeadLetterState,
    /// The code of the fault: of this event, or of the dead letter that it waits behind.
    pub reason: String,
    /// What was wrong. Contains no value of the row.
    pub error: String,
    /// How often the event was sent.
    pub attempts: u32,
    /// When it became a dead letter.
    pub at: Timestamp,
    /// The stream's last sequence before the event was first sent; `None` if it was never sent. If the event was
    /// stored, its sequence is higher.
    pub sent_after: Option<u64>,
}

/// What identifies the event of a dead letter, even after an edit: its commit LSN, ordinal and commit time.
pub type EventIdentity = (Lsn, u64, Timestamp);

impl DeadLetter {
    /// Returns what identifies its event, as in [`KnownDeadLetters::places`].
    #[must_use]
    pub fn event_identity(&self) -> EventIdentity {
        (self.position.commit_lsn, self.position.ordinal, self.commit_time)
    }
}

/// Describes a store's contents for `waljet check`. Parked events are counted separately, since they are valid.
#[must_use]
pub(crate) fn describe_store(store: &str, dead: usize, parked: usize) -> String {
    let dead = match dead {
        0 => "no open dead letters".to_owned(),
        1 => "1 open dead letter".to_owned(),
        _ => format!("{dead} open dead letters"),
    };
    match parked {
        0 => format!("{dead} in {store}"),
        1 => format!("{dead} in {store}, and 1 later event waits"),
        _ => format!("{dead} in {store}, and {parked} later events wait"),
    }
}

/// A dead letter that is not settled, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenDeadLetter {
    /// The dead letter's number. The dead letters of one slot are numbered in the order in which they were stored.
    pub number: u64,
    /// The ordering key; `None` if the row has none.
    pub key: Option<OrderingKey>,
    /// The state of the dead letter.
    pub state: DeadLetterState,
    /// The code of its fault.
    pub reason: String,
    /// The size of its event in bytes.
    pub size: usize,
}

/// What the store contains when the relay starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownDeadLetters {
    /// The commit LSNs, ordinals and commit times of all dead letters at or past the given position, settled ones
    /// included: these events are not published again. The time distinguishes them from events that a promoted standby
    /// writes at the same position.
    pub places: HashSet<EventIdentity>,
    /// The ids of the open and the discarded dead letters, if the caller asked for them. Published ones are left out:
    /// only the stream shows whether it still has them.
    pub ids: HashSet<IdDigest>,
    /// The dead letters that are not settled, ordered by number.
    pub open: Vec<OpenDeadLetter>,
    /// The identity and the id of the event of each `open` dead letter, in the same order.
    pub events: Vec<(EventIdentity, Option<IdDigest>)>,
}

/// The result of handling a dead letter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterOutcome {
    /// The event is stored in the stream, at this sequence if the sequence is known.
    Stored(Option<u64>),
    /// The event was discarded, as the operator requested.
    Discarded,
    /// A retry failed.
    Refused {
        /// The code of the fault.
        code: Code,
        /// What was wrong.
        error: String,
    },
}

/// The store of the dead letters.
///
/// # Contract
///
/// After [`put`](Self::put) returned `Ok`, the dead letters survive a crash of the relay and of the database. A call
/// that failed may have been executed nevertheless, and is repeated.
pub trait DeadLetters: Send + Sync + 'static {
    /// The kind of store: `postgres`, `nats` or `none`.
    fn name(&self) -> &'static str;

    /// Makes this relay the only writer (fencing), and reads the dead letters past the position `since`; with `ids`,
    /// also the ids of those that were not published. From then on, the store rejects new dead letters from other
    /// relays, and gives them none to send. They may still store the results of earlier work.
    ///
    /// # Errors
    ///
    /// [`DEAD_LETTERS_MISSING`](crate::error::DEAD_LETTERS_MISSING) if the store does not exist, so that it cannot
    /// contain anything.
    fn load(&self, since: &Position, ids: bool) -> impl Future<Output = Result<KnownDeadLetters, Fault>> + Send;

    /// Stores dead letters in their order, and returns their state. One that is already stored, by its position, is not
    /// changed.
    ///
    /// # Errors
    ///
    /// After an error, either none or all of them are stored. [`DEAD_LETTERS_TAKEN`](crate::error::DEAD_LETTERS_TAKEN)
    /// if another relay has called [`load`](Self::load) since then.
    fn put(&self, dead_letters: &[DeadLetter]) -> impl Future<Output = Result<Vec<OpenDeadLetter>, Fault>> + Send;

    /// Reads the dead letters that an operator wants to retry or has discarded, and that are not settled.
    ///
    /// # Errors
    ///
    /// [`DEAD_LETTERS_TAKEN`](crate::error::DEAD_LETTERS_TAKEN) if another relay has called [`load`](Self::load) before
    /// they were read. If this relay carried out a later decision, the other relay would never learn of it.
    fn decisions(&self) -> impl Future<Output = Result<Vec<OpenDeadLetter>, Fault>> + Send;

    /// Reads the dead letters with these numbers in full, to send them. `sequence` is the stream's last sequence: it is
    /// saved as `sent_after` of those that were never sent. Dead letters that no longer exist are omitted.
    ///
    /// # Errors
    ///
    /// Any fault of the store, or a takeover by another relay. Nothing may be sent then.
    fn take(
        &self,
        numbers: &[u64],
        sequence: u64,
    ) -> impl Future<Output = Result<Vec<(u64, DeadLetter)>, Fault>> + Send;

    /// Stores the results of dead letters.
    fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Reads the state of the stream after the last dead letter was published. Only this mark shows that the stream has
    /// lost a retried dead letter: a retry moves no WAL position, and a checkpoint in NATS may be lost with the stream.
    ///
    /// # Errors
    ///
    /// Any fault of the store. One that does not exist has no mark.
    fn published(&self) -> impl Future<Output = Result<Option<StreamMark>, Fault>> + Send;

    /// Stores the mark that [`published`](Self::published) returns. It is stored before the results that it covers.
    fn set_published(&self, mark: &StreamMark) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Returns whether the store has lost dead letters. A store in the database never has: it is restored with the
    /// events.
    fn went_back(&self) -> impl Future<Output = Result<bool, Fault>> + Send {
        ready(Ok(false))
    }

    /// Accepts that the store has lost dead letters, so that its requests no longer fail with a gap.
    fn accept_loss(&self) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }

    /// Removes dead letters that were settled more than `keep` ago, and payloads of those that were settled more than
    /// `keep_payload` ago.
    fn forget(&self, keep: Duration, keep_payload: Duration) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// A store that keeps nothing. Replays use it, because they omit events that cannot be published.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoDeadLetters;

impl DeadLetters for NoDeadLetters {
    fn name(&self) -> &'static str {
        "none"
    }

    fn load(&self, _: &Position, _: bool) -> impl Future<Output = Result<KnownDeadLetters, Fault>> + Send {
        ready(Ok(KnownDeadLetters::default()))
    }

    fn put(&self, _: &[DeadLetter]) -> impl Future<Output = Result<Vec<OpenDeadLetter>, Fault>> + Send {
        let what = "no dead-letter store is configured";
        ready(Err(Fault::new(crate::error::DEAD_LETTERS_MISSING, what)))
    }

    fn decisions(&self) -> impl Future<Output = Result<Vec<OpenDeadLetter>, Fault>> + Send {
        ready(Ok(Vec::new()))
    }

    fn take(&self, _: &[u64], _: u64) -> impl Future<Output = Result<Vec<(u64, DeadLetter)>, Fault>> + Send {
        ready(Ok(Vec::new()))
    }

    fn settle(&self, _: &[(u64, DeadLetterOutcome)]) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }

    fn published(&self) -> impl Future<Output = Result<Option<StreamMark>, Fault>> + Send {
        ready(Ok(None))
    }

    fn set_published(&self, _: &StreamMark) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }

    fn forget(&self, _: Duration, _: Duration) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }
}

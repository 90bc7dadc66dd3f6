//! The states of a row in `waljet.consumer_event`, and the texts that they depend on.
//!
//! Such a row is an event that a consumer has not processed yet, and that waits in its database. The events of one
//! *aggregate* (such as one order) are processed in order, so a row that is held up blocks the later ones. A *dead
//! letter* is an event that is no longer retried. The constants below are SQL conditions on one row.
//!
//! The table has no column for the state. It follows from `dead`, `attempts`, `due`, `is_postponed` and `reason`. A
//! statement that needs more than `dead` or `due` alone takes its condition from here.
//!
//! | state | the row | operators see it as |
//! | --- | --- | --- |
//! | a dead letter | `dead` | `dead` |
//! | it has failed, and is tried again at `due` | `attempts > 0` | `retry` |
//! | its handler has chosen the time in `due` | `is_postponed`, with a reason | `retry` |
//! | it waits for a worker with its type | a [reason](no_handler_reason) that says so, and `due` in the future | `retry` |
//! | it waits for an earlier event of its aggregate | none of these | `parked`, if that event is [held up](IS_HELD_UP) |
//! | it only waits for its turn | none of these | a part of the backlog |
//!
//! Index `consumer_event_failed` has the rows with `dead OR attempts > 0 OR is_postponed OR reason IS NOT NULL`. A
//! condition can use that index only if the planner sees these terms in it, so keep them as they are written.

/// **Stored data**: the beginning of the reason of an event that waits for a worker. Other versions of the program write
/// and read it, so it must never be reworded.
macro_rules! no_handler {
    () => {
        "no running worker has a handler for"
    };
}

/// **Stored data**: the reason that programs before 0.3.0 gave to a row that they only moved aside.
macro_rules! moved_aside {
    () => {
        "it waits here so that it holds back no other aggregate"
    };
}

/// Returns the reason of an event of this type that waits for a worker.
#[must_use]
pub fn no_handler_reason(event_type: &str) -> String {
    format!("{} {event_type}", no_handler!())
}

/// Returns whether a reason is one of [`no_handler_reason`].
#[must_use]
pub fn is_no_handler_reason(reason: &str) -> bool {
    reason.starts_with(no_handler!())
}

/// Whether a row is dead, has failed, was postponed, or waits for a handler. The later rows of its aggregate wait, too.
///
/// A row that has waited for a handler keeps its reason after a worker with that handler appears. Only `due` changes
/// then, so that reason counts only until `due` has passed.
pub const IS_HELD_UP: &str = concat!(
    "(dead OR attempts > 0 OR reason IS NOT NULL AND reason <> '",
    moved_aside!(),
    "' AND (NOT starts_with(reason, '",
    no_handler!(),
    "') OR coalesce(due > now(), true)))"
);

/// Whether a row waits for a worker with its type.
pub const WAITS_FOR_HANDLER: &str =
    concat!("(due > now() AND NOT dead AND starts_with(reason, '", no_handler!(), "'))");

/// Whether a row waits for a retry at a time that its handler did not choose. An operator can bring that retry forward.
pub const WAITS_AFTER_FAILURE: &str = "(due > now() AND attempts > 0 AND NOT is_postponed)";

/// Whether a row must not be tried now, even if it is the first one of its aggregate.
pub const IS_BLOCKED: &str = "(dead OR coalesce(due > now(), false))";

/// Whether a row is a dead letter that no longer blocks its aggregate. To take it out of that aggregate's order, a tab
/// and a number were appended to its key.
pub const IS_PASSED: &str = "(dead AND key ~ (chr(9) || '[0-9]'))";

/// The columns that a row keeps in `waljet.consumer_discarded`, beside its history.
pub const KEPT_WHEN_DISCARDED: &str =
    "number, consumer, sequence, key, event_id, head, attempts, dead, reason, stored_at";

/// Returns the expression for the state that `waljet dead-letters list` shows.
#[must_use]
pub fn listed_state() -> String {
    format!("CASE WHEN dead THEN 'dead' WHEN {IS_HELD_UP} THEN 'retry' ELSE 'parked' END")
}

/// Returns the expression for the reason that operators see. A row that is not held up may have an outdated one.
#[must_use]
pub fn shown_reason() -> String {
    format!("CASE WHEN {IS_HELD_UP} THEN reason END")
}

/// The conditions for counting rows. They read no value of an event, so a role that only watches can use them.
///
/// A condition is false if it needs a column that the role may not read.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    /// Whether the column `attempts` can be read.
    pub has_attempts: bool,
    /// Whether the column `is_postponed` can be read.
    pub has_is_postponed: bool,
}

impl Counted {
    /// Whether a row is a dead letter, is [failing](Counted::is_failing), or is [postponed](Counted::is_postponed).
    #[must_use]
    pub fn is_any(self) -> String {
        format!("(dead OR {} OR {})", self.has_failed(), self.has_chosen_time())
    }

    /// Whether a row has failed, and is tried again at the usual time.
    #[must_use]
    pub fn is_failing(self) -> String {
        format!("(NOT dead AND {} AND NOT {})", self.has_failed(), self.has_chosen_time())
    }

    /// Whether the handler has chosen the time of a row's next try.
    #[must_use]
    pub fn is_postponed(self) -> String {
        format!("(NOT dead AND {})", self.has_chosen_time())
    }

    fn has_failed(self) -> &'static str {
        if self.has_attempts { "attempts > 0" } else { "false" }
    }

    fn has_chosen_time(self) -> &'static str {
        if self.has_is_postponed { "is_postponed" } else { "false" }
    }
}

//! The problems of the outbox that `waljet status` lists besides the relay's readiness: missing columns, a failed
//! cleanup, and dead letters. A failed read is ignored here, because an unreachable server is reported elsewhere.

use tokio::time::timeout;
use waljet_fault::{Fault, counted};
use waljet_pipeline::dead_letter::{DeadLetterRecord, DeadLetterState, Scope};
use waljet_postgres::Unread;
use waljet_postgres::installation::coverage::lost_tables;
use waljet_relay::assemble::FaultSummary;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::{RelayOptions, coverage};

use super::{ALL_HOSTS_TIMEOUT, NOT_CLEANED_UP, NOT_COPIED};
use crate::overview::{self, Condition, Problem, SystemPart};

/// Finds configured columns that were renamed or dropped. This queries the catalog, because an idle relay does not
/// notice such a change.
pub(super) async fn missing_columns(relay: &RelayOptions) -> Vec<Problem> {
    let Ok(Ok(faults)) = timeout(ALL_HOSTS_TIMEOUT, waljet_postgres::missing_columns(&relay.source)).await else {
        return Vec::new();
    };
    let problem = |Fault { message, code, advice: hint, .. }| {
        let what = format!("a relay cannot start with this configuration: {message} [{code}]");
        Problem { hint, ..Problem::new(SystemPart::Outbox, "", Condition::Attention, "column missing", what) }
    };
    faults.into_iter().map(problem).collect()
}

/// Reports the configured tables that are left out, and those whose first rows the relay has yet to publish.
pub(super) fn changed_tables(relay: &RelayOptions) -> Vec<Problem> {
    let changes = &relay.source.changes;
    let unread = coverage::faults(relay, changes).map(|(unread, Fault { message, code, advice: hint, .. })| {
        let (condition, state) = match unread {
            Unread::Dropped => (Condition::Attention, "table dropped"),
            _ => (Condition::Stuck, "table waits"),
        };
        Problem { hint, ..Problem::new(SystemPart::Outbox, "", condition, state, format!("{message} [{code}]")) }
    });
    let pending = changes.pending.iter().map(|(table, _)| {
        let what = format!("the relay has not published the first rows of table {table} yet");
        let (condition, hint) = match relay.source.patterns.of(table) {
            Some(_) => {
                (Condition::Attention, "it does that once the transactions that have written to the table have ended")
            }
            None => (
                Condition::Stuck,
                "a running relay does that by itself, if it was started with this table in its configuration",
            ),
        };
        Problem::new(SystemPart::Outbox, "", condition, "table waits", what).hint(hint)
    });
    unread.chain(pending).collect()
}

/// Reports the tables that were dropped before the relay had published their rows.
pub(super) async fn dropped_with_rows(relay: &RelayOptions) -> Vec<Problem> {
    if !relay.tables_may_change() {
        return Vec::new();
    }
    let Ok(Ok(faults)) = timeout(ALL_HOSTS_TIMEOUT, Box::pin(lost_tables(&relay.source))).await else {
        return Vec::new();
    };
    let problem = |Fault { message, code, advice: hint, .. }| {
        let what = format!("{message} [{code}]");
        Problem { hint, ..Problem::new(SystemPart::Outbox, "", Condition::Stuck, "table dropped", what) }
    };
    faults.into_iter().map(problem).collect()
}

pub(super) fn failed_clean_up(FaultSummary { code, message, hint, .. }: FaultSummary) -> Problem {
    let what = format!("the cleanup has failed: {message} [{code}]");
    Problem { hint, ..Problem::new(SystemPart::Outbox, "", Condition::Attention, NOT_CLEANED_UP, what) }
}

pub(super) fn failed_copy(FaultSummary { code, message, hint, .. }: FaultSummary) -> Problem {
    let what = format!("{message} [{code}]");
    Problem { hint, ..Problem::new(SystemPart::Outbox, "", Condition::Stuck, NOT_COPIED, what) }
}

/// Reads the dead letters from their store, for when no relay responds.
pub(super) async fn open_dead_letters(relay: &RelayOptions) -> Vec<Problem> {
    // Parked events wait behind a dead letter. Released ones were retried by an operator, and are not published yet.
    let (mut dead, mut parked, mut released) = (0, 0, 0);
    let count = |record: DeadLetterRecord| match record.letter.state {
        DeadLetterState::Dead => dead += 1,
        DeadLetterState::Parked => parked += 1,
        DeadLetterState::Retry => released += 1,
        DeadLetterState::Stored | DeadLetterState::Discarded => {}
    };
    let store = RelayDeadLetters::new(relay);
    if !matches!(timeout(ALL_HOSTS_TIMEOUT, Box::pin(store.list(&Scope::Open, count))).await, Ok(Ok(()))) {
        return Vec::new();
    }
    // Once no dead letter is left, the parked events are only waiting for a relay, so they count as released.
    let released = if dead == 0 { released + parked } else { released };
    let unpublished = (released > 0).then(|| {
        let what = format!("a relay still has to publish {}", counted(released, "released dead letter"));
        Problem::new(SystemPart::Relay, "", Condition::Attention, "released", what).with_events("")
    });
    overview::of_dead_letters(dead, parked).into_iter().chain(unpublished).collect()
}

//! A bounded history of the relay's recent state changes, which the status shows to operators.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;
use waljet_event::Timestamp;

/// How many changes are remembered.
const MAX_CHANGES: usize = 50;

/// A change that repeats within this time, in microseconds, only increases the count of the last one. Otherwise, a
/// connection that is lost again and again would push all other changes out of the list.
const REPEAT_WINDOW_MICROS: i64 = 60_000_000;

/// The component of the relay whose state changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RelayComponent {
    /// The process, or a command of an operator.
    Relay,
    /// The connection to the database.
    Source,
    /// The connection to NATS.
    Sink,
    /// The stored checkpoint.
    Checkpoint,
    /// The dead letters and their store.
    DeadLetters,
}

/// One state change, or several identical ones in quick succession.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StatusChange {
    /// When it last happened.
    pub at: Timestamp,
    /// When it first happened, of the times that are counted here.
    pub first_at: Timestamp,
    /// How often it happened.
    pub times: u32,
    /// The part that changed.
    pub part: RelayComponent,
    /// The code of the fault; `None` if nothing is wrong.
    pub code: Option<String>,
    /// The new state.
    pub what: String,
}

/// The last changes. Clones share one list.
#[derive(Clone, Debug)]
pub struct StatusHistory {
    clock: fn() -> Timestamp,
    last: Arc<Mutex<VecDeque<StatusChange>>>,
}

impl StatusHistory {
    /// Starts with an empty list. `clock` reads the wall clock.
    #[must_use]
    pub fn new(clock: fn() -> Timestamp) -> Self {
        Self { clock, last: Arc::default() }
    }

    /// Adds a change, with the code of its fault if there is one. Returns `false` if it repeats a recent change, whose
    /// count is then increased.
    pub fn note(&self, part: RelayComponent, code: Option<&str>, what: impl Into<String>) -> bool {
        let (at, what) = (self.now(), what.into());
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        // Faults are compared by code alone, because their texts may differ in details such as numbers.
        let is_repetition = |change: &StatusChange| {
            let has_same_part_and_code = change.part == part && change.code.as_deref() == code;
            has_same_part_and_code
                && (code.is_some() || change.what == what)
                && at.0.saturating_sub(change.at.0) < REPEAT_WINDOW_MICROS
        };
        let before = last.iter().rposition(is_repetition).and_then(|index| last.remove(index));
        let (first_at, times) = before.map_or((at, 0), |before| (before.first_at, before.times));
        if last.len() == MAX_CHANGES {
            last.pop_front();
        }
        last.push_back(StatusChange { at, first_at, times: times + 1, part, code: code.map(str::to_owned), what });
        times == 0
    }

    /// Returns the changes, latest first.
    #[must_use]
    pub fn latest(&self) -> Vec<StatusChange> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).iter().rev().cloned().collect()
    }

    /// Reads the wall clock.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        (self.clock)()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;

    #[test]
    fn repeated_changes_do_not_push_others_out_of_the_list() {
        static SECONDS: AtomicI64 = AtomicI64::new(0);
        let pass = |seconds| SECONDS.fetch_add(seconds, Ordering::Relaxed);
        let changes = StatusHistory::new(|| Timestamp(SECONDS.load(Ordering::Relaxed) * 1_000_000));
        changes.note(RelayComponent::Relay, None, "started");
        for attempt in 0..200 {
            changes.note(RelayComponent::Source, Some("connection-lost"), format!("lost at {attempt}"));
            changes.note(RelayComponent::Source, None, "connected");
            pass(5);
        }
        let listed: Vec<_> =
            changes.latest().into_iter().map(|change| (change.times, change.what, change.first_at.0)).collect();
        let expected = [(200, "connected", 0), (200, "lost at 199", 0), (1, "started", 0)];
        assert_eq!(listed, expected.map(|(times, what, first)| (times, what.to_owned(), first)));

        // A later repetition is a new change.
        assert!(!changes.note(RelayComponent::Source, None, "connected"));
        pass(60);
        assert!(changes.note(RelayComponent::Source, None, "connected"));
        assert_eq!(changes.latest().len(), 4);
        for code in 0..2 * MAX_CHANGES {
            changes.note(RelayComponent::Sink, Some(&code.to_string()), "");
        }
        assert_eq!(changes.latest().len(), MAX_CHANGES);
    }
}

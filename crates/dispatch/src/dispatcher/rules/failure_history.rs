//! Attributes each failure to the event or to its worker, and remembers on which workers an event has failed. This is
//! the dispatcher's poison message detection.
//!
//! A worker is *silent* when it has missed its heartbeats, which usually means that it crashed. A crash counts as an
//! attempt of the event, except for the event's first crash. It does not count at all if the worker or its dispatcher
//! had been told to stop. An event that was running during a crash is a *suspect*.
//!
//! Records are kept per *lane*, the FIFO queue of one aggregate, and describe the lane's first event.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::{EventLocation, FailureKind};

use super::clock::Tick;
use super::handler::stable_hash;
use super::request::{TaskResponse, WorkerAddress};

/// The maximum number of workers remembered per failed event.
const REMEMBERED_WORKERS: usize = 16;
/// An event becomes a dead letter after this many worker crashes in which it was the only suspect.
const MAX_CRASHES: u8 = 3;
/// The maximum number of events whose crash counts are saved for the next owner.
const SAVED_SUSPECTS: usize = 1000;
/// The dispatcher cannot see why a worker is silent, so its log and the dead letter name both causes.
pub(crate) const CAUSES_OF_SILENCE: &str = "the worker's process has exited, or was blocked, for example by a handler \
    that holds Python's GIL; to allow longer gaps between heartbeats, raise the worker's option max_silence";

/// The failures and crash counts of all lanes whose first event has failed.
#[derive(Debug, Default)]
pub(super) struct FailureHistory {
    histories: HashMap<Arc<str>, LaneFailures>,
    /// The lanes whose first event was running on a worker that went silent, by the hash of the lane's key.
    suspects: BTreeMap<u64, Silences>,
    /// Whether `suspects` has changed since [`FailureHistory::take_change`].
    has_changed: bool,
}

/// How often a worker has gone silent while it was processing an event.
///
/// Among the tasks of a silent worker, the one with the highest crash count is the *only suspect*, unless there is a
/// tie.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CrashCount {
    #[default]
    None,
    /// Most crashes have other causes, so the event waits only briefly for a worker that runs no other suspect.
    Once,
    /// Two or more crashes. No worker gets two of these events at once.
    Again,
}

/// The worker crashes in which one event was involved. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Silences {
    /// The number of crashes during which the event was running.
    all: u8,
    /// The number of crashes in which the event was the only suspect.
    deaths: u8,
    /// The event that was running at the last crash. The lane's key alone does not identify it: the event may have
    /// committed just before the crash, and the next event of the lane must not be blamed.
    crashed_at: Option<EventNumber>,
}

impl Silences {
    fn add(&mut self, is_only_suspect: bool) {
        self.all = self.all.saturating_add(1);
        self.deaths = self.deaths.saturating_add(is_only_suspect.into());
    }

    /// Returns the reason for a dead letter, if the event has caused enough crashes to be a poison event.
    fn poison_reason(self) -> Option<String> {
        let Self { deaths, .. } = self;
        (deaths >= MAX_CRASHES).then(|| {
            format!(
                "{deaths} workers became silent while running this event, which is the likely cause: \
                {CAUSES_OF_SILENCE}"
            )
        })
    }
}

/// Identifies an event within its lane: its stream sequence, or the negated number of its row.
pub(super) type EventNumber = i64;

pub(super) fn event_number(location: EventLocation) -> EventNumber {
    match location {
        EventLocation::Stream(position) => position.sequence.cast_signed(),
        EventLocation::Stored(row) => -row,
    }
}

/// How the first event of a lane has failed so far, so that its next task goes to a suitable worker.
///
/// The record stays in memory while the event waits in the database. It is removed when an event of the lane is done or
/// becomes a dead letter.
#[derive(Debug, Default)]
pub(super) struct LaneFailures {
    /// The workers at which the event has failed, the latest one first.
    failed_at: Vec<WorkerAddress>,
    /// When a worker was first free for the event after its last failure.
    first_offered: Option<Tick>,
}

/// The two possible causes of a failure: the first event of a lane, and the worker that ran it.
#[derive(Clone, Copy)]
pub(super) struct FailureSource<'a> {
    pub(super) key: &'a Arc<str>,
    pub(super) worker: &'a WorkerAddress,
    /// Whether the event becomes a dead letter if the failure is attributed to it.
    pub(super) is_last_attempt: bool,
    /// Whether another worker has a handler for the event.
    pub(super) has_other_worker: bool,
    /// Whether the worker went silent, and this task has a higher [`CrashCount`] than all its other tasks.
    pub(super) is_only_suspect: bool,
}

impl FailureHistory {
    /// Restores the crash counts that the previous owner saved.
    pub(super) fn inherit(suspects: Vec<(u64, Silences)>) -> Self {
        Self { suspects: suspects.into_iter().collect(), ..Self::default() }
    }

    /// Returns the crash counts to save for the next owner, highest first.
    pub(super) fn save(&self) -> Vec<(u64, Silences)> {
        let mut suspects: Vec<_> = self.suspects.iter().map(|(key, silences)| (*key, *silences)).collect();
        suspects.sort_by_key(|(_, silences)| Reverse((silences.deaths, silences.all)));
        suspects.truncate(SAVED_SUSPECTS);
        suspects
    }

    /// Returns whether the result of [`FailureHistory::save`] has changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// Returns the failure to record for the event, with its reason, and remembers the worker on which it occurred.
    ///
    /// The failure is attributed to the worker instead of the event in two cases:
    ///
    /// - The worker went silent, and either this is the event's first crash, or the worker had another suspect.
    /// - The failure would be the last attempt, but no earlier failure is remembered, and another worker has a handler
    ///   for the event. One broken worker should not be enough to make a dead letter. This does not apply if the user
    ///   has set `attempts`.
    pub(super) fn attribute_failure(
        &mut self,
        response: &TaskResponse,
        suspects: FailureSource<'_>,
    ) -> (FailureKind, String) {
        if let TaskResponse::Failed(nobodys_fault @ (FailureKind::Conflict | FailureKind::RetryLater { .. }), reason) =
            response
        {
            return (*nobodys_fault, reason.clone());
        }
        let (failure, reason) = match response {
            TaskResponse::Failed(failure, reason) => (*failure, reason.clone()),
            TaskResponse::Done => {
                (FailureKind::Event, "the worker reported success, but its transaction was not committed".to_owned())
            }
            // In practice this is `Silence`: returned and lost tasks start again without being attributed.
            TaskResponse::Silence | TaskResponse::Returned | TaskResponse::Lost => self.note_silence(suspects),
        };
        let history = self.histories.entry(suspects.key.clone()).or_default();
        let uses_up_attempts =
            suspects.is_last_attempt && matches!(failure, FailureKind::Event | FailureKind::TimedOut);
        let deserves_another_worker = uses_up_attempts && suspects.has_other_worker && history.failed_at.is_empty();
        history.add(suspects.worker);
        (if deserves_another_worker { FailureKind::Worker } else { failure }, reason)
    }

    /// Counts a crash against an event. Returns `Poison` for a poison event, `Event` if the crash counts as an
    /// attempt, and `Worker` if the event is not blamed.
    fn note_silence(&mut self, FailureSource { key, is_only_suspect, .. }: FailureSource<'_>) -> (FailureKind, String) {
        let silences = self.suspects.entry(stable_hash(key)).or_default();
        silences.add(is_only_suspect);
        self.has_changed = true;
        if let Some(reason) = silences.poison_reason() {
            (FailureKind::Poison, reason)
        } else if silences.all > 1 && is_only_suspect {
            (
                FailureKind::Event,
                format!("its worker became silent, as did an earlier worker that ran this event: {CAUSES_OF_SILENCE}"),
            )
        } else {
            (FailureKind::Worker, format!("its worker became silent: {CAUSES_OF_SILENCE}"))
        }
    }

    /// Records that a worker crashed together with the previous owner while it ran `event`. `key` is the hash of the
    /// lane's key.
    pub(super) fn note_crash(&mut self, key: u64, event: EventNumber, is_only_suspect: bool) {
        let silences = self.suspects.entry(key).or_default();
        // If the earlier crashes were those of another event in this lane, they do not count against this one.
        if silences.crashed_at.replace(event).is_some_and(|earlier| earlier != event) {
            silences.deaths = 0;
        }
        silences.add(is_only_suspect);
        self.has_changed = true;
    }

    /// Returns the reason for a dead letter, if an event has caused too many crashes to get another worker.
    pub(super) fn poison_reason(&self, key: &str, event: EventLocation) -> Option<String> {
        if self.suspects.is_empty() {
            return None;
        }
        let silences = self.suspects.get(&stable_hash(key))?;
        silences.poison_reason().filter(|_| silences.crashed_at == Some(event_number(event)))
    }

    /// Removes all failure records of a lane.
    pub(super) fn forget(&mut self, key: &str) {
        self.histories.remove(key);
        self.has_changed |= !self.suspects.is_empty() && self.suspects.remove(&stable_hash(key)).is_some();
    }

    /// Returns whether the first event of a lane has failed.
    pub(super) fn has_history(&self, key: &str) -> bool {
        self.histories.contains_key(key) || self.crash_count(key) > CrashCount::None
    }

    /// Returns whether a worker is remembered at which the first event of a lane has failed.
    pub(super) fn knows_failed_worker(&self, key: &str) -> bool {
        self.histories.get(key).is_some_and(|history| !history.failed_at.is_empty())
    }

    /// Returns how many worker crashes the first event of a lane was involved in.
    pub(super) fn crash_count(&self, key: &str) -> CrashCount {
        if self.suspects.is_empty() {
            return CrashCount::None;
        }
        match self.suspects.get(&stable_hash(key)) {
            None => CrashCount::None,
            Some(Silences { all: 0 | 1, .. }) => CrashCount::Once,
            Some(_) => CrashCount::Again,
        }
    }

    /// Returns the failure history of a lane's first event, if it has failed or crashed. Call it when a worker is free
    /// for the event: the first call starts the time that the event may wait for a better worker.
    pub(super) fn note_offered(&mut self, key: &str, tick: Tick) -> Option<&LaneFailures> {
        if self.crash_count(key) > CrashCount::None && !self.histories.contains_key(key) {
            self.histories.insert(key.into(), LaneFailures::default());
        }
        let history = self.histories.get_mut(key)?;
        history.first_offered.get_or_insert(tick);
        Some(history)
    }
}

impl LaneFailures {
    pub(super) fn has_failed_at(&self, worker: &WorkerAddress) -> bool {
        self.failed_at.contains(worker)
    }

    /// Returns for how many ticks the event has waited since a worker was free for it.
    pub(super) fn waited(&self, tick: Tick) -> Tick {
        tick - self.first_offered.unwrap_or(tick)
    }

    fn add(&mut self, worker: &WorkerAddress) {
        self.failed_at.retain(|other| other != worker);
        self.failed_at.insert(0, worker.clone());
        self.failed_at.truncate(REMEMBERED_WORKERS);
        self.first_offered = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how a response is classified at the last attempt of an event.
    fn last_attempt(
        failure_history: &mut FailureHistory,
        response: &TaskResponse,
        has_other_worker: bool,
    ) -> FailureKind {
        let (key, worker) = (&"order".into(), &"a".into());
        let suspects = FailureSource { key, worker, is_last_attempt: true, has_other_worker, is_only_suspect: true };
        failure_history.attribute_failure(response, suspects).0
    }

    /// The first crash is blamed on the worker, and the second on the event. The third, under the next owner, makes a
    /// dead letter.
    #[test]
    fn only_the_second_silent_worker_is_the_fault_of_the_event() {
        let mut failure_history = FailureHistory::default();
        assert_eq!(last_attempt(&mut failure_history, &TaskResponse::Silence, false), FailureKind::Worker);
        assert_eq!(failure_history.crash_count("order"), CrashCount::Once);
        assert_eq!(last_attempt(&mut failure_history, &TaskResponse::Silence, false), FailureKind::Event);
        let mut successor = FailureHistory::inherit(failure_history.save());
        assert_eq!(last_attempt(&mut successor, &TaskResponse::Silence, false), FailureKind::Poison);
        failure_history.forget("order");
        assert_eq!(last_attempt(&mut failure_history, &TaskResponse::Silence, false), FailureKind::Worker);
    }

    /// A failed last attempt is blamed on the worker once, and only if another worker could take the event.
    #[test]
    fn one_worker_alone_makes_no_dead_letter_while_there_is_another() {
        let failed = TaskResponse::Failed(FailureKind::Event, "no".to_owned());
        assert_eq!(last_attempt(&mut FailureHistory::default(), &failed, false), FailureKind::Event);
        let mut failure_history = FailureHistory::default();
        assert_eq!(last_attempt(&mut failure_history, &failed, true), FailureKind::Worker);
        assert_eq!(last_attempt(&mut failure_history, &failed, true), FailureKind::Event);
    }

    #[test]
    fn a_conflict_leaves_no_history() {
        let mut failure_history = FailureHistory::default();
        let conflict = TaskResponse::Failed(FailureKind::Conflict, "deadlock".to_owned());
        assert_eq!(last_attempt(&mut failure_history, &conflict, true), FailureKind::Conflict);
        assert!(!failure_history.has_history("order"));
    }
}

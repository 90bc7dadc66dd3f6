//! Whether a failure is the fault of the event or of its worker, and at which workers an event has failed.

use std::collections::HashMap;
use std::mem::replace;
use std::sync::Arc;

use waljet_engine::rules::Failure;

use super::clock::Beat;
use super::request::{Answer, WorkerAddress};

/// At how many workers the failures of an event are remembered.
const REMEMBERED_WORKERS: usize = 16;
/// The dispatcher cannot see why a worker is silent, so its log and the dead letter name both causes.
pub(crate) const CAUSES_OF_SILENCE: &str = "the worker's process has ended, or was blocked, as by a handler that keeps \
    Python's GIL; the worker's option max_silence allows a longer silence";

/// The histories of the lanes whose first event has failed, by their keys.
#[derive(Debug, Default)]
pub(super) struct Blame {
    histories: HashMap<Arc<str>, FailureHistory>,
}

/// How the first event of a lane has failed so far, so that its next task goes to a suitable worker.
///
/// It stays in memory while the event waits in the database. It ends when an event of the lane is done, or is a
/// dead letter.
#[derive(Debug, Default)]
pub(super) struct FailureHistory {
    /// The workers at which the event has failed, the latest one first.
    failed_at: Vec<WorkerAddress>,
    /// A worker has become silent while it had the event, so the event may have ended it.
    is_suspect: bool,
    /// When a worker was first free for the event after its last failure.
    first_offered: Option<Beat>,
}

/// The two that can be at fault: the first event of a lane, and the worker that had it.
#[derive(Clone, Copy)]
pub(super) struct Suspects<'a> {
    pub(super) key: &'a Arc<str>,
    pub(super) worker: &'a WorkerAddress,
    /// Whether the event is a dead letter if it gets the blame.
    pub(super) is_last_attempt: bool,
    /// Whether another worker has a handler for the event.
    pub(super) has_other_worker: bool,
}

impl Blame {
    /// Returns the failure that counts for the event, with its reason, and notes the worker at which it has happened.
    ///
    /// The worker gets the blame instead of the event in two cases:
    ///
    /// - It is the first worker that becomes silent with this event alone. Most workers end for other reasons.
    /// - The failure would be the last attempt, but no earlier failure is remembered, and another worker has a handler
    ///   for the event. With a limit of one attempt, for example, a broken worker would otherwise make a dead letter of
    ///   each event that it gets.
    pub(super) fn assign(&mut self, answer: &Answer, suspects: Suspects<'_>) -> (Failure, String) {
        if let Answer::Failed(nobodys_fault @ (Failure::Conflict | Failure::RetryLater { .. }), reason) = answer {
            return (*nobodys_fault, reason.clone());
        }
        let history = self.histories.entry(suspects.key.clone()).or_default();
        let (failure, reason) = match answer {
            Answer::Failed(failure, reason) => (*failure, reason.clone()),
            Answer::Done => {
                (Failure::Event, "the worker answered done, but its transaction was not committed".to_owned())
            }
            // A returned or lost task does not come here.
            Answer::Silence | Answer::Returned | Answer::Lost => {
                let was_suspect = replace(&mut history.is_suspect, true);
                if was_suspect {
                    (Failure::Event, format!("its worker became silent, and so did one before: {CAUSES_OF_SILENCE}"))
                } else {
                    (Failure::Worker, format!("its worker became silent: {CAUSES_OF_SILENCE}"))
                }
            }
        };
        let uses_up_attempts = suspects.is_last_attempt && matches!(failure, Failure::Event | Failure::TimedOut);
        let deserves_another_worker = uses_up_attempts && suspects.has_other_worker && history.failed_at.is_empty();
        history.add(suspects.worker);
        (if deserves_another_worker { Failure::Worker } else { failure }, reason)
    }

    /// Ends the history of a lane.
    pub(super) fn forget(&mut self, key: &str) {
        self.histories.remove(key);
    }

    /// Returns whether the first event of a lane has failed.
    pub(super) fn has_history(&self, key: &str) -> bool {
        self.histories.contains_key(key)
    }

    /// Returns whether the first event of a lane may have ended a worker.
    pub(super) fn is_suspect(&self, key: &str) -> bool {
        self.histories.get(key).is_some_and(FailureHistory::is_suspect)
    }

    /// Notes that a worker is free for the first event of a lane. Returns its history, if it has failed.
    pub(super) fn offer(&mut self, key: &str, beat: Beat) -> Option<&FailureHistory> {
        let history = self.histories.get_mut(key)?;
        history.first_offered.get_or_insert(beat);
        Some(history)
    }
}

impl FailureHistory {
    pub(super) fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    pub(super) fn has_failed_at(&self, worker: &WorkerAddress) -> bool {
        self.failed_at.contains(worker)
    }

    /// Returns for how many beats the event has waited since a worker was free for it.
    pub(super) fn waited(&self, beat: Beat) -> Beat {
        beat - self.first_offered.unwrap_or(beat)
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

    /// Returns what the answer counts as, at the last attempt of an event.
    fn last_attempt(blame: &mut Blame, answer: &Answer, has_other_worker: bool) -> Failure {
        let suspects = Suspects { key: &"order".into(), worker: &"a".into(), is_last_attempt: true, has_other_worker };
        blame.assign(answer, suspects).0
    }

    #[test]
    fn only_the_second_silent_worker_is_the_fault_of_the_event() {
        let mut blame = Blame::default();
        assert_eq!(last_attempt(&mut blame, &Answer::Silence, false), Failure::Worker);
        assert!(blame.is_suspect("order"));
        assert_eq!(last_attempt(&mut blame, &Answer::Silence, false), Failure::Event);
        blame.forget("order");
        assert_eq!(last_attempt(&mut blame, &Answer::Silence, false), Failure::Worker);
    }

    #[test]
    fn one_worker_alone_makes_no_dead_letter_while_there_is_another() {
        let failed = Answer::Failed(Failure::Event, "no".to_owned());
        assert_eq!(last_attempt(&mut Blame::default(), &failed, false), Failure::Event);
        let mut blame = Blame::default();
        assert_eq!(last_attempt(&mut blame, &failed, true), Failure::Worker);
        assert_eq!(last_attempt(&mut blame, &failed, true), Failure::Event);
    }

    #[test]
    fn a_conflict_leaves_no_history() {
        let mut blame = Blame::default();
        let conflict = Answer::Failed(Failure::Conflict, "deadlock".to_owned());
        assert_eq!(last_attempt(&mut blame, &conflict, true), Failure::Conflict);
        assert!(!blame.has_history("order"));
    }
}

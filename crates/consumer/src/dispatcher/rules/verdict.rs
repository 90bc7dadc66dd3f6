//! What the end of a task means for its events: each is done, starts again, or has failed.
//!
//! A task is one event, a batch or a group, that a worker processes in one transaction. It ends with an [`Answer`], but the
//! answer may be wrong: a worker can say "done" after a rollback, or die just after its commit. So the database decides
//! whether an event is done, and the answer only explains why it is not. [`Dispatch::begin_check`] says which events
//! the database has to be asked about, and [`Dispatch::finish_check`] takes the result.
//!
//! The events of one aggregate wait in a *lane* of the [`Flow`], and a [`Run`] is a task's events of one lane. A
//! [`Place`] says where an event is: in the stream, or in a row of the database. For each lane in the task, the first
//! row of this table that fits applies:
//!
//! | what is known | what happens |
//! | --- | --- |
//! | the database has the first events as done | they leave the lane, whatever the answer; any others start again |
//! | the task was returned or lost | its events start again at once |
//! | a group has failed at one of its events | that event starts again singly, and the others in new groups |
//! | several events have failed, and any of them may be the cause | its events start again singly, to find the one at fault |
//! | anything else | the first event has failed: see [`Dispatch::fail`] |
//!
//! [`Failure::Worker`] means that the worker is at fault and not the event, for example because it has no database.
//! That, a conflict between transactions, and a handler's wish for a later try say nothing about a single event.
//! Only the last row can count as an *attempt*. An event that has used up its attempts is a dead letter.

use std::collections::HashSet;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use super::{Beat, Dispatch, Run, Task, WorkerAddress};
use crate::owner::rules::{Failure, Flow, Hurry, Place, Setback, Time};

/// At how many workers the failures of an event are remembered.
const REMEMBERED_WORKERS: usize = 16;
/// The dispatcher cannot see why a worker is silent, so its log and the dead letter name both causes.
pub(crate) const CAUSES_OF_SILENCE: &str = "the worker's process has ended, or was blocked, as by a handler that keeps \
    Python's GIL; the worker's option max_silence allows a longer silence";

/// How a task has ended, as far as the dispatcher can tell without the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The worker says that it has committed.
    Done,
    /// The task has failed, for this reason.
    Failed(Failure, String),
    /// Its worker has taken it out of its queue without starting it. So nobody has its ticket any more.
    Returned,
    /// It has not reached its worker, or its answer has got lost. Nothing is wrong with the worker.
    Lost,
    /// Its worker does not send requests any more: it has died, or is blocked for longer than it may be.
    Silence,
}

impl Answer {
    pub(super) fn timed_out(timeout: Duration) -> Self {
        Self::Failed(Failure::TimedOut, format!("the handler did not finish within {timeout:?}"))
    }
}

/// How the first event of a lane has failed so far, so that its next task goes to a suitable worker.
///
/// It stays in memory while the event waits in the database. It ends when an event of the lane is done, or is a
/// dead letter.
#[derive(Debug, Default)]
pub(super) struct FailureHistory {
    /// The workers at which the event has failed, the latest one first.
    pub(super) failed_at: Vec<WorkerAddress>,
    /// A worker has become silent while it had the event, so the event may have ended it.
    pub(super) is_suspect: bool,
    /// When a worker was first free for the event after its last failure. From then on, the event waits only a limited
    /// time for a more suitable one.
    pub(super) first_offered: Option<Beat>,
}

impl<M> Dispatch<M> {
    /// Returns the events of ended tasks that the database has to be asked about.
    ///
    /// While all workers are busy and succeed, it returns `None` until the next beat, so one query serves more tasks.
    /// Answer with [`Dispatch::finish_check`]. Tasks that end before that wait for the next check.
    pub(crate) fn begin_check(&mut self, flow: &Flow<M>) -> Option<Vec<Place>> {
        if self.ended.is_empty() || !self.checking.is_empty() || self.can_check_later(flow) {
            return None;
        }
        self.checked_at = self.beat;
        self.checking = take(&mut self.ended);
        let mut places = Vec::new();
        for (task, answer) in &self.checking {
            match self.representative(task, answer) {
                Some(one_for_all) => places.push(one_for_all),
                None => places.extend(task.places()),
            }
        }
        Some(places)
    }

    /// Returns one event that stands for its whole task, so that the usual batch needs only one row of the query.
    ///
    /// A task commits all its events or none. So one event tells about all, unless an earlier task for some of them can
    /// have committed late. That is ruled out only for events of the stream that were never given out twice.
    fn representative(&self, task: &Task, answer: &Answer) -> Option<Place> {
        let had_no_earlier_task =
            |place| matches!(place, Place::Stream(position) if !self.may_be_claimed_late.contains(&position.sequence));
        task.places().next().filter(|_| *answer == Answer::Done && task.places().all(had_no_earlier_task))
    }

    /// Takes those events of [`Dispatch::begin_check`] that the database has as done, and decides about each task.
    pub(crate) fn finish_check(&mut self, flow: &mut Flow<M>, committed: &HashSet<Place>, now: Time) {
        self.now = now;
        for (task, answer) in take(&mut self.checking) {
            let stands_for_all = self.representative(&task, &answer).is_some_and(|one| committed.contains(&one));
            let is_done = |place: &Place| stands_for_all || committed.contains(place);
            let are_all_done = task.places().all(|place| is_done(&place));
            let is_ticket_gone = answer == Answer::Returned || (answer == Answer::Done && are_all_done);
            if !is_ticket_gone {
                self.remember_possibly_running(&task);
            }
            self.count_result(&task.address, &answer, are_all_done);
            self.tell_gate(flow, &task, &answer, are_all_done);

            let is_batch = task.places().nth(1).is_some();
            let blames_no_event =
                matches!(answer, Answer::Failed(Failure::Worker | Failure::Conflict | Failure::RetryLater { .. }, _));
            // The index of the event at which a group has failed, counted from the first event of the current run.
            let mut culprit = task.failed_event.filter(|_| is_batch && matches!(answer, Answer::Failed(..)));
            let has_culprit = culprit.is_some();
            for Run { key, places } in &task.runs {
                let done = places.iter().take_while(|place| is_done(place)).count();
                if done > 0 {
                    self.succeeded += done as u64;
                    self.failure_histories.remove(key);
                    flow.succeeded(key, done);
                    self.postpone_if_wanted(flow, key);
                } else if matches!(answer, Answer::Returned | Answer::Lost) {
                    flow.start_again(key);
                } else if has_culprit {
                    self.regroup(flow, key, culprit, &answer);
                } else if is_batch && !blames_no_event {
                    flow.split_run(key);
                    flow.start_again(key);
                } else {
                    self.fail(flow, key, &task, &answer);
                }
                culprit = culprit.and_then(|index| index.checked_sub(places.len()));
            }
        }
    }

    /// Lets a lane go on after its group has failed. `culprit` is the index of the event at which it has, counted from
    /// this lane's first event. It is `None` if that event was in an earlier lane.
    ///
    /// The failure is no attempt, because another event of the group may have caused it. A wish for a later try counts,
    /// since the event must not come again before its time.
    fn regroup(&mut self, flow: &mut Flow<M>, key: &Arc<str>, culprit: Option<usize>, answer: &Answer) {
        if let Some(index) = culprit {
            let postponement = match answer {
                Answer::Failed(wish @ Failure::RetryLater { .. }, reason) => Some(Setback::new(*wish, reason.clone())),
                _ => None,
            };
            flow.note_rollback(key, index);
            flow.single_out(key, index, postponement);
        }
        if !self.postpone_if_wanted(flow, key) {
            flow.start_again(key);
        }
    }

    /// Follows the wish for a later try that the first event of a lane has made in a group. Returns whether it has one.
    fn postpone_if_wanted(&mut self, flow: &mut Flow<M>, key: &Arc<str>) -> bool {
        let Some(postponement) = flow.take_postponement(key) else { return false };
        self.set_back(flow, key, postponement, false);
        true
    }

    /// Remembers that the worker may still be at this task: it may claim its ticket late, or have a transaction open.
    ///
    /// [`Dispatch::rows_to_keep`] then refuses a second effect, and [`Dispatch::open_tasks`] has the transaction ended.
    fn remember_possibly_running(&mut self, task: &Task) {
        self.has_given_up = true;
        for place in task.places() {
            // An event in a row needs no protection: the row is gone when it is done, and a claim needs that row.
            if let Place::Stream(position) = place {
                self.may_be_claimed_late.insert(position.sequence);
            }
        }
    }

    /// Counts a failed task for the status, and the failures in a row after which other workers are preferred.
    fn count_result(&mut self, address: &WorkerAddress, answer: &Answer, are_all_done: bool) {
        // A wish for a later try is no failure. A conflict is none of the worker.
        let has_failed = match answer {
            Answer::Failed(Failure::RetryLater { .. } | Failure::Conflict, _) => false,
            Answer::Done | Answer::Failed(..) => !are_all_done,
            Answer::Returned | Answer::Lost | Answer::Silence => false,
        };
        self.tally.failed_tasks += u64::from(has_failed);
        self.tally.note(answer, self.beat);
        let is_unavailable = !are_all_done && matches!(answer, Answer::Failed(Failure::Server | Failure::Worker, _));
        self.unavailable_in_a_row = if is_unavailable { self.unavailable_in_a_row.saturating_add(1) } else { 0 };
        if let Some(worker) = self.workers.all.get_mut(address) {
            worker.failures = if are_all_done { 0 } else { worker.failures.saturating_add(has_failed.into()) };
        }
    }

    /// Lets a task's end open or narrow the gate of its handler.
    fn tell_gate(&mut self, flow: &mut Flow<M>, task: &Task, answer: &Answer, are_all_done: bool) {
        let Some(gate) = self.gates.get_mut(&task.gate) else { return };
        if task.is_trial {
            gate.outage.end_trial();
            self.supply.is_wanted = true;
        }
        if are_all_done {
            gate.contention.succeeded();
            if gate.outage.succeeded() {
                flow.hurry(Hurry { types: gate.types.clone(), is_after_outage: true });
                (self.handover.is_outdated, self.supply.is_wanted) = (true, true);
            }
        } else if matches!(answer, Answer::Failed(Failure::Conflict, _)) {
            gate.contention.conflict(task.number, task.calls_at_start, self.last_task);
        }
    }

    /// Decides whose fault it is that the first event of a lane is not done, and lets the flow plan its next try.
    ///
    /// The flow counts [`Failure::Event`] and [`Failure::TimedOut`] as attempts, and makes a dead letter at once after
    /// [`Failure::Rejected`]. It counts [`Failure::Server`] only if that keeps happening while other events succeed,
    /// and the other failures never.
    fn fail(&mut self, flow: &mut Flow<M>, key: &Arc<str>, task: &Task, answer: &Answer) {
        let Some(record) = flow.first(key).map(|first| first.tries.record) else { return };
        let (failure, reason) = match answer {
            Answer::Failed(failure @ (Failure::Conflict | Failure::RetryLater { .. }), reason) => {
                (*failure, reason.clone())
            }
            _ => self.blame(flow, key, &task.address, answer),
        };
        if *answer == Answer::Silence {
            // Each new worker brings the event forward. If it ends each of them, that has to count.
            flow.set_early(key, false);
        }
        let has_handler_failed = matches!(answer, Answer::Done | Answer::Failed(Failure::Event | Failure::TimedOut, _));
        let mut is_outage = false;
        if let Some(gate) = self.gates.get_mut(&task.gate) {
            is_outage = gate.outage.is_down();
            if has_handler_failed && record.attempts == 0 && gate.outage.first_attempt_failed(key, self.now) {
                self.close(task.gate);
            }
        }
        self.set_back(flow, key, Setback { failure, reason, took: task.took, is_outage }, has_handler_failed);
    }

    /// Lets the flow plan the next try of a lane's first event, and counts the failure for the status.
    fn set_back(&mut self, flow: &mut Flow<M>, key: &Arc<str>, setback: Setback, has_handler_failed: bool) {
        let Some(kind) = flow.first(key).map(|first| first.kind.clone()) else { return };
        let is_dead = flow.failed(key, setback, self.now);
        if is_dead {
            // If an operator retries the event, it begins without a history.
            self.failure_histories.remove(key);
        }
        if is_dead || has_handler_failed {
            let failures = self.tally.failures_of(&kind);
            failures.failed += 1;
            failures.dead_letters += u64::from(is_dead);
        }
    }

    /// Returns the failure that counts for the event, and notes the worker at which it has happened.
    ///
    /// The worker gets the blame instead of the event in two cases:
    ///
    /// - It is the first worker that becomes silent with this event alone. Most workers end for other reasons.
    /// - The failure would be the last attempt, but no earlier failure is remembered, and another worker has a handler
    ///   for the event. With a limit of one attempt, for example, a broken worker would otherwise make a dead letter of
    ///   each event that it gets.
    fn blame(&mut self, flow: &Flow<M>, key: &Arc<str>, worker: &WorkerAddress, answer: &Answer) -> (Failure, String) {
        let first = flow.first(key);
        let is_last_attempt =
            first.is_some_and(|first| first.tries.record.attempts + 1 >= flow.limits.retries.attempts);
        let route = first.and_then(|first| self.workers.route(&first.kind));
        let has_other_worker = route.is_some_and(|route| route.offers.iter().any(|offer| offer.address != *worker));
        let history = self.failure_histories.entry(key.clone()).or_default();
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
        let uses_up_attempts = is_last_attempt && matches!(failure, Failure::Event | Failure::TimedOut);
        let deserves_another_worker = uses_up_attempts && has_other_worker && history.failed_at.is_empty();
        history.add(worker);
        (if deserves_another_worker { Failure::Worker } else { failure }, reason)
    }
}

impl FailureHistory {
    fn add(&mut self, worker: &WorkerAddress) {
        self.failed_at.retain(|other| other != worker);
        self.failed_at.insert(0, worker.clone());
        self.failed_at.truncate(REMEMBERED_WORKERS);
        self.first_offered = None;
    }
}

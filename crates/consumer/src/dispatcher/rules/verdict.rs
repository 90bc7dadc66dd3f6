//! What the end of a task means for its events.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::{Beat, Dispatch, Inbox, Task};
use crate::owner::rules::{Failure, Flow, Ticket, Time};

/// At how many workers the failures of an event are remembered.
const REMEMBERED_WORKERS: usize = 16;

/// How a task has ended, as far as its worker has told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Done,
    Failed(Failure, String),
    /// Its handler has not run, and nothing is wrong with its worker.
    Returned,
    /// Its worker does not answer any more.
    Silence,
}

impl Answer {
    pub(super) fn timed_out(timeout: Duration) -> Self {
        Self::Failed(Failure::TimedOut, format!("the handler did not finish within {timeout:?}"))
    }
}

/// What is known about the failures of a lane's first event. It outlasts the event's waits in the database.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    pub(super) failed_at: Vec<Inbox>,
    /// A worker has become silent while it had the event.
    pub(super) is_suspect: bool,
    /// Since when a worker could have taken it.
    pub(super) passed_over: Option<Beat>,
}

impl<M> Dispatch<M> {
    /// Returns the tickets of all tasks that have ended, if it is time to ask. Answer with [`Dispatch::checked`].
    pub(crate) fn check(&mut self, flow: &Flow<M>) -> Option<Vec<Ticket>> {
        if self.ended.is_empty() || !self.checking.is_empty() || self.can_check_later(flow) {
            return None;
        }
        self.checked_at = self.beat;
        self.checking = take(&mut self.ended);
        let mut tickets = Vec::new();
        for (task, answer) in &self.checking {
            match self.witness(task, answer) {
                Some(witness) => tickets.push(witness),
                None => tickets.extend(task.tickets()),
            }
        }
        Some(tickets)
    }

    /// Returns one event that is done if and only if all events of a task are: no other ticket can have claimed any.
    fn witness(&self, task: &Task, answer: &Answer) -> Option<Ticket> {
        let is_fresh =
            |ticket| matches!(ticket, Ticket::Stream(position) if !self.doubtful.contains(&position.sequence));
        task.tickets().next().filter(|_| *answer == Answer::Done && task.tickets().all(is_fresh))
    }

    /// Rule 1: takes the tickets that the database knows as committed. The answers only give reasons.
    pub(crate) fn checked(&mut self, flow: &mut Flow<M>, committed: &HashSet<Ticket>, now: Time) {
        for (task, answer) in take(&mut self.checking) {
            let is_whole = self.witness(&task, &answer).is_some_and(|witness| committed.contains(&witness));
            let is_done = |ticket: &Ticket| is_whole || committed.contains(ticket);
            let is_committed = task.tickets().all(|ticket| is_done(&ticket));
            if answer != Answer::Done || !is_committed {
                self.give_up(&task);
            }
            let has_failed = !is_committed && matches!(answer, Answer::Done | Answer::Failed(..));
            self.failed += u64::from(has_failed);
            if let Some(worker) = self.workers.all.get_mut(&task.inbox) {
                worker.failures = if is_committed { 0 } else { worker.failures.saturating_add(has_failed.into()) };
            }
            let is_batch = task.tickets().nth(1).is_some();
            for (key, tickets) in &task.runs {
                let done = tickets.iter().take_while(|ticket| is_done(ticket)).count();
                if done > 0 {
                    self.succeeded += done as u64;
                    self.troubles.remove(key);
                    flow.succeeded(key, done);
                } else if answer == Answer::Returned {
                    flow.succeeded(key, 0);
                } else if is_batch && !matches!(answer, Answer::Failed(Failure::Worker, _)) {
                    flow.split_run(key);
                    flow.succeeded(key, 0);
                } else {
                    self.fail(flow, key, (&task.inbox, &answer), now);
                }
            }
        }
    }

    /// The ticket of this task may still be claimed, or its transaction may be open.
    fn give_up(&mut self, task: &Task) {
        self.has_given_up = true;
        for ticket in task.tickets() {
            if let Ticket::Stream(position) = ticket {
                self.doubtful.insert(position.sequence);
            }
        }
    }

    /// Decides whether the failure of one event is an attempt.
    fn fail(&mut self, flow: &mut Flow<M>, key: &Arc<str>, (inbox, answer): (&Inbox, &Answer), now: Time) {
        let Some(first) = flow.first(key) else { return };
        let is_last = first.tries.attempts + 1 >= flow.limits.retries.attempts;
        let has_others = self.workers.offers(&first.kind).iter().any(|offer| offer.inbox != *inbox);
        let trouble = self.troubles.entry(key.clone()).or_default();
        let (failure, reason) = match answer {
            Answer::Failed(failure, reason) => (*failure, reason.as_str()),
            Answer::Done => (Failure::Event, "the worker answered done, but its transaction was not committed"),
            // Most workers end for other reasons than their events.
            _ if !std::mem::replace(&mut trouble.is_suspect, true) => (Failure::Worker, ""),
            _ => (Failure::Event, "its worker ended or froze, and so did one before"),
        };
        // No single worker makes a dead letter of what another one may be able to process.
        let is_one_opinion = is_last && has_others && trouble.failed_at.is_empty();
        let is_excused = is_one_opinion && matches!(failure, Failure::Event | Failure::TimedOut);
        trouble.failed_at.retain(|failed| failed != inbox);
        trouble.failed_at.insert(0, inbox.clone());
        trouble.failed_at.truncate(REMEMBERED_WORKERS);
        trouble.passed_over = None;
        let failure = if is_excused { Failure::Worker } else { failure };
        if failure == Failure::Rejected || (is_last && matches!(failure, Failure::Event | Failure::TimedOut)) {
            self.troubles.remove(key);
        }
        flow.failed(key, failure, reason.to_owned(), now);
    }
}

impl Task {
    fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.runs.iter().flat_map(|(_, tickets)| tickets).copied()
    }
}

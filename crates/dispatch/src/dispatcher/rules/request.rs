//! What a worker says, in the terms of the rules. `post` translates it from the protocol.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::TicketId;
use waljet_engine::protocol::DEFAULT_SILENCE;
use waljet_engine::rules::Failure;

use super::handler::{Handlers, Label, RetryPolicy};

/// The reply subject of a worker's requests. Tasks are sent there, and it tells one worker from another.
pub(crate) type WorkerAddress = Arc<str>;

/// What a task works on: the hash of its aggregate's key, or the id of its gate if it has several aggregates. It is
/// part of the task's id, so that the next dispatcher does not start the same work beside it.
pub(crate) type Topic = u64;

/// The whole state of a worker. So a request that gets lost needs no repair.
#[derive(Debug, Default)]
pub(crate) struct Request {
    /// How many tasks it runs at once. A worker that stops says 0.
    pub(crate) concurrency: usize,
    pub(crate) options: WorkerOptions,
    /// The tasks that it has not answered.
    pub(crate) working: Vec<Listed>,
    pub(crate) answers: Vec<Answered>,
    /// Its answers to the tasks of other owners.
    pub(crate) former_answers: Vec<(TaskId, JobOutcome)>,
}

/// What a worker asks for in each of its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkerOptions {
    pub(crate) handlers: Handlers,
    /// For how long it keeps its tasks without a request.
    pub(crate) max_silence: Duration,
    pub(crate) is_fair: bool,
    /// Without it, the attempts of the declaration count.
    pub(crate) retry_policy: Option<RetryPolicy>,
}

impl Default for WorkerOptions {
    fn default() -> Self {
        Self { handlers: Vec::new().into(), max_silence: DEFAULT_SILENCE, is_fair: false, retry_policy: None }
    }
}

/// Names a task among those of all owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    /// The low bits of its owner's random number.
    pub(crate) owner: u32,
    pub(crate) number: u64,
}

impl From<TicketId> for TaskId {
    fn from(ticket: TicketId) -> Self {
        Self { owner: ticket.owner_lock as u32, number: ticket.task }
    }
}

/// What the id of a task says.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Listed {
    /// `None` for a task of another owner.
    pub(crate) number: Option<u64>,
    /// Set for a task of another owner.
    pub(crate) id: Option<TaskId>,
    pub(crate) label: Option<Label>,
    pub(crate) topic: Option<Topic>,
}

/// What a worker says about one task.
#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) task: u64,
    pub(crate) answer: Answer,
    /// The index of the event at which a group has failed.
    pub(crate) event: Option<usize>,
    /// The stack trace of its failure.
    pub(crate) stack: Option<String>,
}

/// How the task of a former owner has ended. It is stored as JSON, which other versions of the program read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JobOutcome {
    pub(crate) answer: Answer,
    /// The stack trace of its failure.
    pub(crate) stack: Option<String>,
}

impl From<Answer> for JobOutcome {
    fn from(answer: Answer) -> Self {
        Self { answer, stack: None }
    }
}

/// How a task has ended, as far as the dispatcher can tell without the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The worker says that it has committed.
    Done,
    /// The task has failed, for this reason.
    Failed(Failure, String),
    /// Its worker has taken it out of its queue without starting it. So nobody has its ticket any more.
    Returned,
    /// It has not reached its worker, or its answer has got lost, or a deployment has killed its worker. Nobody is at
    /// fault.
    Lost,
    /// Its worker does not send requests any more: it has died, or is blocked for longer than it may be.
    Silence,
}

impl Answer {
    pub(super) fn timed_out(timeout: Duration) -> Self {
        Self::Failed(Failure::TimedOut, format!("the handler did not finish within {timeout:?}"))
    }

    /// Returns for how long the handler wants no event at all, if it has asked for that.
    pub(super) fn pause(&self) -> Option<Duration> {
        match *self {
            Self::Failed(Failure::RetryLater { after, pause: true }, _) => Some(after),
            _ => None,
        }
    }
}

#[cfg(test)]
impl Request {
    /// Returns the request of a worker that has no task.
    pub(super) fn idle(concurrency: usize, handlers: &[super::Handler]) -> Self {
        let options = WorkerOptions { handlers: handlers.to_vec().into(), ..WorkerOptions::default() };
        Self { concurrency, options, ..Self::default() }
    }
}

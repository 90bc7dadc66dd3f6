//! A worker's request as the rules see it. The `transport` module translates it from the wire protocol.
//!
//! A request is at once a heartbeat, a poll for tasks, and the response to finished tasks. It can mention the tasks of
//! other *owners*: dispatchers that served the consumer before this one.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::TicketId;
use waljet_engine::protocol::DEFAULT_SILENCE_TIMEOUT;
use waljet_engine::rules::FailureKind;

use super::handler::{Handlers, Label, RetryPolicy};

/// The reply subject of a worker's requests. Tasks are sent to this subject, and it identifies the worker.
pub(crate) type WorkerAddress = Arc<str>;

/// What a task works on: the hash of its aggregate's key, or its handler's id if it has several aggregates. It is part
/// of the task's id, so that the next dispatcher does not start the same work concurrently.
pub(crate) type Topic = u64;

/// The complete state of a worker. Every request repeats it, so a lost request needs no recovery.
#[derive(Debug, Default)]
pub(crate) struct WorkerRequest {
    /// How many tasks the worker runs at once; 0 if it is stopping.
    pub(crate) concurrency: usize,
    pub(crate) options: WorkerOptions,
    /// The tasks that the worker has received and not yet responded to.
    pub(crate) working: Vec<ListedTask>,
    pub(crate) responses: Vec<WorkerResponse>,
    /// The worker's responses to tasks of other owners.
    pub(crate) former_responses: Vec<(TaskId, JobOutcome)>,
}

/// What a worker asks for in each of its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkerOptions {
    pub(crate) handlers: Handlers,
    /// How long the worker keeps its tasks without sending a request: its heartbeat timeout.
    pub(crate) max_silence: Duration,
    /// Whether the worker wants tenants to be served round-robin.
    pub(crate) is_fair: bool,
    /// The worker's retry policy. If `None`, the declaration's number of attempts applies.
    pub(crate) retry_policy: Option<RetryPolicy>,
}

impl Default for WorkerOptions {
    fn default() -> Self {
        Self { handlers: Vec::new().into(), max_silence: DEFAULT_SILENCE_TIMEOUT, is_fair: false, retry_policy: None }
    }
}

/// Identifies a task among the tasks of all owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId {
    /// The low bits of the random number that identifies the task's owner.
    pub(crate) owner: u32,
    pub(crate) number: u64,
}

impl From<TicketId> for TaskId {
    fn from(ticket: TicketId) -> Self {
        Self { owner: ticket.owner_lock as u32, number: ticket.task }
    }
}

/// A task that a worker lists as unfinished, parsed from the task's id.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ListedTask {
    /// `None` for a task of another owner.
    pub(crate) number: Option<u64>,
    /// Set for a task of another owner.
    pub(crate) id: Option<TaskId>,
    /// The limit that the task counts against, if its handler has `max_running`.
    pub(crate) label: Option<Label>,
    pub(crate) topic: Option<Topic>,
}

/// A worker's response to one task, with the details of a failure.
#[derive(Debug)]
pub(crate) struct WorkerResponse {
    pub(crate) task: u64,
    pub(crate) response: TaskResponse,
    /// The index of the event at which a group has failed.
    pub(crate) event: Option<usize>,
    /// The stack trace of the failure, if the worker sent one.
    pub(crate) stack: Option<String>,
}

/// How the task of a former owner has ended. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JobOutcome {
    #[serde(rename = "answer")]
    pub(crate) response: TaskResponse,
    /// The stack trace of the failure, if the worker sent one.
    pub(crate) stack: Option<String>,
}

impl From<TaskResponse> for JobOutcome {
    fn from(response: TaskResponse) -> Self {
        Self { response, stack: None }
    }
}

/// How a task has ended, as far as the dispatcher can tell without the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TaskResponse {
    /// The worker says that it has committed.
    Done,
    /// The task has failed, for this reason.
    Failed(FailureKind, String),
    /// The worker removed the task from its queue without starting it, so the task can no longer commit.
    Returned,
    /// The task did not reach its worker, the response was lost, or a deployment killed the worker. This counts against
    /// neither the event nor the worker.
    Lost,
    /// The worker has missed its heartbeats: it has crashed, or has been blocked for longer than `max_silence`.
    Silence,
}

impl TaskResponse {
    pub(super) fn timed_out(timeout: Duration) -> Self {
        Self::Failed(FailureKind::TimedOut, format!("the handler did not finish within {timeout:?}"))
    }

    /// Returns for how long the handler wants no event at all, if it has asked for that.
    pub(super) fn pause(&self) -> Option<Duration> {
        match *self {
            Self::Failed(FailureKind::RetryLater { after, pause: true }, _) => Some(after),
            _ => None,
        }
    }
}

#[cfg(test)]
impl WorkerRequest {
    /// Returns the request of a worker that has no task.
    pub(super) fn idle(concurrency: usize, handlers: &[super::HandlerSpec]) -> Self {
        let options = WorkerOptions { handlers: handlers.to_vec().into(), ..WorkerOptions::default() };
        Self { concurrency, options, ..Self::default() }
    }
}

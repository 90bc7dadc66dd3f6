//! Reads what a worker and its dispatcher tell each other, as far as the test needs it.

use serde::Deserialize;

/// The beginning of the subjects to which workers send their requests.
pub(super) const WORK_SUBJECTS: &str = "_WALJET_WORK.";

/// Events that a worker gets for one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) events: Vec<TaskEvent>,
}

/// An event of a task.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TaskEvent {
    pub(crate) id: String,
}

/// What a worker says about a task.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TaskAnswer {
    pub(crate) task: String,
    pub(crate) outcome: String,
}

impl TaskAnswer {
    pub(crate) fn is_done(&self) -> bool {
        self.outcome == "done"
    }
}

/// Returns the tasks in a message for a worker; none if it is another message.
pub(super) fn tasks(body: &[u8]) -> Vec<Task> {
    #[derive(Deserialize)]
    struct Reply {
        tasks: Vec<Task>,
    }
    // The payloads follow the first line.
    let line = body.split(|byte| *byte == b'\n').next().unwrap_or_default();
    serde_json::from_slice(line).map(|reply: Reply| reply.tasks).unwrap_or_default()
}

/// Returns the answers in the request of a worker.
pub(super) fn answers(body: &[u8]) -> Vec<TaskAnswer> {
    #[derive(Deserialize)]
    struct Request {
        answers: Vec<TaskAnswer>,
    }
    serde_json::from_slice(body).map(|request: Request| request.answers).unwrap_or_default()
}

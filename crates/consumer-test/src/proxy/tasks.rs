//! Parses the messages between a worker and its dispatcher, as far as the test needs them.

use serde::Deserialize;

/// The beginning of the subjects to which workers send their requests.
pub(super) const WORK_SUBJECTS: &str = "_WALJET_WORK.";

/// Events that a worker gets for one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct ObservedTask {
    pub(crate) id: String,
    pub(crate) events: Vec<TaskEvent>,
}

/// An event of a task.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TaskEvent {
    pub(crate) id: String,
}

/// A worker's response to a task.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct TaskResponse {
    pub(crate) task: String,
    pub(crate) outcome: String,
}

impl TaskResponse {
    pub(crate) fn is_done(&self) -> bool {
        self.outcome == "done"
    }
}

/// Returns the tasks in a message for a worker; none if it is another message.
pub(super) fn tasks(body: &[u8]) -> Vec<ObservedTask> {
    #[derive(Deserialize)]
    struct TaskList {
        tasks: Vec<ObservedTask>,
    }
    // The payloads follow the first line.
    let line = body.split(|byte| *byte == b'\n').next().unwrap_or_default();
    serde_json::from_slice(line).map(|reply: TaskList| reply.tasks).unwrap_or_default()
}

/// Returns the responses in the request of a worker.
pub(super) fn responses(body: &[u8]) -> Vec<TaskResponse> {
    #[derive(Deserialize)]
    struct ResponseList {
        #[serde(rename = "answers")]
        responses: Vec<TaskResponse>,
    }
    serde_json::from_slice(body).map(|request: ResponseList| request.responses).unwrap_or_default()
}

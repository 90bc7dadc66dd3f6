//! Logs one debug line with the result of each event that a worker has processed. `waljet dev` prints these lines.

use std::collections::BTreeMap;

use tracing::{Level, debug, enabled};
use waljet_engine::rules::FailureKind;
use waljet_stream::Event;

use super::rules::{Assignment, TaskResponse};

const TARGET: &str = "waljet_results";
/// The maximum number of tasks remembered. Some tasks never get a response, so the oldest ones are dropped.
const KEPT_TASKS: usize = 10_000;

/// The events of the tasks that were sent. Stays empty unless the debug lines are enabled.
pub(super) struct ResultLog {
    consumer: String,
    /// By task number, one entry per event: its type and id as one text, and the number of its attempt.
    tasks: BTreeMap<u64, Vec<(String, u32)>>,
}

impl ResultLog {
    pub(super) fn new(consumer: String) -> Self {
        Self { consumer, tasks: BTreeMap::new() }
    }

    /// Remembers the events of these tasks until their responses arrive.
    pub(super) fn sent(&mut self, assignments: &[Assignment<Event>]) {
        if !enabled!(target: TARGET, Level::DEBUG) {
            return;
        }
        for Assignment { task, events, .. } in assignments {
            let names =
                events.iter().map(|work| (format!("{}  id={}", work.kind, work.message.original_id()), work.attempt));
            self.tasks.insert(*task, names.collect());
            if self.tasks.len() > KEPT_TASKS {
                self.tasks.pop_first();
            }
        }
    }

    pub(super) fn log_response(&mut self, task: u64, response: &TaskResponse) {
        for line in lines(&self.tasks.remove(&task).unwrap_or_default(), response) {
            debug!(target: TARGET, "worker   {}  {line}", self.consumer);
        }
    }
}

/// Formats the log lines for the events of one task.
fn lines(events: &[(String, u32)], response: &TaskResponse) -> Vec<String> {
    match (events, response) {
        ([], _) | (_, TaskResponse::Returned | TaskResponse::Lost | TaskResponse::Silence) => Vec::new(),
        (_, TaskResponse::Done) => events.iter().map(|(event, _)| format!("{event}  done")).collect(),
        ([(event, _)], TaskResponse::Failed(FailureKind::Rejected | FailureKind::Poison, reason)) => {
            vec![format!("{event}  rejected: {reason}")]
        }
        (_, TaskResponse::Failed(FailureKind::RetryLater { after, .. }, _)) => {
            events.iter().map(|(event, _)| format!("{event}  comes again in {after:?}")).collect()
        }
        ([(event, _)], TaskResponse::Failed(FailureKind::Conflict, reason)) => {
            vec![format!("{event}  comes again: {reason}")]
        }
        ([(event, attempt)], TaskResponse::Failed(_, reason)) => {
            vec![format!("{event}  attempt {attempt} failed: {reason}")]
        }
        // Only a failure in a transaction of its own can be attributed to one event.
        (_, TaskResponse::Failed(_, reason)) => {
            vec![format!(
                "{} events in one transaction failed, which counts against none of them: {reason}",
                events.len()
            )]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_of_a_batch_blames_none_of_its_events() {
        let events = [("a".to_owned(), 1), ("b".to_owned(), 1)];
        let rejected = TaskResponse::Failed(FailureKind::Rejected, "no".into());
        assert_eq!(
            lines(&events, &rejected),
            ["2 events in one transaction failed, which counts against none of them: no"]
        );
        assert_eq!(lines(&events[..1], &rejected), ["a  rejected: no"]);
        assert_eq!(lines(&events, &TaskResponse::Done), ["a  done", "b  done"]);
    }
}

//! A debug line for each event that a worker has answered. `waljet dev` prints them.

use std::collections::BTreeMap;

use tracing::{Level, debug, enabled};
use waljet_engine::rules::Failure;
use waljet_stream::Event;

use super::rules::{Answer, Assignment};

const TARGET: &str = "waljet_results";
/// Some tasks are never answered, so only the newest ones are kept.
const KEPT_TASKS: usize = 10_000;

/// The events of the tasks that were sent. It stays empty unless somebody reads the lines.
pub(super) struct ResultLog {
    consumer: String,
    /// For each event its type and id, and the number of the attempt.
    tasks: BTreeMap<u64, Vec<(String, u32)>>,
}

impl ResultLog {
    pub(super) fn new(consumer: String) -> Self {
        Self { consumer, tasks: BTreeMap::new() }
    }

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

    pub(super) fn answered(&mut self, task: u64, answer: &Answer) {
        for line in lines(&self.tasks.remove(&task).unwrap_or_default(), answer) {
            debug!(target: TARGET, "worker   {}  {line}", self.consumer);
        }
    }
}

fn lines(events: &[(String, u32)], answer: &Answer) -> Vec<String> {
    match (events, answer) {
        ([], _) | (_, Answer::Returned | Answer::Lost | Answer::Silence) => Vec::new(),
        (_, Answer::Done) => events.iter().map(|(event, _)| format!("{event}  done")).collect(),
        ([(event, _)], Answer::Failed(Failure::Rejected, reason)) => vec![format!("{event}  rejected: {reason}")],
        (_, Answer::Failed(Failure::RetryLater { after, .. }, _)) => {
            events.iter().map(|(event, _)| format!("{event}  comes again in {after:?}")).collect()
        }
        ([(event, _)], Answer::Failed(Failure::Conflict, reason)) => vec![format!("{event}  comes again: {reason}")],
        ([(event, attempt)], Answer::Failed(_, reason)) => vec![format!("{event}  attempt {attempt} failed: {reason}")],
        // Only a try in a transaction of its own shows that an event is to blame.
        (_, Answer::Failed(_, reason)) => {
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
        let rejected = Answer::Failed(Failure::Rejected, "no".into());
        assert_eq!(
            lines(&events, &rejected),
            ["2 events in one transaction failed, which counts against none of them: no"]
        );
        assert_eq!(lines(&events[..1], &rejected), ["a  rejected: no"]);
        assert_eq!(lines(&events, &Answer::Done), ["a  done", "b  done"]);
    }
}

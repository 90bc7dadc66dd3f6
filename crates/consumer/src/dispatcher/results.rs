//! A debug line for each event that a worker has answered. `waljet dev` prints them.

use std::collections::BTreeMap;

use tracing::{Level, debug, enabled};

use crate::event::Event;
use crate::rules::Failure;
use crate::rules::dispatch::{Answer, Assignment};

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
        for (event, attempt) in self.tasks.remove(&task).unwrap_or_default() {
            let result = match answer {
                Answer::Done => "done".to_owned(),
                Answer::Failed(Failure::Rejected, reason) => format!("rejected: {reason}"),
                Answer::Failed(_, reason) => format!("attempt {attempt} failed: {reason}"),
                Answer::Returned | Answer::Silence => continue,
            };
            debug!(target: TARGET, "worker   {}  {event}  {result}", self.consumer);
        }
    }
}

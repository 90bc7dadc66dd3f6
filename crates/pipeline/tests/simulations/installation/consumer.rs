//! A model of a consumer in the relay's database. The dispatcher's simulation runs the real rules against restores.

use std::collections::HashSet;

/// The tables of the simulated consumer.
#[derive(Clone, Debug, Default)]
pub(super) struct ConsumerModel {
    pub(super) effects: Vec<String>,
    pub(super) done_to: u64,
    /// The finished events that its position has not passed.
    marks: HashSet<String>,
}

impl ConsumerModel {
    /// Processes the events up to the first empty sequence. Its position stays within the journal.
    pub(super) fn work(&mut self, stream: &[Option<String>], journal_end: u64) {
        for id in stream.iter().skip(self.done_to as usize).map_while(Option::as_ref) {
            if self.marks.insert(id.clone()) {
                self.effects.push(id.clone());
            }
            if self.done_to < journal_end {
                self.done_to += 1;
                self.marks.remove(id);
            }
        }
    }
}

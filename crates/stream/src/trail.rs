//! What the task that reads a stream tells the checks for gaps, which run beside it.

/// What one reader has passed. The stream itself may no longer show it.
#[derive(Debug, Default)]
pub(crate) struct Trail {
    /// The sequences that were empty. A repair may fill them before they are checked, and only reading shows that the
    /// row of an evicted event is gone.
    empty: Vec<(u64, u64)>,
    /// The last message that was for this reader.
    sent: u64,
    /// None of the later ones up to this sequence is.
    examined: u64,
}

impl Trail {
    pub(crate) fn pass_over(&mut self, empty: impl IntoIterator<Item = (u64, u64)>) {
        self.empty.extend(empty);
    }

    /// Returns the empty ranges after a sequence, and forgets the others.
    pub(crate) fn empty_after(&mut self, checked: u64) -> Vec<(u64, u64)> {
        self.empty.retain(|(_, last)| *last > checked);
        self.empty.clone()
    }

    pub(crate) fn note_sent(&mut self, sequence: u64) {
        self.sent = sequence;
    }

    pub(crate) fn note_examined(&mut self, sequence: u64) {
        self.examined = sequence;
    }

    /// Returns whether it is certain that no message for this reader is between two sequences.
    pub(crate) fn has_nothing_between(&self, before: u64, after: u64) -> bool {
        self.sent <= before && self.examined + 1 >= after
    }
}

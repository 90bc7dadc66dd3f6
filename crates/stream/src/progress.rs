//! Progress that the task reading a stream (`follow.rs`) shares with the gap detection, which concurrently checks that
//! no message was lost before it was read.
//!
//! A reader gets only its own subjects, so it skips sequences, and the gap detection later asks NATS whether those
//! still have messages. That is not always enough: the relay may have restored a lost message after the reader passed
//! it, and evicted messages are no longer in NATS at all. So the reader records here what it found at the time.

/// What one reader has seen and skipped. The stream's current state may no longer show it.
#[derive(Debug, Default)]
pub(crate) struct ReadProgress {
    /// The inclusive ranges that were empty when the reader passed them. A later check could not find them: a repair
    /// may have filled them by then, and only reading reveals that the row of an evicted event was deleted.
    empty: Vec<(u64, u64)>,
    /// The sequence of the last message that was passed on to this reader.
    sent: u64,
    /// The highest sequence examined. No message after `sent`, up to this sequence, was for this reader.
    examined: u64,
}

impl ReadProgress {
    /// Records inclusive ranges that were empty when the reader passed them.
    pub(crate) fn pass_over(&mut self, empty: impl IntoIterator<Item = (u64, u64)>) {
        self.empty.extend(empty);
    }

    /// Returns the empty ranges that end after `checked`, and forgets the earlier ones.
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

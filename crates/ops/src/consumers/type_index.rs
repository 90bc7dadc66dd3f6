//! An in-memory index of a stream's newest messages, from which the status counts each consumer's waiting events by
//! type. It is needed because NATS can count messages only by subject.
//!
//! Messages are grouped by [`Class`]: those of one class have the same event type, and go to the same consumers. The
//! index is a sliding window. It grows at the end of the stream, and shrinks as the consumers advance.

use std::collections::{HashMap, VecDeque};

use super::event_class::Class;

/// The maximum number of messages in an index. Each takes eight bytes.
const MAX_MESSAGES: u64 = 1_000_000;
/// The maximum number of classes in an index.
const MAX_CLASSES: usize = 10_000;

/// Stores the sequences of each [`Class`] within a range of the stream, so that no message is read twice.
#[derive(Debug, Default)]
pub(super) struct TypeIndex {
    /// The range begins after this sequence.
    after: u64,
    /// The last sequence of the range.
    pub(super) to: u64,
    /// The last message that was left out because there were too many classes.
    last_omitted: u64,
    classes: HashMap<Class, ClassMessages>,
}

/// The indexed messages of one class.
#[derive(Debug)]
struct ClassMessages {
    /// The indexes of the consumers that get these messages, sorted.
    recipients: Vec<usize>,
    /// The stream sequences, in ascending order.
    sequences: VecDeque<u64>,
}

impl TypeIndex {
    /// Moves the start of the range to just after `sequence`, within the size limit for a stream that ends at `last`.
    pub(super) fn begin_after(&mut self, sequence: u64, last: u64) {
        let after = sequence.max(last.saturating_sub(MAX_MESSAGES));
        // Start over if the indexed range is of no use: a consumer was rewound to before it, all consumers are past it,
        // or the stream has lost its newest messages.
        if !(self.after..=self.to).contains(&after) || self.to > last {
            *self = Self { to: after, ..Self::default() };
        }
        self.after = after;
        self.classes.retain(|_, ClassMessages { sequences, .. }| {
            sequences.drain(..sequences.partition_point(|sequence| *sequence <= after));
            !sequences.is_empty()
        });
    }

    /// Adds the next message. `recipients` returns the indexes of the consumers that get it, and is called only for a
    /// new class.
    pub(super) fn add(&mut self, sequence: u64, class: Class, recipients: impl FnOnce() -> Vec<usize>) {
        if let Some(messages) = self.classes.get_mut(&class) {
            messages.sequences.push_back(sequence);
        } else if self.classes.len() < MAX_CLASSES {
            self.classes.insert(class, ClassMessages { recipients: recipients(), sequences: [sequence].into() });
        } else {
            self.last_omitted = sequence;
        }
        self.to = sequence;
    }

    /// Returns whether the index contains all messages after `position`, up to `last`.
    pub(super) fn covers(&self, position: u64, last: u64) -> bool {
        self.after.max(self.last_omitted) <= position && last <= self.to
    }

    /// Counts a consumer's events after `position`, and yields the event type and the count of each class. `finished`
    /// has the sorted sequences that the consumer has already finished out of order, which are not counted.
    pub(super) fn count<'a>(
        &'a self,
        consumer: usize,
        position: u64,
        finished: &'a [u64],
    ) -> impl Iterator<Item = (&'a str, u64)> {
        let own = self.classes.iter().filter(move |(_, messages)| messages.recipients.binary_search(&consumer).is_ok());
        own.map(move |(Class { event_type, .. }, ClassMessages { sequences, .. })| {
            let later = sequences.range(sequences.partition_point(|sequence| *sequence <= position)..);
            let may_be_finished = later.clone().take_while(|sequence| Some(*sequence) <= finished.last());
            let done = may_be_finished.filter(|sequence| finished.binary_search(sequence).is_ok()).count();
            (event_type.as_str(), (later.len() - done) as u64)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns an index of sequences 11 to 15, with the types a, b, a, a, b. Only consumer 0 gets them.
    fn index() -> TypeIndex {
        let mut index = TypeIndex::default();
        index.begin_after(10, 15);
        for (sequence, event_type) in (11..).zip(["a", "b", "a", "a", "b"]) {
            let mut class = Class::default();
            class.event_type.push_str(event_type);
            index.add(sequence, class, || vec![0]);
        }
        index
    }

    #[test]
    fn messages_before_the_position_and_finished_ones_after_it_do_not_count() {
        let index = index();
        // At position 11, with 14 and 15 finished, only 12 (b) and 13 (a) are left.
        assert_eq!(index.count(0, 11, &[14, 15]).collect::<BTreeMap<_, _>>(), [("a", 1), ("b", 1)].into());
        assert_eq!(index.count(1, 11, &[]).count(), 0);
        assert!(index.covers(10, 15) && !index.covers(9, 15) && !index.covers(10, 16));
    }

    #[test]
    fn it_keeps_what_it_has_read_unless_a_consumer_or_the_stream_goes_back() {
        // The cases: within the range (kept), past it, rewound to before it, and a stream that has lost its end.
        for (position, last, continues_after) in [(13, 20, 15), (17, 20, 17), (5, 20, 5), (12, 14, 12)] {
            let mut index = index();
            index.begin_after(position, last);
            assert_eq!(index.to, continues_after, "{position} of {last}");
        }
    }

    #[test]
    fn it_covers_only_the_newest_messages_of_a_long_backlog() {
        let mut index = TypeIndex::default();
        index.begin_after(0, MAX_MESSAGES + 7);
        assert_eq!(index.to, 7);
    }
}

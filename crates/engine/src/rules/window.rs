//! The consumer's low watermark: the position up to which every message is finished, although events finish out of
//! order.
//!
//! The scheduler adds each message that it reads to the window, and marks it when it is finished. The watermark,
//! `done_to`, advances over the finished messages at the front. It is the position from which the consumer resumes
//! after a restart.

use std::collections::VecDeque;

use super::Position;

/// The messages that were read, from the first unfinished one on.
#[derive(Debug)]
pub(crate) struct Window {
    done_to: Position,
    /// The sequence of the last message that was read.
    last: u64,
    /// The messages in stream order.
    read: VecDeque<ReadMessage>,
}

#[derive(Clone, Copy, Debug)]
struct ReadMessage {
    position: Position,
    is_finished: bool,
}

impl Window {
    pub(crate) fn new(done_to: Position) -> Self {
        Self { done_to, last: done_to.sequence, read: VecDeque::new() }
    }

    /// Adds a message. Returns false if it was already added, which happens when the reader restarts.
    pub(crate) fn push(&mut self, position: Position) -> bool {
        let is_new = position.sequence > self.last;
        if is_new {
            self.last = position.sequence;
            self.read.push_back(ReadMessage { position, is_finished: false });
        }
        is_new
    }

    /// Marks a message as finished.
    pub(crate) fn finish(&mut self, sequence: u64) {
        if let Ok(index) = self.read.binary_search_by_key(&sequence, |message| message.position.sequence) {
            self.read[index].is_finished = true;
        }
        while let Some(ReadMessage { position, is_finished: true }) = self.read.front().copied() {
            self.done_to = position;
            self.read.pop_front();
        }
    }

    /// Advances the watermark over messages that are not for this consumer, if all messages that were read are
    /// finished.
    ///
    /// `last` is not advanced. So if the stream loses those messages and reuses their sequences, the new messages can
    /// still be read.
    pub(crate) fn skip_to(&mut self, position: Position) {
        if self.read.is_empty() && position.sequence > self.done_to.sequence {
            self.done_to = position;
        }
    }

    /// Returns the last position up to which everything is finished.
    pub(crate) fn done_to(&self) -> Position {
        self.done_to
    }

    /// Returns the sequence of the last message that was read.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Returns whether a message was read, and still holds back the position.
    pub(crate) fn is_unfinished(&self, sequence: u64) -> bool {
        let found = self.read.binary_search_by_key(&sequence, |message| message.position.sequence);
        found.is_ok_and(|index| !self.read[index].is_finished)
    }

    /// Returns the first message that is not finished.
    pub(crate) fn first(&self) -> Option<Position> {
        self.read.front().map(|message| message.position)
    }

    /// Returns the number of messages after [`Window::done_to`], which bounds the rows of `waljet.consumer_done`.
    pub(crate) fn len(&self) -> usize {
        self.read.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(sequence: u64) -> Position {
        Position::new(sequence, 100 + sequence.cast_signed())
    }

    #[test]
    fn the_position_moves_only_over_what_is_finished() {
        let mut window = Window::new(position(10));
        for sequence in [11, 14, 15] {
            assert!(window.push(position(sequence)));
        }
        assert!(!window.push(position(14)), "read a second time");
        window.finish(14);
        assert_eq!((window.done_to(), window.len()), (position(10), 3));
        window.finish(11);
        assert_eq!((window.done_to(), window.len()), (position(14), 1));
        window.finish(15);
        assert_eq!((window.done_to(), window.len()), (position(15), 0));
        window.skip_to(position(20));
        assert_eq!(window.done_to(), position(20));
        assert!(window.push(position(18)));
    }

    #[test]
    fn an_unfinished_message_holds_back_a_skip_and_no_skip_goes_back() {
        let mut window = Window::new(position(10));
        assert!(window.push(position(11)) && window.push(position(12)) && !window.push(position(12)));
        window.finish(12);
        window.skip_to(position(20));
        assert_eq!((window.done_to(), window.first(), window.last()), (position(10), Some(position(11)), 12));
        assert_eq!([11, 12, 13].map(|sequence| window.is_unfinished(sequence)), [true, false, false]);
        window.finish(11);
        window.skip_to(position(11));
        window.skip_to(Position::new(12, 0));
        assert_eq!(window.done_to(), position(12));
    }
}

//! Read-ahead for evicted messages that are asked for one by one.
//!
//! A target that has been down asks for each of its waiting events when its turn comes. A query for each one would
//! limit it to a few hundred events a second.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::Message;

/// For so long a message may be used. Its row may be erased meanwhile.
const LIFETIME: Duration = Duration::from_secs(3);
/// The most sequences that are read together. Requests that are further apart do not count as a series.
const MOST_SEQUENCES: u64 = 256;
/// The bytes that one reading should have, and those after which all earlier readings are dropped.
const READING_BYTES: u64 = 256 << 10;
const MOST_BYTES: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    messages: BTreeMap<u64, Message>,
    /// When the first of them was read, and how many bytes were read since then.
    since: Option<Instant>,
    bytes: u64,
    /// Where the last reading began, and how many sequences the next one of its series has.
    last_start: u64,
    next_length: u64,
}

impl ReadAhead {
    /// Returns a message if it was read ahead.
    pub(crate) fn take(&mut self, sequence: u64) -> Option<Message> {
        if self.since.is_some_and(|since| since.elapsed() >= LIFETIME) {
            *self = Self::default();
        }
        self.messages.remove(&sequence)
    }

    /// Returns how many sequences to read from this one on. A request that is not part of a series costs only its own row.
    pub(crate) fn length_from(&self, sequence: u64) -> u64 {
        let is_series = (1..=MOST_SEQUENCES).contains(&sequence.abs_diff(self.last_start));
        if is_series { self.next_length.max(1) } else { 1 }
    }

    /// Keeps the messages of a reading that began at a sequence, and returns the message of that sequence.
    pub(crate) fn keep(&mut self, sequence: u64, messages: Vec<Message>) -> Option<Message> {
        if self.bytes > MOST_BYTES {
            *self = Self::default();
        }
        let (count, bytes) = (messages.len() as u64, messages.iter().map(Message::size).sum::<usize>() as u64);
        self.last_start = sequence;
        self.next_length = (count * READING_BYTES / bytes.max(1)).min(2 * count).min(MOST_SEQUENCES);
        self.bytes += bytes;
        self.since.get_or_insert_with(Instant::now);
        self.messages.extend(messages.into_iter().map(|message| (message.position.sequence, message)));
        self.messages.remove(&sequence)
    }
}

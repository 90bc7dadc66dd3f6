//! Read-ahead for evicted messages that are asked for one by one.
//!
//! A target that has been down asks for each of its waiting events when its turn comes. A query for each one would
//! limit it to a few hundred events a second.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::Message;

/// For so long a message may be used. Its row may be erased meanwhile.
const LIFETIME: Duration = Duration::from_secs(3);
/// The most sequences that are read together. Requests that are over twice as far apart do not count as a series.
const MOST_SEQUENCES: u64 = 256;
/// The bytes that one reading should have, and those after which all earlier readings are dropped.
const READING_BYTES: u64 = 256 << 10;
const MOST_BYTES: u64 = 4 << 20;
/// How many readings are remembered. Each aggregate that is far from the others is a series of its own.
const REMEMBERED_READINGS: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    messages: BTreeMap<u64, Message>,
    /// When the first of them was read, and how many bytes were read since then.
    since: Option<Instant>,
    bytes: u64,
    /// Where the last readings began, the newest first, and how many sequences the next one of their series has.
    readings: VecDeque<(u64, u64)>,
}

impl ReadAhead {
    /// Returns a message if it was read ahead. It stays, since a reader asks twice for a message whose time has changed.
    pub(crate) fn get(&mut self, sequence: u64) -> Option<Message> {
        let age = self.since.map(|since| since.elapsed()).unwrap_or_default();
        // A pause ends all series, so that the probes of a target that is down read only their own rows.
        if age >= 2 * LIFETIME {
            *self = Self::default();
        } else if age >= LIFETIME {
            self.drop_messages();
        }
        self.messages.get(&sequence).cloned()
    }

    /// Returns how many sequences to read from this one on. A request that is not part of a series costs only its own row.
    pub(crate) fn length_from(&self, sequence: u64) -> u64 {
        // The next request of a series comes after the end of its last reading.
        let near = self.readings.iter().find(|(start, _)| sequence.abs_diff(*start) <= 2 * MOST_SEQUENCES);
        near.filter(|(start, _)| *start != sequence).map_or(1, |(_, next_length)| (*next_length).max(1))
    }

    /// Keeps the messages of a reading that began at a sequence, and returns the message of that sequence.
    pub(crate) fn keep(&mut self, sequence: u64, messages: Vec<Message>) -> Option<Message> {
        if self.bytes > MOST_BYTES {
            self.drop_messages();
        }
        let (count, bytes) = (messages.len() as u64, messages.iter().map(Message::size).sum::<usize>() as u64);
        let next_length = (count * READING_BYTES / bytes.max(1)).min(2 * count).min(MOST_SEQUENCES);
        self.readings.push_front((sequence, next_length));
        self.readings.truncate(REMEMBERED_READINGS);
        self.bytes += bytes;
        self.since.get_or_insert_with(Instant::now);
        self.messages.extend(messages.into_iter().map(|message| (message.position.sequence, message)));
        self.messages.get(&sequence).cloned()
    }

    fn drop_messages(&mut self) {
        (self.messages, self.since, self.bytes) = (BTreeMap::new(), None, 0);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{PackedHeaders, StreamPosition};

    /// Asks for these sequences, and returns the length of each reading.
    fn readings(read_ahead: &mut ReadAhead, sequences: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let message = |sequence| {
            let headers = PackedHeaders::new(&[("name", "value")]);
            Message::new(StreamPosition::new(sequence, 1), "order".to_owned(), headers, Bytes::new())
        };
        let mut lengths = Vec::new();
        for sequence in sequences {
            if read_ahead.get(sequence).is_none() {
                let length = read_ahead.length_from(sequence);
                assert!(read_ahead.keep(sequence, (sequence..sequence + length).map(message).collect()).is_some());
                lengths.push(length);
            }
        }
        lengths
    }

    #[tokio::test(start_paused = true)]
    async fn aggregates_that_are_far_apart_need_few_readings() {
        let sequences = (1..3000).step_by(10).flat_map(|first| [first, first + 10_000]);
        let count = readings(&mut ReadAhead::default(), sequences).len();
        assert!(count < 60, "{count} readings for 600 events");
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_request_for_a_message_needs_no_reading() {
        let twice = readings(&mut ReadAhead::default(), (1..100).flat_map(|sequence| [sequence; 2]));
        assert_eq!(twice, [1, 2, 4, 8, 16, 32, 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn old_messages_are_read_again_and_a_pause_ends_the_series() {
        let mut read_ahead = ReadAhead::default();
        assert_eq!(readings(&mut read_ahead, 1..=4), [1, 2, 4]);
        tokio::time::advance(LIFETIME).await;
        assert_eq!(readings(&mut read_ahead, [5]), [8]);
        tokio::time::advance(2 * LIFETIME).await;
        assert_eq!(readings(&mut read_ahead, [6]), [1]);
    }
}

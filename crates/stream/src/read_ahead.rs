//! A read-ahead cache for messages that NATS has evicted, and that are requested from PostgreSQL one at a time.
//!
//! A webhook target that has been down fetches each of its waiting events separately. One query per event would limit
//! it to a few hundred events per second. So the cache detects a series of nearby requests, and at most doubles the
//! read length with each query.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::Message;

/// How long a cached message may be used. Its outbox row may be erased in the meantime.
const CACHE_TTL: Duration = Duration::from_secs(3);
/// The maximum number of sequences per query. Requests that are more than twice this far apart are not a series.
const MAX_SEQUENCES: u64 = 256;
/// The target size of one query's result, and the cache size above which the cache is cleared.
const QUERY_BYTES: u64 = 256 << 10;
const MAX_CACHE_BYTES: u64 = 4 << 20;
/// How many recent queries are tracked. Each aggregate that is far from the others forms its own series.
const TRACKED_QUERIES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    messages: BTreeMap<u64, Message>,
    /// When the oldest cached message was read; `None` after the cache was cleared.
    cached_since: Option<Instant>,
    /// The total size of the messages that were read since then.
    bytes: u64,
    /// The recent queries, newest first.
    queries: VecDeque<RecentQuery>,
}

#[derive(Debug)]
struct RecentQuery {
    /// The first sequence that the query has read.
    start: u64,
    /// How many sequences the next query of the same series reads.
    next_length: u64,
}

impl ReadAhead {
    /// Returns a cached message. It stays in the cache, because a reader requests a message twice if its timestamp has
    /// changed.
    pub(crate) fn get(&mut self, sequence: u64) -> Option<Message> {
        let age = self.cached_since.map(|since| since.elapsed()).unwrap_or_default();
        // After a long pause, forget the series too. A target that is down retries one event now and then, and each
        // such request should read only that event's row.
        if age >= 2 * CACHE_TTL {
            *self = Self::default();
        } else if age >= CACHE_TTL {
            self.drop_messages();
        }
        self.messages.get(&sequence).cloned()
    }

    /// Returns how many sequences to read from this one on. A request that is not part of a series costs only its own
    /// row.
    pub(crate) fn length_from(&self, sequence: u64) -> u64 {
        // A request continues a series if a recent query began nearby. It usually lies just past the end of that query,
        // hence twice the maximum length. A repeated request for the same sequence does not count.
        let nearby_query = self.queries.iter().find(|query| sequence.abs_diff(query.start) <= 2 * MAX_SEQUENCES);
        nearby_query.filter(|query| query.start != sequence).map_or(1, |query| query.next_length.max(1))
    }

    /// Caches the result of a query that began at `sequence`, and returns the message at that sequence.
    pub(crate) fn keep(&mut self, sequence: u64, messages: Vec<Message>) -> Option<Message> {
        if self.bytes > MAX_CACHE_BYTES {
            self.drop_messages();
        }
        let (count, bytes) = (messages.len() as u64, messages.iter().map(Message::size).sum::<usize>() as u64);
        // Aim for `QUERY_BYTES`, but at most double the length.
        let next_length = (count * QUERY_BYTES / bytes.max(1)).min(2 * count).min(MAX_SEQUENCES);
        self.queries.push_front(RecentQuery { start: sequence, next_length });
        self.queries.truncate(TRACKED_QUERIES);
        self.bytes += bytes;
        self.cached_since.get_or_insert_with(Instant::now);
        self.messages.extend(messages.into_iter().map(|message| (message.position.sequence, message)));
        self.messages.get(&sequence).cloned()
    }

    fn drop_messages(&mut self) {
        (self.messages, self.cached_since, self.bytes) = (BTreeMap::new(), None, 0);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{PackedHeaders, StreamPosition};

    /// Requests `sequences`, and returns the length of each resulting query.
    fn queries(read_ahead: &mut ReadAhead, sequences: impl IntoIterator<Item = u64>) -> Vec<u64> {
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
        let count = queries(&mut ReadAhead::default(), sequences).len();
        assert!(count < 60, "{count} readings for 600 events");
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_request_for_a_message_needs_no_reading() {
        let twice = queries(&mut ReadAhead::default(), (1..100).flat_map(|sequence| [sequence; 2]));
        assert_eq!(twice, [1, 2, 4, 8, 16, 32, 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn old_messages_are_read_again_and_a_pause_ends_the_series() {
        let mut read_ahead = ReadAhead::default();
        assert_eq!(queries(&mut read_ahead, 1..=4), [1, 2, 4]);
        tokio::time::advance(CACHE_TTL).await;
        assert_eq!(queries(&mut read_ahead, [5]), [8]);
        tokio::time::advance(2 * CACHE_TTL).await;
        assert_eq!(queries(&mut read_ahead, [6]), [1]);
    }
}

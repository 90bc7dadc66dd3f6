//! Which messages are read, and the consumer that sends them.

use std::time::Duration;

use serde_json::{Value, json};
use waljet_event::filter::overlap;

/// The server removes a consumer that nobody reads after this.
const LIFE: Duration = Duration::from_secs(60);

/// What is needed of each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// All but the payload.
    Headers,
    /// Everything.
    Whole,
}

/// How much of each message a reader needs. It may get more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Its place, and the headers with its id, its position in the WAL and its commit time. An archive needs no rows for
    /// these. It then gives all events, with empty subjects.
    Ids,
    /// All but the payload.
    Headers,
    /// Everything.
    Whole,
}

impl Detail {
    pub(crate) fn part(self) -> Part {
        if self == Self::Whole { Part::Whole } else { Part::Headers }
    }
}

/// Which messages are read.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// The name of the stream.
    pub stream: &'a str,
    /// Filters for the subjects under which they are stored.
    pub filters: &'a [String],
    /// The first sequence.
    pub from: u64,
    /// What is needed of each.
    pub part: Part,
}

impl Selection<'_> {
    /// Returns the settings of a consumer for these messages. It may send others, too: nats-server 2.9 ignores a list
    /// of filters, and later versions refuse filters that overlap.
    #[must_use]
    pub fn consumer(&self) -> Value {
        let mut config = json!({
            "deliver_policy": "by_start_sequence", "opt_start_seq": self.from.max(1), "ack_policy": "none",
            "replay_policy": "instant", "headers_only": self.part == Part::Headers, "mem_storage": true,
            "num_replicas": 1, "inactive_threshold": LIFE.as_nanos() as u64,
        });
        let overlaps = |(index, a): (usize, &String)| self.filters.iter().take(index).any(|b| overlap(a, b));
        match self.filters {
            // The server is faster without a filter.
            [all] if all == ">" => {}
            [filter] => config["filter_subject"] = json!(filter),
            filters if filters.iter().enumerate().any(overlaps) => {}
            filters => config["filter_subjects"] = json!(filters),
        }
        config
    }
}

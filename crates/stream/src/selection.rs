//! Describes which messages to read, and builds the configuration of a JetStream consumer for them.

use std::time::Duration;

use serde_json::{Value, json};

/// The server deletes an ephemeral consumer after it has been inactive for this long.
const INACTIVE_THRESHOLD: Duration = Duration::from_secs(60);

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
    /// Only the sequence, and the headers with the event id, WAL position and commit time. An archive (the evicted
    /// events in PostgreSQL) reads no outbox rows for these, so it returns all events, with empty subjects.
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
    /// Returns the settings of a consumer for these messages.
    ///
    /// With several filters, the consumer sends all subjects, and its reader has to filter them. A list of filters is
    /// never sent: nats-server 2.9 ignores it, and several later versions skip messages for such a consumer.
    #[must_use]
    pub fn consumer(&self) -> Value {
        let mut config = json!({
            "deliver_policy": "by_start_sequence", "opt_start_seq": self.from.max(1), "ack_policy": "none",
            "replay_policy": "instant", "headers_only": self.part == Part::Headers, "mem_storage": true,
            "num_replicas": 1, "inactive_threshold": INACTIVE_THRESHOLD.as_nanos() as u64,
        });
        // The server is faster without a filter than with `>`.
        if let [filter] = self.filters
            && filter != ">"
        {
            config["filter_subject"] = json!(filter);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_has_one_filter_or_none() {
        for (filters, expected) in [("a.*", Some("a.*")), (">", None), ("a.* a.b.*", None), ("a.> a.b", None)] {
            let filters: Vec<_> = filters.split(' ').map(str::to_owned).collect();
            let config = Selection { stream: "S", filters: &filters, from: 1, part: Part::Whole }.consumer();
            assert_eq!((config["filter_subject"].as_str(), config.get("filter_subjects")), (expected, None));
        }
    }
}

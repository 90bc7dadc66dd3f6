//! The result of a test. Other programs rely on its JSON.

use serde::Serialize;

use crate::Test;
use crate::effects::Differences;
use crate::findings::Finding;

/// The result of a test.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Whether each event took effect once, and in the order of its aggregate.
    pub passed: bool,
    /// How many events there were.
    pub events: u32,
    /// How many aggregates the events belong to.
    pub keys: u32,
    /// How many processes of a worker ran; `None` for another consumer.
    pub replicas: Option<u32>,
    /// The faults that were injected.
    #[serde(flatten)]
    pub faults: FaultCounts,
    /// The random seed that reproduces the faults.
    pub seed: u64,
    /// What is wrong.
    #[serde(flatten)]
    pub differences: Differences,
    /// How many messages the consumer had not processed when it stopped making progress; 0 if it processed all.
    pub unprocessed: u64,
    /// The rules that the consumer breaks.
    pub findings: Vec<Finding>,
}

/// The faults that were injected into a consumer.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct FaultCounts {
    /// How many events the consumer received, including redeliveries.
    pub delivered: u64,
    /// How often the consumer was killed.
    pub killed: u64,
    /// The longest time for which the consumer was suspended.
    pub stopped_seconds: Option<u64>,
    /// How often the consumer's database failed.
    pub database_failures: u64,
}

impl Report {
    pub(crate) fn new(test: &Test<'_>, faults: FaultCounts, differences: Differences, findings: Vec<Finding>) -> Self {
        Self {
            passed: differences.is_empty(),
            events: test.request.events,
            keys: test.request.keys,
            replicas: None,
            faults: FaultCounts { database_failures: test.database.faults.count(), ..faults },
            seed: test.seed,
            differences,
            unprocessed: 0,
            findings,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_json_has_the_members_that_programs_rely_on() {
        let events = vec!["a".to_owned(), "b".to_owned()];
        let report = Report {
            differences: Differences { lost: events.clone(), ..Differences::default() },
            findings: vec![Finding { rule: "r", what: "2 events lost".into(), fix: "do this", events }],
            ..Report::default()
        };
        let expected = json!({
            "passed": false, "events": 0, "keys": 0, "replicas": null, "delivered": 0, "killed": 0,
            "stopped_seconds": null, "database_failures": 0, "seed": 0,
            "lost": ["a", "b"], "duplicated": [], "reordered": [], "unprocessed": 0,
            "findings": [{ "rule": "r", "what": "2 events lost", "fix": "do this", "events": 2 }],
        });
        assert_eq!(json!(report), expected);
    }
}

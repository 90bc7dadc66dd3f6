//! What outlasts each relay of the process: a pause, and what is remembered for somebody who looks later.
//!
//! A process may run several relays, one after the other: a gap ends the first, a catch-up is the next, and then a relay as the first one follows.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use waljet_event::{Timestamp, headers};
use waljet_pipeline::{Changes, Part, Pause};

use crate::clock::now;

/// The time between two samples.
pub(crate) const EVERY: Duration = Duration::from_secs(2);

/// How many samples are kept: those of five minutes.
const KEPT: usize = 150;

/// Shared by all relays of a process, the endpoint that shows them, and what it lets people do. Clones are the same one.
#[derive(Clone, Debug)]
pub(crate) struct ProcessState {
    /// Pauses the relay.
    pub(crate) pause: Pause,
    /// What changed lately.
    pub(crate) changes: Changes,
    /// How it went lately.
    samples: Arc<Mutex<VecDeque<Sample>>>,
    started: Timestamp,
}

impl Default for ProcessState {
    fn default() -> Self {
        Self { pause: Pause::default(), changes: Changes::new(now), samples: Arc::default(), started: now() }
    }
}

/// How a relay was doing at some time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// When.
    pub(crate) at: Timestamp,
    /// Events that were in the stream by then, by this relay's count.
    pub(crate) events: u64,
    /// Events that were under way.
    pub(crate) in_flight: usize,
    /// WAL that was written and not confirmed, where that is known.
    pub(crate) lag_bytes: Option<u64>,
    /// How old the oldest event was that is not stored, where that is known.
    pub(crate) lag_seconds: Option<f64>,
}

/// What `/status` says beside the state of the relay; the keys are a contract. Samples are in columns, the oldest first.
#[derive(Debug, Serialize)]
struct Samples {
    every_seconds: u64,
    unix_seconds: Vec<f64>,
    events: Vec<u64>,
    in_flight: Vec<usize>,
    lag_bytes: Vec<Option<u64>>,
    lag_seconds: Vec<Option<f64>>,
}

impl ProcessState {
    /// Remembers a sample.
    pub(crate) fn sample(&self, sample: Sample) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.len() == KEPT {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Notes something that happened to the process, or that somebody asked of it.
    pub(crate) fn note(&self, what: impl Into<String>) {
        self.changes.note(Part::Relay, None, what);
    }

    /// Adds to a status what is remembered.
    pub(crate) fn add_to(&self, status: &mut Value) {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let samples = Samples {
            every_seconds: EVERY.as_secs(),
            unix_seconds: samples.iter().map(|sample| tenths(sample.at.unix_micros() as f64 / 1e6)).collect(),
            events: samples.iter().map(|sample| sample.events).collect(),
            in_flight: samples.iter().map(|sample| sample.in_flight).collect(),
            lag_bytes: samples.iter().map(|sample| sample.lag_bytes).collect(),
            lag_seconds: samples.iter().map(|sample| sample.lag_seconds.map(tenths)).collect(),
        };
        status["started_at"] = json!(headers::commit_time(self.started));
        status["paused"] = json!(self.pause.current());
        status["changes"] = json!(self.changes.latest());
        status["samples"] = json!(samples);
    }
}

/// Rounds seconds to what can be seen.
fn tenths(seconds: f64) -> f64 {
    (seconds * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_five_minutes_are_told_in_columns() {
        let process = ProcessState::default();
        for second in 0..400 {
            let at = Timestamp::from_unix_micros(second * 1_000_000);
            process.sample(Sample {
                at,
                events: second as u64,
                in_flight: 1,
                lag_bytes: Some(2),
                lag_seconds: Some(0.26),
            });
        }
        let mut status = json!({ "ready": true });
        process.add_to(&mut status);
        let column = |name: &str| status["samples"][name].as_array().map(|column| (column.len(), column[0].clone()));
        assert_eq!(column("unix_seconds"), Some((KEPT, json!(250.0))));
        assert_eq!(column("lag_seconds"), Some((KEPT, json!(0.3))));
        assert_eq!((&status["ready"], &status["paused"]), (&json!(true), &Value::Null));
    }
}

//! State that lives as long as the process: the pause, and the recent history for `/status`.
//!
//! A process may run several relays, one after the other: the first ends because events may be missing, the second
//! publishes them from the outbox table, and then a normal relay follows.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use waljet_event::Timestamp;
use waljet_jetstream::ConsumerReport;
use waljet_job::now;
use waljet_pipeline::{Pause, Paused, RelayComponent, StatusChange, StatusHistory};

use crate::readiness::StandbyReadiness;

/// The time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// How many samples are kept: five minutes' worth.
const MAX_SAMPLES: usize = 150;

/// Shared by all relays of a process, the admin endpoint and its actions. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ProcessState {
    /// Pauses the relay.
    pub pause: Pause,
    /// Recent changes of state.
    pub changes: StatusHistory,
    /// Whether the relay could take over from another one.
    pub(crate) standby: StandbyReadiness,
    /// Recent samples.
    samples: Arc<Mutex<VecDeque<StatusSample>>>,
    started: Timestamp,
    /// When durable consumers were last restored after NATS had lost the stream, as a `Timestamp`; 0 if never.
    consumers_restored_at: Arc<AtomicI64>,
    restored: Arc<Mutex<Restored>>,
}

/// What the repair of a stream has found out only while it ran.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The lost events whose rows are gone.
    pub without_row: u64,
    /// The events that have a row, and that the stream still lacks.
    pub not_stored: u64,
    /// The events that a limit of the stream has removed again.
    pub evicted: u64,
    /// The events that are stored ahead of their predecessors.
    pub out_of_order: u64,
    /// The tables that were dropped, perhaps with unpublished rows.
    pub dropped_tables: Vec<String>,
    /// What has become of the recorded consumers. `None` if the repair has not come to them.
    pub consumers: Option<Vec<ConsumerReport>>,
}

impl Default for ProcessState {
    fn default() -> Self {
        Self {
            pause: Pause::default(),
            changes: StatusHistory::new(now),
            standby: StandbyReadiness::default(),
            samples: Arc::default(),
            started: now(),
            consumers_restored_at: Arc::default(),
            restored: Arc::default(),
        }
    }
}

/// The state of a relay at one moment.
#[derive(Clone, Copy, Debug)]
pub struct StatusSample {
    /// When the sample was taken.
    pub at: Timestamp,
    /// Events that were in the stream by then, by this relay's count.
    pub events: u64,
    /// Events that were in flight.
    pub in_flight: usize,
    /// WAL that was written and not confirmed, if that is known.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest event that was not stored, if it is known.
    pub lag_seconds: Option<f64>,
}

/// What a process remembers, for `/status`. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct ProcessHistory {
    started_at: Timestamp,
    paused: Option<Paused>,
    changes: Vec<StatusChange>,
    samples: Samples,
}

/// The samples in `/status`, in columns, oldest first. Scripts rely on the member names.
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
    /// Notes that the durable consumers that were created up to this time are at their recorded positions.
    pub(crate) fn note_consumers_restored(&self, at: Timestamp) {
        self.consumers_restored_at.store(at.0, Ordering::Relaxed);
    }

    pub(crate) fn consumers_restored_at(&self) -> Timestamp {
        Timestamp(self.consumers_restored_at.load(Ordering::Relaxed))
    }

    pub(crate) fn restored(&self) -> MutexGuard<'_, Restored> {
        self.restored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a sample.
    pub fn sample(&self, sample: StatusSample) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Adds an entry to the recent changes: something that happened to the process, or an operator's action.
    pub fn note(&self, what: impl Into<String>) {
        self.changes.note(RelayComponent::Relay, None, what);
    }

    /// Returns the pause and the recent history.
    pub fn history(&self) -> ProcessHistory {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let samples = Samples {
            every_seconds: SAMPLE_INTERVAL.as_secs(),
            unix_seconds: samples.iter().map(|sample| tenths(sample.at.unix_micros() as f64 / 1e6)).collect(),
            events: samples.iter().map(|sample| sample.events).collect(),
            in_flight: samples.iter().map(|sample| sample.in_flight).collect(),
            lag_bytes: samples.iter().map(|sample| sample.lag_bytes).collect(),
            lag_seconds: samples.iter().map(|sample| sample.lag_seconds.map(tenths)).collect(),
        };
        ProcessHistory {
            started_at: self.started,
            paused: self.pause.current(),
            changes: self.changes.latest(),
            samples,
        }
    }
}

/// Rounds seconds to tenths.
fn tenths(seconds: f64) -> f64 {
    (seconds * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_five_minutes_are_reported_in_columns() {
        let process = ProcessState::default();
        for second in 0..400 {
            let at = Timestamp::from_unix_micros(second * 1_000_000);
            process.sample(StatusSample {
                at,
                events: second as u64,
                in_flight: 1,
                lag_bytes: Some(2),
                lag_seconds: Some(0.26),
            });
        }
        let ProcessHistory { samples, paused, .. } = process.history();
        assert_eq!((samples.unix_seconds.len(), samples.unix_seconds[0]), (MAX_SAMPLES, 250.0));
        assert_eq!((samples.lag_seconds.len(), samples.lag_seconds[0]), (MAX_SAMPLES, Some(0.3)));
        assert_eq!(paused, None);
    }
}

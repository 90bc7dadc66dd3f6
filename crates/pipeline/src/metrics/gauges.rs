//! Sets the Prometheus gauges from a snapshot of the pipeline's status, when the metrics are read.

use super::Metrics;
use crate::PipelineStatus;

impl Metrics {
    /// Sets the gauges.
    pub fn set(&self, status: &PipelineStatus) {
        let int = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.in_flight_events.set(int(status.window.events as u64));
        self.in_flight_bytes.set(int(status.window.bytes as u64));
        self.received_lsn.set(status.source.received_lsn.map(|lsn| lsn.0 as f64));
        self.confirmed_lsn.set(status.source.confirmed_lsn.map(|lsn| lsn.0 as f64));
        self.lag_bytes.set(status.lag_bytes.map(|bytes| bytes as f64));
        self.lag_seconds.set(status.lag_seconds);
        self.oldest_unacked.set(status.window.oldest_unacked_seconds);
        self.ready.set(i64::from(status.ready));
        self.not_ready.reset();
        if let Some(code) = &status.code {
            self.not_ready.with_label_values(&[code]).set(1);
        }
        self.dead_letters.set(int(status.dead_letters.dead as u64));
        // Remove the reasons that no longer exist.
        self.parked.reset();
        self.dead.reset();
        for (reason, waiting) in &status.dead_letters.reasons {
            self.parked.with_label_values(&[reason]).set(int(waiting.parked as u64));
            self.dead.with_label_values(&[reason]).set(int(waiting.dead as u64));
        }
        self.failing.reset();
        let (source, sink, checkpoint) = (&status.source.fault, &status.sink.fault, &status.checkpoint.fault);
        let ends = [
            ("source", source),
            ("sink", sink),
            ("checkpoint", checkpoint),
            ("dead_letters", &status.dead_letters.fault),
        ];
        for (end, fault) in ends {
            if let Some(fault) = fault {
                self.failing.with_label_values(&[end, fault.code.name()]).set(fault.seconds);
            }
        }
    }
}

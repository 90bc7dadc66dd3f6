//! All metrics of the pipeline: names, labels and help texts.
//!
//! Gauges are set from a [`PipelineStatus`](crate::PipelineStatus) when they are read, so that both always agree.
//! `docs/reference/metrics.md` describes them all.

mod by_label;
mod gauges;
mod known;
mod registered;

use prometheus::{
    Counter, Error, Gauge, GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry,
};

pub(crate) use self::by_label::ByLabel;
pub use self::by_label::LabelOptions;
pub use self::known::KnownGauge;
pub(crate) use self::registered::registered;
use crate::{Operation, ReadBack, ReadBacks};

/// The label value of `waljet_ignored_total` for events that a rule of the route drops.
pub(crate) const DROPPED: &str = "dropped";

/// 1 ms to 60 s: a local broker responds within the first bucket, and a leader election takes some seconds.
const SECONDS: [f64; 15] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

/// The metrics of one pipeline.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Events that the stream has stored.
    pub stored: IntCounter,
    /// Events that NATS reported as duplicates.
    pub duplicate: IntCounter,
    /// Events that were found in the stream when it was read back, or that the source sent twice.
    pub skipped: IntCounter,
    /// Events that became dead letters, or were parked behind one.
    pub dead_lettered: IntCounter,
    /// Changes of the outbox table that are not inserts, by operation.
    pub ignored: IntCounterVec,
    /// Restarts of publishing after a failure, by the code of the fault.
    pub publish_retries: IntCounterVec,
    /// Lost connections, by server.
    pub reconnects: IntCounterVec,
    /// Events that were sent although the stream no longer showed whether it had stored them.
    pub read_back_unsure: IntCounter,
    read_backs: IntCounter,
    read_back_messages: IntCounter,
    read_back_found: IntCounter,
    read_back_seconds: Counter,
    /// The time from commit to acknowledgement.
    pub commit_to_ack: Histogram,
    /// The time from sending to acknowledgement.
    pub publish_to_ack: Histogram,
    /// Stored events by additional labels, if they are configured.
    pub(crate) by_label: Option<ByLabel>,
    in_flight_events: IntGauge,
    in_flight_bytes: IntGauge,
    received_lsn: KnownGauge,
    confirmed_lsn: KnownGauge,
    lag_bytes: KnownGauge,
    lag_seconds: KnownGauge,
    oldest_unacked: Gauge,
    ready: IntGauge,
    not_ready: IntGaugeVec,
    dead_letters: IntGauge,
    parked: IntGaugeVec,
    dead: IntGaugeVec,
    failing: GaugeVec,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub fn register(registry: &Registry) -> Result<Self, Error> {
        let counter = |name, help| registered(registry, IntCounter::new(name, help)?);
        let counters = |name, help, label| registered(registry, IntCounterVec::new(Opts::new(name, help), &[label])?);
        let gauge = |name, help| registered(registry, IntGauge::new(name, help)?);
        let gauges = |name, help, label| registered(registry, IntGaugeVec::new(Opts::new(name, help), &[label])?);
        let known = |name, help| KnownGauge::register(registry, name, help);
        let histogram = |name, help| {
            registered(registry, Histogram::with_opts(HistogramOpts::new(name, help).buckets(SECONDS.to_vec()))?)
        };
        let failing = Opts::new(
            "waljet_failing_seconds",
            "How long an operation has been failing and retried, by component (`end`) and error code (`reason`).",
        );
        let events = counters("waljet_events_total", "Events by outcome.", "outcome")?;
        let ignored = counters(
            "waljet_ignored_total",
            "Changes of the outbox table that are not events, by operation.",
            "operation",
        )?;
        for operation in Operation::ALL.map(Operation::label).into_iter().chain([DROPPED]) {
            ignored.with_label_values(&[operation]);
        }
        let reconnects = counters("waljet_reconnects_total", "Lost connections, by server.", "end")?;
        for end in ["postgres", "nats"] {
            reconnects.with_label_values(&[end]);
        }
        let oldest_unacked = Gauge::new(
            "waljet_oldest_unacked_seconds",
            "Time since the oldest unacknowledged event was received; 0 if there is none.",
        )?;
        let read_back_seconds = Counter::new(
            "waljet_read_back_seconds_total",
            "Time spent reading the stream to find events that are already stored.",
        )?;
        Ok(Self {
            stored: events.with_label_values(&["stored"]),
            duplicate: events.with_label_values(&["duplicate"]),
            skipped: events.with_label_values(&["skipped"]),
            dead_lettered: events.with_label_values(&["dead_lettered"]),
            ignored,
            publish_retries: counters(
                "waljet_publish_retries_total",
                "Restarts of publishing after a failure, by the code of the failure.",
                "reason",
            )?,
            reconnects,
            read_back_unsure: counter(
                "waljet_read_back_unsure_events_total",
                "Events that may be duplicates: they were sent although the stream no longer showed whether it had \
                 stored them.",
            )?,
            read_backs: counter(
                "waljet_read_backs_total",
                "Times that the relay read the stream to find events that are already stored.",
            )?,
            read_back_messages: counter(
                "waljet_read_back_messages_total",
                "Messages that the relay read from the stream to find events that are already stored.",
            )?,
            read_back_found: counter(
                "waljet_read_back_found_total",
                "Events that were already in the stream, at or past the position where publishing resumed.",
            )?,
            read_back_seconds: registered(registry, read_back_seconds)?,
            commit_to_ack: histogram(
                "waljet_commit_to_ack_seconds",
                "Time from the commit of a transaction to the acknowledgement of each of its events.",
            )?,
            publish_to_ack: histogram(
                "waljet_publish_to_ack_seconds",
                "Time from sending a message to its acknowledgement by the stream.",
            )?,
            by_label: None,
            in_flight_events: gauge("waljet_in_flight_events", "Events received and not acknowledged yet.")?,
            in_flight_bytes: gauge("waljet_in_flight_bytes", "Bytes of events received and not acknowledged yet.")?,
            received_lsn: known("waljet_received_lsn", "Position up to which WAL was received, in bytes.")?,
            confirmed_lsn: known(
                "waljet_confirmed_lsn",
                "Position up to which everything is stored, in bytes, as reported to the slot.",
            )?,
            lag_bytes: known(
                "waljet_lag_bytes",
                "WAL between the confirmed position and the end of the server's WAL.",
            )?,
            lag_seconds: known(
                "waljet_lag_seconds",
                "Time since the commit of the oldest event that is not confirmed as stored; 0 if all are stored.",
            )?,
            oldest_unacked: registered(registry, oldest_unacked)?,
            ready: gauge("waljet_ready", "1 if /readyz says ready, otherwise 0.")?,
            not_ready: gauges(
                "waljet_not_ready",
                "1 while /readyz says not ready, by the code of the reason.",
                "reason",
            )?,
            dead_letters: gauge(
                "waljet_dead_letters",
                "Events that cannot be published and wait for an operator to retry or discard them.",
            )?,
            parked: gauges("waljet_parked_events", "Events that wait behind a dead letter, by its reason.", "reason")?,
            dead: gauges(
                "waljet_dead_letters_by_reason",
                "Dead letters that wait for an operator, by reason.",
                "reason",
            )?,
            failing: registered(registry, GaugeVec::new(failing, &["end", "reason"])?)?,
        })
    }

    /// Adds a counter of stored events with the optional labels.
    pub fn with_labels(self, registry: &Registry, options: LabelOptions) -> Result<Self, Error> {
        let by_label = if options.is_on() { Some(ByLabel::register(registry, options)?) } else { None };
        Ok(Self { by_label, ..self })
    }

    /// Counts a read-back, in which the relay reads the stream to find events that are already stored.
    pub(crate) fn read_back(&self, read_back: &ReadBack) {
        self.read_backs.inc_by(u64::from(read_back.messages > 0));
        self.read_back_messages.inc_by(read_back.messages);
        self.read_back_found.inc_by(read_back.found);
        self.read_back_seconds.inc_by(read_back.took.as_secs_f64());
    }

    /// Returns the totals of all read-backs.
    pub(crate) fn read_backs(&self) -> ReadBacks {
        ReadBacks {
            count: self.read_backs.get(),
            messages: self.read_back_messages.get(),
            found: self.read_back_found.get(),
            seconds: self.read_back_seconds.get(),
            unsure: self.read_back_unsure.get(),
        }
    }
}

//! Exports spans in batches, with retries and exponential backoff. Logs once when spans start being dropped, and once
//! on recovery.

use std::time::Duration;

use bytes::Bytes;
use prometheus::IntCounter;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;
use waljet_fault::Fault;
use waljet_pipeline::{Backoff, RetryOptions, log_fault};

use super::collector::{Collector, ExportError};
use super::record::{Queued, Requests};
use crate::error::TRACE_EXPORT;

/// Spans in one request.
const MAX_BATCH_SPANS: usize = 512;

/// How long the first span of a batch waits for others.
const LINGER_DELAY: Duration = Duration::from_secs(1);

/// The pauses between two attempts to send a batch. Events do not wait for them.
const RETRY: RetryOptions = RetryOptions { min: Duration::from_millis(100), max: Duration::from_secs(30) };

/// The export counts as healthy again when no span was lost for this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(30);

/// Takes spans from the queue until the queue is closed.
pub(super) struct Exporter {
    records: mpsc::Receiver<Queued>,
    /// Carries no value: its sender is dropped when the process is about to end.
    open: watch::Receiver<()>,
    collector: Collector,
    requests: Requests,
    exported: IntCounter,
    dropped: IntCounter,
    /// The value of `dropped` after the last batch. If it has grown since, the queue has overflowed.
    dropped_before: u64,
    backoff: Backoff,
    /// When spans were last lost; `None` after the recovery was logged.
    last_loss_at: Option<Instant>,
}

impl Exporter {
    /// Creates the exporter, with the counters of exported and dropped spans.
    pub(super) fn new(
        records: mpsc::Receiver<Queued>,
        open: watch::Receiver<()>,
        collector: Collector,
        requests: Requests,
        (exported, dropped): (IntCounter, IntCounter),
    ) -> Self {
        let backoff = Backoff::new(RETRY, fastrand::u64(..));
        Self { records, open, collector, requests, exported, dropped, dropped_before: 0, backoff, last_loss_at: None }
    }

    /// Sends spans until the queue is closed.
    pub(super) async fn run(mut self) {
        loop {
            let batch = self.next_batch().await;
            if batch.is_empty() {
                break;
            }
            self.export(batch).await;
        }
        let (exported, dropped) = (self.exported.get(), self.dropped.get());
        info!(exported, dropped, "trace export has ended");
    }

    /// Waits for spans. The batch is empty if the queue is closed.
    async fn next_batch(&mut self) -> Vec<Queued> {
        let mut batch = Vec::new();
        self.records.recv_many(&mut batch, MAX_BATCH_SPANS).await;
        let until = Instant::now() + LINGER_DELAY;
        while !batch.is_empty() && batch.len() < MAX_BATCH_SPANS {
            let remaining = MAX_BATCH_SPANS - batch.len();
            match timeout_at(until, self.records.recv_many(&mut batch, remaining)).await {
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
        }
        batch
    }

    /// Sends a batch, and retries while that may help. New spans wait in the queue meanwhile, or are dropped.
    async fn export(&mut self, batch: Vec<Queued>) {
        let count = batch.len() as u64;
        let body = Bytes::from(self.requests.make(batch).encode_to_vec());
        while let Err(export_error) = self.collector.send(body.clone()).await {
            let ExportError { fault, retry_after, rejected } = export_error;
            self.log_loss_or_recovery(Some(*fault));
            // Give up the batch if a retry cannot help, or if the process is ending (`has_changed` fails once the
            // sender is dropped). The exit must not wait for a collector that is gone.
            let Some(min_delay) = retry_after.filter(|_| self.open.has_changed().is_ok()) else {
                let rejected = rejected.unwrap_or(count).min(count);
                self.dropped.inc_by(rejected);
                self.exported.inc_by(count - rejected);
                self.dropped_before = self.dropped.get();
                return;
            };
            let pause = self.backoff.next_pause(Instant::now(), None).max(min_delay.min(RETRY.max));
            tokio::select! {
                () = sleep(pause) => {}
                _ = self.open.changed() => {}
            }
        }
        self.backoff.reset();
        self.exported.inc_by(count);
        let before = std::mem::replace(&mut self.dropped_before, self.dropped.get());
        let overrun = (self.dropped_before > before).then(|| {
            let what = "spans were created faster than the collector accepted them, and some were dropped";
            Fault::new(TRACE_EXPORT, what).hint("let the producers sample fewer traces")
        });
        self.log_loss_or_recovery(overrun);
    }

    /// Logs once when spans begin to get lost, and once when that is over.
    fn log_loss_or_recovery(&mut self, fault: Option<Fault>) {
        let now = Instant::now();
        match (fault, self.last_loss_at) {
            (Some(fault), before) => {
                if before.is_none() {
                    log_fault!(warn, fault, "traces are not exported completely; events are still published");
                }
                self.last_loss_at = Some(now);
            }
            (None, Some(last)) if now.duration_since(last) >= RECOVERY_PERIOD => {
                info!(dropped = self.dropped.get(), "traces are exported again");
                self.last_loss_at = None;
            }
            (None, _) => {}
        }
    }
}

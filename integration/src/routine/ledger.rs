//! The events that the service has written, and the subscriber that checks them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::stream::{RetentionPolicy, Stream};
use futures_util::StreamExt;

/// The events of one aggregate, numbered from 0 in the order of their commits. The payload is `[series, number]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Series(pub(super) usize);

#[derive(Debug, Default)]
struct Progress {
    written: u32,
    received: u32,
    /// Whether its last events are in an open transaction.
    is_open: bool,
    /// When each event on its way was written. Only the load has these.
    written_at: VecDeque<Instant>,
    /// How many events of the load had arrived before its first event, and before its latest.
    load_before: Range<u64>,
}

#[derive(Debug, Default)]
struct State {
    series: Vec<Progress>,
    load_received: u64,
    last_sequence: u64,
    longest_delay: Duration,
    /// The first failure of the subscriber or the load.
    failure: Option<String>,
}

/// Counts the written and the received events of each series.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<State>>);

impl Ledger {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a series.
    #[must_use]
    pub fn series(&self) -> Series {
        let all = &mut self.state().series;
        all.push(Progress::default());
        Series(all.len() - 1)
    }

    /// Returns the statement that writes the next events of a series to a table, and expects them from now on.
    #[must_use]
    pub fn insert_sql(&self, table: &str, Series(series): Series, count: u32) -> String {
        let progress = &mut self.state().series[series];
        let first = progress.written;
        progress.written += count;
        format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, tenant_id, event_type, payload)
             SELECT 'order', '{series}', '{series}', 'changed', jsonb_build_array({series}, n)
             FROM generate_series({first}, {}) n ORDER BY n",
            progress.written - 1
        )
    }

    /// The same for one event of the load, whose delay is measured.
    pub(super) fn timed_insert_sql(&self, table: &str, series: Series) -> String {
        self.state().series[series.0].written_at.push_back(Instant::now());
        self.insert_sql(table, series, 1)
    }

    pub(super) fn set_open(&self, series: Series, is_open: bool) {
        self.state().series[series.0].is_open = is_open;
    }

    /// Returns how many events of a series have been written.
    #[must_use]
    pub fn written(&self, series: Series) -> u32 {
        self.state().series[series.0].written
    }

    /// Returns how many events of a series have arrived.
    #[must_use]
    pub fn received(&self, series: Series) -> u32 {
        self.state().series[series.0].received
    }

    /// Returns how many events of the load the stream has between the first and the latest event of a series.
    #[must_use]
    pub fn load_within(&self, series: Series) -> u64 {
        let before = &self.state().series[series.0].load_before;
        before.end - before.start
    }

    /// Returns the stream sequence of the latest event that has arrived.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.state().last_sequence
    }

    /// Returns the number of committed events of each series that has no open transaction.
    pub(super) fn committed(&self) -> Vec<(Series, u32)> {
        let state = self.state();
        let closed = state.series.iter().enumerate().filter(|(_, progress)| !progress.is_open);
        closed.map(|(series, progress)| (Series(series), progress.written)).collect()
    }

    /// Returns the longest delay of an event of the load since the last call.
    #[must_use]
    pub fn take_longest_delay(&self) -> Duration {
        std::mem::take(&mut self.state().longest_delay)
    }

    pub(super) fn fail(&self, error: &anyhow::Error) {
        self.state().failure.get_or_insert_with(|| format!("{error:#}"));
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    /// Each message must be the next event of its series, so nothing can be lost, repeated or reordered unnoticed.
    fn receive(&self, sequence: u64, payload: &[u8]) -> Result<()> {
        let state = &mut *self.state();
        // JetStream has delivered one message again, which is not the relay's doing.
        if sequence <= state.last_sequence {
            return Ok(());
        }
        state.last_sequence = sequence;
        let unknown = || format!("message {sequence} is no committed event: {}", String::from_utf8_lossy(payload));
        let (series, number): (usize, u32) = serde_json::from_slice(payload).with_context(unknown)?;
        let progress = state.series.get_mut(series).with_context(unknown)?;
        ensure!(number < progress.written && !progress.is_open, unknown());
        let expected = progress.received;
        ensure!(number == expected, "message {sequence} is event {number} of series {series}, expected {expected}");
        progress.received += 1;
        let first = if number == 0 { state.load_received } else { progress.load_before.start };
        progress.load_before = first..state.load_received;
        if let Some(written_at) = progress.written_at.pop_front() {
            state.longest_delay = state.longest_delay.max(written_at.elapsed());
            state.load_received += 1;
        }
        Ok(())
    }

    /// Reads the stream until something is wrong. It consumes the messages of a work queue.
    pub(super) async fn subscribe(self, stream: Stream) -> Result<()> {
        let consumes = stream.cached_info().config.retention == RetentionPolicy::WorkQueue;
        let config = pull::Config {
            durable_name: Some("subscriber".to_owned()),
            ack_policy: if consumes { AckPolicy::Explicit } else { AckPolicy::None },
            ..pull::Config::default()
        };
        let consumer = stream.create_consumer(config).await?;
        let mut messages = consumer.stream().max_messages_per_batch(1000).messages().await?;
        while let Some(message) = messages.next().await {
            // A busy machine can miss a heartbeat.
            let Ok(message) = message else { continue };
            self.receive(message.info().map_err(|error| anyhow!(error))?.stream_sequence, &message.payload)?;
            if consumes {
                message.ack().await.map_err(|error| anyhow!(error))?;
            }
        }
        bail!("the subscription has ended")
    }
}

//! The caches behind the status page, the status and the metrics: one each for the relay, NATS's durable consumers,
//! waljet's consumers, the webhook targets and the timers. Each reads its state from PostgreSQL or NATS.

use std::sync::Arc;

use waljet_config::Config;
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Fault, Hint};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::journal::Holes;
use waljet_postgres::ConnectOptions;
use waljet_relay::assemble::RelayStatus;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::source::is_read;

use crate::cache::{Cache, RefreshSchedule, SampleReader};
use crate::consumers::status_tracker::{ConsumerStatusTracker, ConsumersStatus};
use crate::running_relay;
use crate::streams::{DurableConsumers, Streams};
use crate::targets::status_tracker::{TargetStatusTracker, WebhooksStatus};
use crate::timers::TimerStatusTracker;

/// The cached state of all parts. The overview, the status and the metrics of a process share it.
pub struct StatusCaches {
    pub(super) relay: Cache<RelaySample>,
    pub(crate) durable: Cache<DurableConsumers>,
    pub(crate) consumers: ConsumerStatusTracker,
    pub(crate) targets: TargetStatusTracker,
    pub(crate) timers: TimerStatusTracker,
}

impl StatusCaches {
    /// Creates caches that read only on request.
    pub fn on_demand(config: &Arc<Config>) -> Self {
        Self::start(config, ConsumerStatusTracker::start(config, &[]), TargetStatusTracker::on_demand(config))
    }

    /// Creates caches that also poll consumers and targets, so that a relay's status and metrics never wait for them.
    /// `served` are the databases of a dispatcher in the relay's process.
    pub fn of_relay(config: &Arc<Config>, served: &[ConnectOptions]) -> Self {
        let watched = [&config.consumer_databases[..], served].concat();
        Self::start(config, ConsumerStatusTracker::start(config, &watched), TargetStatusTracker::of_relay(config))
    }

    /// Returns the watched consumers, from memory.
    pub fn consumers_status(&self) -> Option<ConsumersStatus> {
        self.consumers.status()
    }

    /// Returns the watched targets, from memory.
    pub fn webhooks_status(&self) -> Option<WebhooksStatus> {
        self.targets.status()
    }

    fn start(config: &Arc<Config>, consumers: ConsumerStatusTracker, targets: TargetStatusTracker) -> Self {
        let (relay, durable) = (OtherRelay::cache(config), DurableReader::cache(config));
        Self { relay, durable, consumers, targets, timers: TimerStatusTracker::start(config) }
    }
}

/// Reads the durable consumers of the stream once, or says why that is not possible.
pub(crate) async fn durable_consumers(config: &Config) -> Result<DurableConsumers, Hint> {
    DurableReader::cache(config).read().await
}

/// The relay's state, as far as the overview needs it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RelaySample {
    /// Why the relay is not publishing.
    pub(super) not_ready: Option<String>,
    pub(super) hint: Option<Hint>,
    /// The number of events that the relay has finished with.
    pub(super) settled: Option<u64>,
    pub(super) lag_seconds: Option<f64>,
    pub(super) dead_letters: u64,
    /// The number of events that wait behind a dead letter.
    pub(super) parked: u64,
    /// Messages that NATS has lost from the middle of the stream.
    pub(super) holes: Option<Holes>,
}

impl RelaySample {
    /// Converts the status of this process's relay. `None` for a standby, which has no state to report.
    pub(crate) fn of(relay: RelayStatus) -> Option<Self> {
        let (is_standby, status) = (relay.is_standby(), relay.pipeline);
        (!is_standby).then_some(Self {
            not_ready: status.reason,
            hint: status.hint,
            settled: Some(status.events.settled()),
            lag_seconds: status.lag_seconds,
            dead_letters: status.dead_letters.dead as u64,
            parked: status.dead_letters.parked as u64,
            holes: relay.holes,
        })
    }
}

/// Reads the state of a relay that runs in another process.
struct OtherRelay {
    config: Arc<Config>,
    dead_letters: RelayDeadLetters,
}

impl OtherRelay {
    fn cache(config: &Arc<Config>) -> Cache<RelaySample> {
        let config = Arc::clone(config);
        let new = move || Self { config: Arc::clone(&config), dead_letters: RelayDeadLetters::new(&config.relay) };
        Cache::start(RefreshSchedule::OnDemand, new)
    }
}

impl SampleReader for OtherRelay {
    type Value = RelaySample;

    async fn read(&mut self) -> Result<RelaySample, Fault> {
        let config = &*self.config;
        // Use the status of a running relay only if it is ready, because a standby lacks the full state, and only if it
        // has this stream, because it may belong to another service. Otherwise ask the servers.
        if let Ok((relay, _)) = running_relay::status(config).await
            && relay.ready
            && relay.details.nats.stream == config.relay.stream.stream
        {
            return Ok(RelaySample {
                holes: relay.details.holes,
                settled: Some(relay.details.events.settled()),
                lag_seconds: relay.details.lag_seconds,
                dead_letters: relay.details.dead_letter_store.dead,
                parked: relay.details.dead_letter_store.parked,
                ..RelaySample::default()
            });
        }
        let mut sample = RelaySample::default();
        if !is_read(&config.relay).await? {
            (sample.not_ready, sample.hint) = (Some("no relay reads the outbox".into()), Some(Hint::from(StartRelay)));
        }
        let count = |record: DeadLetterRecord| match record.letter.state {
            DeadLetterState::Parked => sample.parked += 1,
            _ => sample.dead_letters += 1,
        };
        self.dead_letters.list(&Scope::Open, count).await?;
        Ok(sample)
    }
}

/// Reads the durable consumers of the relay's stream. Keeps its connection open until an error occurs.
struct DurableReader {
    streams: Streams,
    name: String,
}

impl DurableReader {
    fn cache(config: &Config) -> Cache<DurableConsumers> {
        let (streams, name) = (Streams::new(config), config.relay.stream.stream.clone());
        Cache::start(RefreshSchedule::OnDemand, move || Self { streams: streams.clone(), name: name.clone() })
    }
}

impl SampleReader for DurableReader {
    type Value = DurableConsumers;

    async fn read(&mut self) -> Result<DurableConsumers, Fault> {
        self.streams.durable_consumers(&self.name).await.inspect_err(|_| self.streams.disconnect())
    }
}

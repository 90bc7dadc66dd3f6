//! Reads the parts from their servers, with one cache for each.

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

use crate::cache::{Cache, Reader, Schedule};
use crate::consumers::monitor::{ConsumerMonitor, ConsumersStatus};
use crate::running_relay;
use crate::streams::{DurableConsumers, Streams};
use crate::targets::monitor::{TargetMonitor, WebhooksStatus};
use crate::timers::TimerMonitor;

/// The last readings of all parts. The overview, the status and the metrics of a process share them.
pub struct Readings {
    pub(super) relay: Cache<RelayReading>,
    pub(crate) durable: Cache<DurableConsumers>,
    pub(crate) consumers: ConsumerMonitor,
    pub(crate) targets: TargetMonitor,
    pub(crate) timers: TimerMonitor,
}

impl Readings {
    /// Reads a part only when somebody asks for it.
    pub fn on_demand(config: &Arc<Config>) -> Self {
        Self::start(config, ConsumerMonitor::start(config, &[]), TargetMonitor::on_demand(config))
    }

    /// Also watches consumers and targets, so that a relay's status and metrics never wait for their databases.
    /// `served` are the databases of a dispatcher in the relay's process.
    pub fn of_relay(config: &Arc<Config>, served: &[ConnectOptions]) -> Self {
        let watched = [&config.consumer_databases[..], served].concat();
        Self::start(config, ConsumerMonitor::start(config, &watched), TargetMonitor::of_relay(config))
    }

    /// Returns the watched consumers, from memory.
    pub fn consumers_status(&self) -> Option<ConsumersStatus> {
        self.consumers.status()
    }

    /// Returns the watched targets, from memory.
    pub fn webhooks_status(&self) -> Option<WebhooksStatus> {
        self.targets.status()
    }

    fn start(config: &Arc<Config>, consumers: ConsumerMonitor, targets: TargetMonitor) -> Self {
        let (relay, durable) = (OtherRelay::cache(config), DurableReader::cache(config));
        Self { relay, durable, consumers, targets, timers: TimerMonitor::start(config) }
    }
}

/// Reads the durable consumers of the stream once, or says why that is not possible.
pub(crate) async fn durable_consumers(config: &Config) -> Result<DurableConsumers, Hint> {
    DurableReader::cache(config).read().await
}

/// What the overview needs of the relay.
#[derive(Clone, Debug, Default)]
pub(crate) struct RelayReading {
    pub(super) not_ready: Option<String>,
    pub(super) hint: Option<Hint>,
    pub(super) settled: Option<u64>,
    pub(super) lag_seconds: Option<f64>,
    pub(super) dead_letters: u64,
    pub(super) parked: u64,
    pub(super) holes: Option<Holes>,
}

impl RelayReading {
    /// Takes the state of this process's relay. `None` if it stands by, and so knows nothing.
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

/// The relay of another process.
struct OtherRelay {
    config: Arc<Config>,
    dead_letters: RelayDeadLetters,
}

impl OtherRelay {
    fn cache(config: &Arc<Config>) -> Cache<RelayReading> {
        let config = Arc::clone(config);
        let new = move || Self { config: Arc::clone(&config), dead_letters: RelayDeadLetters::new(&config.relay) };
        Cache::start(Schedule::OnDemand, new)
    }
}

impl Reader for OtherRelay {
    type Value = RelayReading;

    async fn read(&mut self) -> Result<RelayReading, Fault> {
        let config = &*self.config;
        // Only a relay that works knows everything. It may also be that of another service on this machine.
        if let Ok((relay, _)) = running_relay::status(config).await
            && relay.ready
            && relay.details.nats.stream == config.relay.stream.stream
        {
            return Ok(RelayReading {
                holes: relay.details.holes,
                settled: Some(relay.details.events.settled()),
                lag_seconds: relay.details.lag_seconds,
                dead_letters: relay.details.dead_letter_store.dead,
                parked: relay.details.dead_letter_store.parked,
                ..RelayReading::default()
            });
        }
        let mut reading = RelayReading::default();
        if !is_read(&config.relay).await? {
            (reading.not_ready, reading.hint) =
                (Some("no relay reads the outbox".into()), Some(Hint::from(StartRelay)));
        }
        let count = |record: DeadLetterRecord| match record.letter.state {
            DeadLetterState::Parked => reading.parked += 1,
            _ => reading.dead_letters += 1,
        };
        self.dead_letters.list(&Scope::Open, count).await?;
        Ok(reading)
    }
}

/// Reads the durable consumers of the relay's stream. It keeps its connection until a fault.
struct DurableReader {
    streams: Streams,
    name: String,
}

impl DurableReader {
    fn cache(config: &Config) -> Cache<DurableConsumers> {
        let (streams, name) = (Streams::new(config), config.relay.stream.stream.clone());
        Cache::start(Schedule::OnDemand, move || Self { streams: streams.clone(), name: name.clone() })
    }
}

impl Reader for DurableReader {
    type Value = DurableConsumers;

    async fn read(&mut self) -> Result<DurableConsumers, Fault> {
        self.streams.durable_consumers(&self.name).await.inspect_err(|_| self.streams.disconnect())
    }
}

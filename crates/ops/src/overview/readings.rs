//! Reads the parts from their servers: only while somebody asks, and once for any number of viewers.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use waljet_config::Config;
use waljet_deliver::error::TABLES;
use waljet_deliver::{Targets, Totals};
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::{Client, DurableConsumers};
use waljet_job::now;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_relay::assemble::RelayStatus;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::source::is_read;

use crate::consumers::reading::{Reader, database_name};
use crate::consumers::{ConsumerState, Consumers};
use crate::running_relay;
use crate::targets::Target;

/// How long a reading is shown before the server is asked again.
const FRESH: Duration = Duration::from_millis(1500);
/// How long a server may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a server is left alone that is silent again, and has never answered. NATS does not answer a user that
/// lacks a permission.
const AFTER_SILENCE: Duration = Duration::from_secs(30);
/// After this time without a question, connections are closed.
const UNUSED: Duration = Duration::from_secs(60);
/// The most targets in a list.
const LISTED: usize = 50;

/// Has the connections and the last readings.
pub(crate) struct Observer {
    pub(super) relay: Cached<OtherRelay>,
    pub(super) consumers: Cached<Vec<Reader>>,
    pub(crate) durable: Cached<Option<Client>>,
    pub(super) webhooks: Cached<Targets>,
}

impl Observer {
    pub(crate) fn new(config: &Config) -> Self {
        let (relay, consumers) = (Cached::new(config), Cached::new(config));
        Self { relay, consumers, durable: Cached::new(config), webhooks: Cached::new(config) }
    }

    /// Closes unused connections, until it is dropped.
    pub(crate) async fn tidy(self: Arc<Self>, config: Arc<Config>) {
        loop {
            tokio::time::sleep(UNUSED).await;
            self.consumers.close_if_unused(&config).await;
            self.durable.close_if_unused(&config).await;
            self.webhooks.close_if_unused(&config).await;
        }
    }

    pub(super) async fn search(&self, config: &Config, text: &str) -> Vec<Target> {
        let targets = self.webhooks.0.lock().await.connections.clone();
        let found = timeout(PATIENCE, list(&targets, config, text)).await;
        // The reading without a search reports a fault.
        found.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Reads the durable consumers of the stream once, or says why that is not possible.
pub(crate) async fn durable_consumers(config: &Config) -> Result<DurableConsumers, String> {
    Cached::<Option<Client>>::new(config).read(config).await
}

/// The connections with which a part is read.
pub(crate) trait Connections: Send {
    type Reading: Clone + Send;

    /// Connects to nothing yet.
    fn new(config: &Config) -> Self;

    fn read(&mut self, config: &Config) -> impl Future<Output = Result<Self::Reading, Fault>> + Send;
}

/// A part with its last reading, or why there is none.
pub(crate) struct Cached<C: Connections>(Mutex<State<C>>);

struct State<C: Connections> {
    connections: C,
    last: Option<(Result<C::Reading, String>, Timestamp)>,
    valid_until: Instant,
    has_answered: bool,
}

impl<C: Connections> Cached<C> {
    fn new(config: &Config) -> Self {
        Self(Mutex::new(State {
            connections: C::new(config),
            last: None,
            valid_until: Instant::now(),
            has_answered: false,
        }))
    }

    pub(crate) async fn read(&self, config: &Config) -> Result<C::Reading, String> {
        let state = &mut *self.0.lock().await;
        if let Some((last, _)) = state.last.as_ref().filter(|_| Instant::now() < state.valid_until) {
            return last.clone();
        }
        let (reading, valid) = match timeout(PATIENCE, Box::pin(state.connections.read(config))).await {
            Ok(reading) => (reading.map_err(|fault| fault.summary()), FRESH),
            Err(_) => {
                state.connections = C::new(config);
                let valid = if state.has_answered || state.last.is_none() { FRESH } else { AFTER_SILENCE };
                (Err(format!("no answer within {} s", PATIENCE.as_secs())), valid)
            }
        };
        state.has_answered |= reading.is_ok();
        (state.last, state.valid_until) = (Some((reading.clone(), now())), Instant::now() + valid);
        reading
    }

    pub(super) async fn read_at(&self) -> Option<Timestamp> {
        self.0.lock().await.last.as_ref().map(|(_, at)| *at)
    }

    async fn close_if_unused(&self, config: &Config) {
        let mut state = self.0.lock().await;
        if state.valid_until.elapsed() >= UNUSED {
            state.connections = C::new(config);
        }
    }
}

/// What the overview needs of the relay.
#[derive(Clone, Debug, Default)]
pub(crate) struct RelayReading {
    pub(super) not_ready: Option<String>,
    pub(super) hint: Option<String>,
    pub(super) settled: Option<u64>,
    pub(super) lag_seconds: Option<f64>,
    pub(super) dead_letters: u64,
    pub(super) parked: u64,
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
        })
    }
}

/// The relay of another process.
pub(super) struct OtherRelay(RelayDeadLetters);

impl Connections for OtherRelay {
    type Reading = RelayReading;

    fn new(config: &Config) -> Self {
        Self(RelayDeadLetters::new(&config.relay))
    }

    async fn read(&mut self, config: &Config) -> Result<RelayReading, Fault> {
        // Only a relay that works knows everything. It may also be that of another service on this machine.
        if let Ok((relay, _)) = running_relay::status(config).await
            && relay.ready
            && relay.details.nats.stream == config.relay.stream.stream
        {
            return Ok(RelayReading {
                settled: Some(relay.details.events.settled()),
                lag_seconds: relay.details.lag_seconds,
                dead_letters: relay.details.dead_letter_store.dead,
                parked: relay.details.dead_letter_store.parked,
                ..RelayReading::default()
            });
        }
        let mut reading = RelayReading::default();
        if !is_read(&config.relay).await? {
            (reading.not_ready, reading.hint) = (Some("no relay reads the outbox".into()), Some("waljet run".into()));
        }
        let count = |record: DeadLetterRecord| match record.letter.state {
            DeadLetterState::Parked => reading.parked += 1,
            _ => reading.dead_letters += 1,
        };
        self.0.list(&Scope::Open, count).await?;
        Ok(reading)
    }
}

impl Connections for Vec<Reader> {
    /// The consumers, and why some databases cannot be read.
    type Reading = (Vec<ConsumerState>, Vec<String>);

    fn new(config: &Config) -> Self {
        Consumers::new(config, None)
            .databases
            .iter()
            .map(|database| Reader::new(database, &config.relay.nats))
            .collect()
    }

    async fn read(&mut self, _: &Config) -> Result<Self::Reading, Fault> {
        let (mut all, mut unread) = (Vec::new(), Vec::new());
        for reader in self {
            let (consumers, fault) = reader.read().await;
            all.extend(consumers);
            unread.extend(fault.map(|fault| format!("{}: {}", database_name(&reader.database), fault.summary())));
        }
        Ok((all, unread))
    }
}

impl Connections for Option<Client> {
    type Reading = DurableConsumers;

    fn new(_: &Config) -> Self {
        None
    }

    async fn read(&mut self, config: &Config) -> Result<DurableConsumers, Fault> {
        let client = match self.take() {
            Some(client) => client,
            None => waljet_jetstream::connect(&config.relay.nats).await?,
        };
        let consumers = DurableConsumers::read(&client, &config.relay.nats, &config.relay.stream.stream, now()).await?;
        *self = Some(client);
        Ok(consumers)
    }
}

/// The deliverer, and the targets that need attention most.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Webhooks {
    pub(super) owner: Option<String>,
    pub(super) target_count: u64,
    pub(super) targets: Vec<Target>,
    #[serde(skip)]
    pub(super) totals: Totals,
}

impl Connections for Targets {
    /// `None` if nobody uses webhooks.
    type Reading = Option<Webhooks>;

    fn new(config: &Config) -> Self {
        Self::new(&config.relay.source.connect)
    }

    async fn read(&mut self, config: &Config) -> Result<Self::Reading, Fault> {
        let overview = match self.overview().await {
            Err(fault) if fault.code == TABLES => return Ok(None),
            overview => overview?,
        };
        let (owner, target_count) = (overview.owner, overview.target_count);
        if owner.is_none() && target_count == 0 {
            return Ok(None);
        }
        Ok(Some(Webhooks { owner, target_count, targets: list(self, config, "").await?, totals: self.totals().await? }))
    }
}

async fn list(targets: &Targets, config: &Config, search: &str) -> Result<Vec<Target>, Fault> {
    let found = targets.search(search, LISTED).await?;
    Ok(found.into_iter().map(|(row, status)| Target::new(row.with(&config.deliver.options), status)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server that answers only if the configuration has a token.
    struct Server;

    impl Connections for Server {
        type Reading = ();

        fn new(_: &Config) -> Self {
            Self
        }

        async fn read(&mut self, config: &Config) -> Result<(), Fault> {
            if config.admin_token.is_some() { Ok(()) } else { std::future::pending().await }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_has_never_answered_is_left_alone() {
        let silent = waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        let answering = Config { admin_token: Some(waljet_config::secret::Secret::new("a")), ..silent.clone() };
        for (before, is_asked_again) in
            [(vec![&silent], true), (vec![&answering, &silent, &silent], true), (vec![&silent, &silent], false)]
        {
            let part = Cached::<Server>::new(&silent);
            for config in before {
                assert_eq!(part.read(config).await.is_ok(), config.admin_token.is_some());
                tokio::time::sleep(FRESH).await;
            }
            assert_eq!(part.read(&answering).await.is_ok(), is_asked_again);
        }
    }
}

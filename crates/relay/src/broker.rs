//! Read access to the relay's stream and dead letters (events that could not be published), for recovery and cleanup.
//!
//! Their logic is in `waljet_pipeline`, which does not depend on NATS, and asks through the trait [`BrokerView`]
//! whether the stream still has what the relay has published. It compares *stream marks*: a stream's creation time,
//! last sequence and last event at one moment.

use tokio::sync::OnceCell;
use waljet_event::Position;
use waljet_fault::Fault;
use waljet_jetstream::Client;
use waljet_pipeline::poll::LeaseClaim;
use waljet_pipeline::{BrokerView, DeadLetters, StreamMark};

use crate::RelayOptions;
use crate::dead_letters::RelayDeadLetters;

/// Implements [`BrokerView`] over one NATS connection, which is opened on first use.
pub(crate) struct NatsStreamView<'a> {
    config: &'a RelayOptions,
    /// What a polling relay found when it took the lease (its exclusive right to publish) for a catch-up or a refill.
    claim: Option<&'a LeaseClaim>,
    client: OnceCell<Client>,
}

impl<'a> NatsStreamView<'a> {
    pub(crate) fn new(config: &'a RelayOptions, claim: Option<&'a LeaseClaim>) -> Self {
        Self { config, claim, client: OnceCell::new() }
    }

    async fn client(&self) -> Result<&Client, Fault> {
        self.client.get_or_try_init(|| Box::pin(waljet_jetstream::connect(&self.config.nats))).await
    }
}

impl BrokerView for NatsStreamView<'_> {
    async fn stream(&self) -> Result<StreamMark, Fault> {
        let RelayOptions { nats, stream, .. } = self.config;
        let stream_mark = waljet_jetstream::read_stream_mark(self.client().await?, nats, stream).await?;
        Ok(match self.claim {
            Some(claim) => claim.own_part(stream_mark),
            None => stream_mark,
        })
    }

    async fn event_at(&self, sequence: u64) -> Result<Option<Option<Position>>, Fault> {
        waljet_jetstream::event_at(self.client().await?, &self.config.nats, &self.config.stream.stream, sequence).await
    }

    async fn is_whole(&self) -> Result<bool, Fault> {
        waljet_jetstream::has_all_messages(self.client().await?, &self.config.nats, &self.config.stream.stream).await
    }

    fn dead_letters(&self) -> impl DeadLetters {
        RelayDeadLetters::new(self.config)
    }
}

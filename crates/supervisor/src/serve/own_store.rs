//! Lets `waljet repair` publish events for an installation of `waljet serve` that has no external NATS server.
//!
//! The repair starts a built-in server as `waljet serve` would, and holds the lease, so that no other process leads
//! meanwhile. The server's *store* (its data) is discarded afterwards. But the relay also records what it publishes in
//! the *journal*, an index in PostgreSQL, and the next `waljet serve` fills its own store from there.

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_job::{Failure, halt};
use waljet_ops::error::SERVE;
use waljet_ops::init::StepReporter;
use waljet_postgres::installation::served::STORE_LEASE;
use waljet_relay::RelayOptions;

use super::set_up::SetUp;
use super::{Context, Serve};
use crate::nats::{ManagedNats, NatsMode};

impl Serve {
    /// Runs the normal startup setup, then runs `work` while holding the store's lease. `service_options` are those
    /// that the service has stored. This fails if the command's own outbox or stream settings differ from them.
    pub(crate) async fn with_own_store(
        &self,
        service_options: &RelayOptions,
        host: &dyn StepReporter,
        work: impl AsyncFnOnce(&RelayOptions) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Self { base, database } = self;
        let command_options = &base.config.relay;
        let has_same_settings = command_options.outbox == service_options.outbox
            && command_options.stream.stream == service_options.stream.stream;
        let Some(login) = base.own_nats.as_ref().filter(|_| has_same_settings) else {
            let fault = halt(
                SERVE,
                "cannot start the built-in NATS server for this command: waljet serve has other settings for the \
                 outbox or for NATS than this command",
            );
            return Err(fault
                .hint("repeat the command with the environment variables and the configuration file of that service")
                .into());
        };
        let (nats, location) = (NatsMode::Temporary(login), base.location());
        let mut server = ManagedNats::new(&nats);
        server.start().await?;
        let context = &Context { base, database, host };
        let prepared = Box::pin(SetUp { context }.attempt()).await?;
        let lease_taken_fault = || {
            halt(
                SERVE,
                "a process of waljet serve has taken over this database's built-in NATS server, which this \
                 command needs for itself",
            )
            .hint("stop that process, and repeat this command")
        };
        if !database.take_lease(base.store(), &location).await? {
            return Err(lease_taken_fault().into());
        }
        let keep_lease = async {
            while database.renew_lease(&location, None).await? {
                sleep(STORE_LEASE / 4).await;
            }
            Err::<(), Fault>(lease_taken_fault())
        };
        let ended = tokio::select! {
            ended = work(&prepared.config.relay) => ended,
            lost = keep_lease => lost.map_err(Failure::from),
        };
        // If this fails, the lease ends by itself.
        let _ = database.end_lease().await;
        server.stop().await;
        ended
    }
}

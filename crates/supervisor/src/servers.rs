//! Determines which PostgreSQL and NATS servers hold the installation, waiting for them if necessary.

use std::sync::Arc;

use tracing::info;
use waljet_config::Config;
use waljet_job::Job;
use waljet_ops::servers::{Choice, Load, ServerAccess};

use crate::probes::Probes;
use crate::process::Host;
use crate::role::{AtFailure, Role};
use crate::supervisor::beside;

/// Makes the final choice of servers, and updates the configuration in `choice`. While a server does not respond, the
/// process's health probes report that.
pub fn settle<'a>(choice: &'a mut Choice, load: Load<'a>, role: Role, host: &'a dyn Host) -> Job<'a, ()> {
    Box::pin(async move {
        let (probes, preliminary) = (Probes::new(host, None), Arc::new(choice.config.clone()));
        let step = async || choice.settle(ServerAccess::Writes, load, host).await;
        beside(Box::pin(probes.wait_for((&preliminary, AtFailure::Wait), role, step)), probes.keep_trying()).await?;
        let Config { relay, servers, .. } = &choice.config;
        info!(database = relay.source.connect.describe(), from = servers.database_origin, "using the database");
        Ok(())
    })
}

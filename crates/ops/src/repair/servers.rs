//! The steps of `waljet repair` that need no relay (deleting and creating the stream, replacing the slot), and the lock
//! that gives a repair exclusive access. `LEASE` is the time for which a process keeps its role without renewing it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_config::Config;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint, shell_operand};
use waljet_job::{Failure, Reporter};
use waljet_pipeline::poll::LEASE;
use waljet_postgres::error::SLOT_ACTIVE;
use waljet_postgres::{Failover, RepairLock, SharedControlConnection, slot};
use waljet_relay::RelayOptions;
use waljet_relay::checkpoint::RelayCheckpointStore;
use waljet_relay::dead_letters::RelayDeadLetters;

use crate::{init, served};

/// The interval between two checks for another process. The locks of a killed process expire within one [`LEASE`].
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Acquires the repair lock, which blocks relays that start later. Fails if another repair is running.
pub async fn lock(relay: &RelayOptions) -> Result<RepairLock, Fault> {
    let deadline = Instant::now() + LEASE;
    loop {
        if let Some(lock) = RepairLock::take(&relay.source).await? {
            return Ok(lock);
        }
        if Instant::now() > deadline
            && let Some(holder) = RepairLock::holder(&relay.source, &SharedControlConnection::default()).await?
        {
            let what = format!("nothing was done: another repair is running: {holder}");
            return Err(Fault::acting(SLOT_ACTIVE, Action::Gap, what).hint("wait for that repair to finish"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fails if a relay keeps running.
pub async fn require_no_relay(config: &Config) -> Result<(), Fault> {
    let deadline = Instant::now() + LEASE;
    while let Some(process) = running_relay(config).await? {
        if Instant::now() > deadline {
            let what = format!("nothing was done: a running process blocks the repair: {process}");
            let hint = "stop that process and its standby relays, then repeat this command";
            return Err(Fault::acting(SLOT_ACTIVE, Action::Gap, what).hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Names the process that has the built-in NATS server, or reads the outbox.
pub(super) async fn running_relay(config: &Config) -> Result<Option<String>, Fault> {
    if config.relay.has_own_broker
        && let Some(leader) = served::leader(config).await?.filter(|leader| leader.runs)
    {
        return Ok(Some(format!("waljet serve ({})", leader.process)));
    }
    RepairLock::reader(&config.relay.source).await
}

/// Deletes the stream. The relay's own NATS user usually lacks the permission for that.
pub async fn delete_stream(relay: &RelayOptions) -> Result<(), Fault> {
    let name = &relay.stream.stream;
    waljet_jetstream::delete_stream(&relay.nats, name).await.map_err(|fault| {
        fault.hint(hint!("ask a NATS administrator to run: nats stream rm {}; then: {}", shell_operand(name), CatchUp))
    })
}

/// Recreates the buckets, and then the stream. If this is interrupted, the stream is still missing, so the next repair
/// repeats the whole step.
pub async fn create_stream(relay: &RelayOptions, reporter: &dyn Reporter) -> Result<(), Fault> {
    if let RelayCheckpointStore::Nats(bucket) = RelayCheckpointStore::new(relay, SharedControlConnection::default()) {
        bucket.init(&relay.stream).await?;
    }
    if let RelayDeadLetters::Nats(bucket) = RelayDeadLetters::new(relay) {
        bucket.store().init(&relay.stream).await?;
    }
    for warning in init::create_stream(relay).await?.iter().flat_map(|done| &done.warning) {
        reporter.warn(warning);
    }
    Ok(())
}

/// Replaces a slot that is missing or invalidated, for a relay that continues without its events.
pub async fn replace_lost_slot(relay: &RelayOptions) -> Result<(), Failure> {
    let (connect, name) = (&relay.source.connect, &relay.source.slot);
    let old = slot::show(connect, name).await?;
    if relay.polls() || old.as_ref().is_some_and(|old| old.invalidated().is_none()) {
        return Ok(());
    }
    if old.is_some() {
        slot::drop(connect, name).await?;
    }
    let failover = if old.is_some_and(|old| old.failover == Some(true)) { Failover::On } else { Failover::Off };
    crate::slot::create(relay, failover, slot::LONG_CREATE_TIMEOUT).await.map(drop)
}

//! Coordinates a replay (which publishes copies of old events) with the running relay: finds the relay's settings,
//! and ensures that copies cannot disturb the order of its events.
//!
//! The settings are read from the relay's checkpoint, its saved position. In the publisher mode `chain`, each
//! message names the stream sequence that it expects, so the relay has to be the only publisher of its stream. A replay
//! therefore takes a `Request` lock, and waits until the relay has left that mode and taken the `Consent` lock.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::{Fault, shell_option};
use waljet_jetstream::ModeChoice;
use waljet_job::halt;
use waljet_pipeline::poll::POLLED;
use waljet_postgres::installation::Relays;
use waljet_postgres::{HeldReplayLock, PolledTable, ReplayLock, publication_of};

use crate::error::REPLAY;
use crate::source::is_read;
use crate::{CheckpointStore, RelayOptions};

/// The default of `postgres.slot`.
const DEFAULT_SLOT: &str = "waljet";
/// How long PostgreSQL may take to notice that a relay has ended.
const SLOT_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a running relay may take to change its mode.
const RELAY_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to poll while waiting for the relay.
const RELAY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the options of the relay that publishes to the stream. Its checkpoint reveals a slot or publication that
/// was set by flags, and whether it chose polling. If there are several relays, an LSN range requires `--slot`.
pub(super) async fn find(given: &RelayOptions, has_lsns: bool) -> Result<RelayOptions, Fault> {
    let mut relay = given.with_existing_columns().await?;
    if relay.checkpoint.store != CheckpointStore::Postgres {
        return Ok(relay);
    }
    // Ignore a failure: a replay from the table must also work for a role that may not read the checkpoints.
    let Relays { own, others } = Relays::read(&relay.source, &relay.stream.stream).await.unwrap_or_default();
    // Prefer the relay of the configured slot. If that slot is only the default and has no relay, use the stream's one.
    let found = match (own, &others[..]) {
        (Some(own), _) => own,
        (None, [only]) if relay.source.slot == DEFAULT_SLOT => only.clone(),
        (None, [_, _, ..]) if relay.source.slot == DEFAULT_SLOT && has_lsns => {
            let what = format!(
                "cannot tell which slot to replay from: the relays of several slots publish to stream {:?}",
                relay.stream.stream
            );
            let flags: Vec<String> = others.iter().map(|other| shell_option("--slot", &other.slot)).collect();
            return Err(halt(REPLAY, what).hint(format!("add {}", flags.join(" or "))));
        }
        _ => return Ok(relay),
    };
    relay.source.slot = found.slot;
    // The checkpoint has a fingerprint of the publication that the relay reads, or `POLLED` if the relay polls.
    match found.publication {
        _ if relay.polls() => {}
        Some(fingerprint) if fingerprint == POLLED => {
            let tables = relay.outbox.tables.iter().map(PolledTable::of).collect();
            relay.source = relay.source.polling(tables);
        }
        Some(fingerprint) if relay.source.slot != given.source.slot => {
            if let Some(name) = publication_of(&relay.source, &fingerprint).await? {
                relay.source.publication = name;
            }
        }
        _ => {}
    }
    Ok(relay)
}

/// Returns whether a relay with these options preserves order only while it is the stream's sole publisher.
pub(super) async fn needs_exclusive_stream(relay: &RelayOptions) -> Result<bool, Fault> {
    if relay.lane.shared {
        return Ok(false);
    }
    let client = waljet_jetstream::connect(&relay.nats).await?;
    Ok(!waljet_jetstream::works_with_other_publishers(&client, &relay.nats, &relay.stream, relay.lane.mode).await?)
}

/// Returns why [`acquire_replay_lock`] would fail, as far as that is known without disturbing the relay.
pub(super) async fn conflict(relay: &RelayOptions) -> Result<Option<Fault>, Fault> {
    let is_mode_fixed = relay.lane.mode != ModeChoice::Auto;
    Ok((is_mode_fixed && needs_exclusive_stream(relay).await? && is_read(relay).await?)
        .then(|| exclusive_publisher_fault(relay)))
}

/// Ensures that the relay preserves its order while copies are published to its stream, until the returned lock is
/// dropped. See [`replay_handshake`](crate::replay_handshake).
pub(super) async fn acquire_replay_lock(relay: &RelayOptions) -> Result<Option<HeldReplayLock>, Fault> {
    if !needs_exclusive_stream(relay).await? {
        return Ok(None);
    }
    let request = ReplayLock::Request.take(&relay.source).await?;
    let deadline =
        Instant::now() + if relay.lane.mode == ModeChoice::Auto { RELAY_WAIT_TIMEOUT } else { SLOT_RELEASE_TIMEOUT };
    // Wait until the relay has consented, or no relay reads the source.
    while !request.sees(ReplayLock::Consent).await? && is_read(relay).await? {
        if Instant::now() >= deadline {
            return Err(exclusive_publisher_fault(relay));
        }
        sleep(RELAY_POLL_INTERVAL).await;
    }
    Ok(Some(request))
}

/// Waits until the lock from [`acquire_replay_lock`] is lost, after which the relay may return to `chain` mode.
pub(super) async fn lost(request: Option<HeldReplayLock>) -> Fault {
    let Some(request) = request else { return std::future::pending().await };
    loop {
        sleep(SLOT_RELEASE_TIMEOUT).await;
        if let Err(fault) = request.sees(ReplayLock::Request).await {
            return fault;
        }
    }
}

fn exclusive_publisher_fault(relay: &RelayOptions) -> Fault {
    let what = format!(
        "the running relay has to be the only publisher of stream {:?}: otherwise the order of its events could be \
         lost",
        relay.stream.stream
    );
    halt(REPLAY, what).hint(
        "stop the relay, replay, and start it again; or publish to another stream with --subject; or restart the \
         relay with publisher.mode = \"auto\", which lets a replay run alongside it",
    )
}

//! The relay beside which a replay runs: which one it is, how far it has come, and whether it lets copies in.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::{Fault, shell_option};
use waljet_jetstream::ModeChoice;
use waljet_job::halt;
use waljet_pipeline::poll::POLLED;
use waljet_pipeline::{Checkpoint, Checkpoints};
use waljet_postgres::installation::Relays;
use waljet_postgres::{
    HeldReplayLock, PolledDatabase, PolledTable, ReplayLock, SharedControl, SqlSession, provoke_checkpoint,
    publication_of,
};

use crate::checkpoint::Store;
use crate::error::REPLAY;
use crate::source::is_read;
use crate::{CheckpointStore, RelayOptions};

/// The default of `postgres.slot`.
const DEFAULT_SLOT: &str = "waljet";
/// How long PostgreSQL may take to notice that a relay has ended.
const RELEASE: Duration = Duration::from_secs(3);
/// How long a running relay may take to change its mode, or to store what is committed.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between two looks meanwhile.
const LOOK: Duration = Duration::from_millis(100);

/// Returns the settings of the relay that publishes to the stream. It may have got its slot and its publication from
/// flags, or have chosen to poll, and its checkpoint tells that. If there are several, one has to be named for LSNs.
pub(super) async fn find(given: &RelayOptions, has_lsns: bool) -> Result<RelayOptions, Fault> {
    let mut relay = given.fitted().await?;
    if relay.checkpoint.store != CheckpointStore::Postgres {
        return Ok(relay);
    }
    // A replay from the table also works for a role that may not read the checkpoints.
    let Relays { own, others } = Relays::read(&relay.source, &relay.stream.stream).await.unwrap_or_default();
    let found = match (own, &others[..]) {
        (Some(own), _) => own,
        (None, [only]) if relay.source.slot == DEFAULT_SLOT => only.clone(),
        (None, [_, _, ..]) if relay.source.slot == DEFAULT_SLOT && has_lsns => {
            let what = format!("the relays of several slots publish to stream {:?}", relay.stream.stream);
            let flags: Vec<String> = others.iter().map(|other| shell_option("--slot", &other.slot)).collect();
            return Err(halt(REPLAY, what).hint(format!("add {}", flags.join(" or "))));
        }
        _ => return Ok(relay),
    };
    relay.source.slot = found.slot;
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

/// Separates what is committed now from what is committed later.
pub(super) enum Moment {
    /// For a relay that polls.
    Snapshot(String),
    /// For one that reads the WAL.
    Position(Lsn),
}

impl Moment {
    pub(super) async fn now(relay: &RelayOptions) -> Result<Self, Fault> {
        if !relay.polls() {
            return provoke_checkpoint(&relay.source).await.map(Self::Position);
        }
        let session = SqlSession::connect(&relay.source.connect).await?;
        let snapshot = session.first_column("note what is committed now", "SELECT pg_current_snapshot()").await?;
        Ok(Self::Snapshot(snapshot.concat()))
    }

    /// Gives a running relay some time to store all that was committed before it. Returns the checkpoint, and whether
    /// that has passed this moment.
    pub(super) async fn wait(&self, relay: &RelayOptions) -> Result<(Option<Checkpoint>, bool), Fault> {
        let deadline = Instant::now() + if is_read(relay).await? { PATIENCE } else { Duration::ZERO };
        let (store, tables) = (Store::new(relay, SharedControl::default()), PolledDatabase::new(relay.source.clone()));
        loop {
            let stored = store.load().await?;
            let has_passed = match (self, stored.as_ref().filter(|stored| stored.gap.is_none())) {
                (Self::Position(position), Some(stored)) => stored.confirmed.lsn >= *position,
                (Self::Snapshot(now), Some(Checkpoint { visible: Some(visible), .. })) => {
                    !tables.has_rows_between(&visible.snapshot, now).await?
                }
                _ => false,
            };
            if has_passed || Instant::now() >= deadline {
                return Ok((stored, has_passed));
            }
            sleep(LOOK).await;
        }
    }
}

/// Returns whether a relay with these settings keeps its order only while it is the one publisher of its stream.
pub(super) async fn chains(relay: &RelayOptions) -> Result<bool, Fault> {
    if relay.lane.shared {
        return Ok(false);
    }
    let client = waljet_jetstream::connect(&relay.nats).await?;
    Ok(!waljet_jetstream::works_with_other_publishers(&client, &relay.nats, &relay.stream, relay.lane.mode).await?)
}

/// Returns why [`enter`] would fail, as far as that is known without disturbing the relay.
pub(super) async fn conflict(relay: &RelayOptions) -> Result<Option<Fault>, Fault> {
    let is_fixed = relay.lane.mode != ModeChoice::Auto;
    Ok((is_fixed && chains(relay).await? && is_read(relay).await?).then(|| refusal(relay)))
}

/// Makes sure that the relay keeps its order while copies go to its stream, as long as the result is kept. See
/// [`make_way`](crate::make_way).
pub(super) async fn enter(relay: &RelayOptions) -> Result<Option<HeldReplayLock>, Fault> {
    if !chains(relay).await? {
        return Ok(None);
    }
    let request = ReplayLock::Request.take(&relay.source).await?;
    let deadline = Instant::now() + if relay.lane.mode == ModeChoice::Auto { PATIENCE } else { RELEASE };
    while !request.sees(ReplayLock::Consent).await? && is_read(relay).await? {
        if Instant::now() >= deadline {
            return Err(refusal(relay));
        }
        sleep(LOOK).await;
    }
    Ok(Some(request))
}

/// Waits until the lock of [`enter`] is lost, after which the relay may return to its chain.
pub(super) async fn lost(request: Option<HeldReplayLock>) -> Fault {
    let Some(request) = request else { return std::future::pending().await };
    loop {
        sleep(RELEASE).await;
        if let Err(fault) = request.sees(ReplayLock::Request).await {
            return fault;
        }
    }
}

fn refusal(relay: &RelayOptions) -> Fault {
    let what = format!(
        "the running relay has to be the only publisher of stream {:?}: otherwise the order of its events could be \
         lost",
        relay.stream.stream
    );
    halt(REPLAY, what).hint(
        "stop the relay, replay, and start it again; or publish to another stream with --subject; or restart the \
         relay with this version of the program and publisher.mode = \"auto\", which makes way for a replay",
    )
}

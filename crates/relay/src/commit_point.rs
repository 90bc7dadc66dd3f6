//! Lets a command find out whether the running relay stores what is committed, from the checkpoint alone.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::{Checkpoint, Checkpoints};
use waljet_postgres::{PolledDatabase, SharedControlConnection, SqlSession, provoke_checkpoint};

use crate::RelayOptions;
use crate::checkpoint::RelayCheckpointStore;
use crate::source::is_read;

/// How long a running relay may take to store what is committed.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A point in commit order: separates what is committed now from what is committed later.
#[derive(Debug)]
pub enum CommitPoint {
    /// A PostgreSQL snapshot as text, for a relay that polls.
    Snapshot(String),
    /// For a relay that reads the WAL.
    Position(Lsn),
}

impl CommitPoint {
    /// Reads the current point. With a slot, it writes enough WAL that a running relay saves its checkpoint soon.
    ///
    /// # Errors
    ///
    /// Any fault of the database.
    pub async fn now(relay: &RelayOptions) -> Result<Self, Fault> {
        if !relay.polls() {
            return provoke_checkpoint(&relay.source).await.map(Self::Position);
        }
        let session = SqlSession::connect(&relay.source.connect).await?;
        let snapshot = session.first_column("note what is committed now", "SELECT pg_current_snapshot()").await?;
        Ok(Self::Snapshot(snapshot.concat()))
    }

    /// Waits briefly for a running relay to store everything committed before this point. Returns the checkpoint, and
    /// whether the checkpoint has passed this point.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub async fn wait(&self, relay: &RelayOptions) -> Result<(Option<Checkpoint>, bool), Fault> {
        let deadline = Instant::now() + if is_read(relay).await? { TIMEOUT } else { Duration::ZERO };
        let store = RelayCheckpointStore::new(relay, SharedControlConnection::default());
        let tables = PolledDatabase::new(relay.source.clone());
        loop {
            let stored = store.load().await?;
            // A checkpoint that records a gap (a possible loss of events) does not prove that anything is stored.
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
            sleep(POLL_INTERVAL).await;
        }
    }
}

//! The slot of the model, and the checkpoint of a relay that reads it.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::sleep;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::Xid;
use waljet_pipeline::diagnosis::check_resume;
use waljet_pipeline::{
    ChangeSource, Checkpoint, Checkpoints, Confirmed, Frame, Identity, Replace, Resume, SnapshotAtLsn, SourceChange,
    Visible,
};

use crate::polling::PollingWorld;
use crate::polling::client::{layout, tuple};
use crate::polling::server::{COMMIT_RECORD, OutboxRow, PostgresModel, SharedServer};

pub(super) const PUBLICATION: &str = "outbox";

/// How long a request takes, so that a kill or a backup can come between any two.
pub(super) const REQUEST_LATENCY: Duration = Duration::from_millis(15);

pub(super) fn identity(server: &PostgresModel) -> Identity {
    Identity {
        switch_points: server.switch_points.clone(),
        slot_confirmed: Lsn(server.slot.unwrap_or(0)),
        publication: Some(PUBLICATION.to_owned()),
        ..Identity::new(server.history(), Lsn(server.wal))
    }
}

pub(super) fn visible(server: &PostgresModel) -> Visible {
    Visible { snapshot: server.snapshot().to_string(), after: Lsn(server.wal) }
}

/// Returns the frames of one transaction.
pub(super) fn transaction(rows: &[OutboxRow], commit_lsn: Lsn, end_lsn: Lsn) -> impl Iterator<Item = Frame> {
    let (table, begin) = (layout().table, SourceChange::Begin { commit_lsn, commit_time: Timestamp(0), xid: Xid(1) });
    let inserts = rows.iter().map(move |row| SourceChange::Insert { table, row: tuple(row) });
    let changes = [begin, SourceChange::Layout(Box::new(layout()))].into_iter().chain(inserts);
    let changes = changes.chain([SourceChange::Commit { commit_lsn, end_lsn }]);
    changes.map(move |change| Frame::Change { wal_end: end_lsn, size: 0, change })
}

/// Returns the frames of the transactions between two positions.
pub(super) fn wal(server: &PostgresModel, after: u64, up_to: u64) -> VecDeque<Frame> {
    let [first, last] = [after, up_to].map(|lsn| server.committed.partition_point(|row| row.commit_end <= lsn));
    let transactions = server.committed[first..last].chunk_by(|one, other| one.commit_end == other.commit_end);
    transactions
        .flat_map(|rows| transaction(rows, Lsn(rows[0].commit_end - COMMIT_RECORD), Lsn(rows[0].commit_end)))
        .collect()
}

pub(super) struct Slot {
    server: SharedServer,
    read_to: u64,
    frames: VecDeque<Frame>,
}

impl Slot {
    pub(super) fn new(server: SharedServer) -> Self {
        Self { server, read_to: 0, frames: VecDeque::new() }
    }
}

impl ChangeSource for Slot {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        sleep(REQUEST_LATENCY).await;
        let (server, resume) = (self.server.lock().unwrap(), resume.unwrap());
        let slot = server.slot.expect("the checks before a start find a lost slot");
        check_resume("waljet", resume, &identity(&server), true)?;
        (self.read_to, self.frames) = (slot.max(resume.start().0), VecDeque::new());
        Ok(identity(&server))
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        loop {
            if let Some(frame) = self.frames.pop_front() {
                return Ok(frame);
            }
            sleep(3 * REQUEST_LATENCY).await;
            let server = self.server.lock().unwrap();
            if server.wal > self.read_to {
                self.frames = wal(&server, std::mem::replace(&mut self.read_to, server.wal), server.wal);
                self.frames.push_back(Frame::Keepalive { wal_end: Lsn(server.wal) });
                // The snapshot of a checkpoint is usually older than its position.
                if server.wal.is_multiple_of(3) {
                    self.frames
                        .push_back(Frame::Horizon(SnapshotAtLsn { lsn: Lsn(server.wal), visible: visible(&server) }));
                }
            }
        }
    }

    fn report(&mut self, flushed: Lsn) {
        self.server.lock().unwrap().slot.iter_mut().for_each(|slot| *slot = flushed.0.max(*slot));
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        Ok(())
    }
}

/// The catch-up of a polling relay stores its checkpoints here, too.
impl Checkpoints for PollingWorld {
    fn name(&self) -> &'static str {
        "postgres"
    }

    /// Less than the commit of an event.
    fn own_wal(&self) -> u64 {
        COMMIT_RECORD - 1
    }

    fn in_database(&self) -> bool {
        true
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        Ok(Some(self.own.lock().unwrap().checkpoint.clone()))
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        sleep(REQUEST_LATENCY).await;
        let (mut server, mut own) = (self.server.lock().unwrap(), self.own.lock().unwrap());
        if replace.permits(&own.checkpoint, checkpoint)? {
            (own.checkpoint, own.rounds) = (Checkpoint { at: server.now(), ..checkpoint.clone() }, Vec::new());
            server.write();
        }
        Ok(())
    }
}

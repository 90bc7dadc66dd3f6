//! Starts a catch-up for a polling relay, which queries the outbox tables instead of reading a replication slot.
//!
//! A *catch-up* reads the tables in one snapshot, and publishes the events that the stream lacks. A relay with a slot
//! uses the snapshot that the creation of the slot exports. A polling relay has no slot, so it takes the snapshot of an
//! ordinary `REPEATABLE READ` transaction. Afterwards, it polls for the transactions that this snapshot does not show.

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::poll::LeaseStore;
use waljet_pipeline::restore::catch_up::TableSnapshot;
use waljet_pipeline::{Confirmed, Identity, Visible};

use super::{ReadPurpose, Selection, TableRows, TableSource, stored_before};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;

impl TableSource {
    /// Takes a snapshot, without waiting for open transactions. Returns a source that reads the tables in that
    /// snapshot, and a description of the snapshot, from which polling continues.
    ///
    /// `lease` is the record in the database that makes this process the only polling relay.
    ///
    /// # Errors
    ///
    /// A column is missing, the role may not read a table, or the lease was lost.
    pub async fn without_slot(
        connect: &ConnectOptions,
        tables: &[TableRows],
        lease: &impl LeaseStore,
        server: &Identity,
    ) -> Result<(Self, TableSnapshot), Fault> {
        let control = ControlConnection::connect(connect).await?;
        // Lock the tables before taking the snapshot, so that none of their partitions is detached in between.
        let locks: String =
            tables.iter().map(|rows| format!("LOCK {} IN ACCESS SHARE MODE;", rows.table.quoted())).collect();
        let first = format!("{locks}SELECT pg_current_snapshot() AS snapshot, {} AS at;", control.wal.position());
        let rows = Selection::CatchUp(tables).keep(&control, &first).await?;
        let snapshot_lsn: Lsn = rows.first_value("at")?;

        // The snapshot may show asynchronous commits that a crash could still undo, and their events must not be
        // published. Renewing the lease is a commit that flushes all earlier WAL, which makes those commits durable.
        // If the server crashes before the flush, `control` loses its connection, and its next statement fails.
        lease.renew().await?;

        let snapshot = TableSnapshot {
            at: Confirmed { history: server.history, lsn: snapshot_lsn },
            visible: Visible { snapshot: rows.first_value("snapshot")?, after: snapshot_lsn },
            rows: rows.count,
        };
        // The pipeline expects every source to report a slot's position. Without a slot, report a position before
        // which none of these rows can have been published.
        let slot_confirmed = stored_before(tables, snapshot_lsn);
        let identity = Identity { wal_end: snapshot_lsn, slot_confirmed, publication: None, ..server.clone() };
        Ok((Self::new(ReadPurpose::CatchUp, identity, control, rows), snapshot))
    }
}

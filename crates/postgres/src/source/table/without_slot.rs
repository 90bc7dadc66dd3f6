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

use super::{ReadPurpose, TableRows, TableSource, count_rows, pending_tables, stored_before};
use crate::connect::control_connection::{ControlConnection, REPEATABLE_READ};
use crate::connect::options::ConnectOptions;
use crate::connect::row::parsed;
use crate::error::CATCH_UP;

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
        let unread_tables = pending_tables(&control, tables).await?;
        control.set(&[("statement_timeout", "0")]).await?;

        // Lock the tables before taking the snapshot. Otherwise `TRUNCATE` or `ALTER TABLE` could rewrite a table
        // afterwards, and a rewritten table looks empty to an older snapshot.
        let lock_statements: String =
            tables.iter().map(|rows| format!("LOCK {} IN ACCESS SHARE MODE;", rows.table.quoted())).collect();
        control.begin_locked("lock the tables", REPEATABLE_READ, &lock_statements).await?;
        let sql = format!("SELECT pg_current_snapshot() AS snapshot, {} AS at", control.wal.position());
        let row = control.row("read the snapshot", &sql).await?;
        let snapshot_lsn: Lsn = parsed(&row, "at")?;

        // The snapshot may show asynchronous commits that a crash could still undo, and their events must not be
        // published. Renewing the lease is a commit that flushes all earlier WAL, which makes those commits durable.
        // If the server crashes before the flush, `control` loses its connection, and its next statement fails.
        lease.renew().await?;

        let role = connect.user().to_owned();
        let snapshot = TableSnapshot {
            at: Confirmed { history: server.history, lsn: snapshot_lsn },
            visible: Visible { snapshot: parsed(&row, "snapshot")?, after: snapshot_lsn },
            rows: count_rows(&control, &unread_tables, &role, CATCH_UP).await?,
        };
        // The pipeline expects every source to report a slot's position. Without a slot, report a position before
        // which none of these rows can have been published.
        let slot_confirmed = stored_before(tables, snapshot_lsn);
        let identity = Identity { wal_end: snapshot_lsn, slot_confirmed, publication: None, ..server.clone() };
        Ok((Self::new(ReadPurpose::CatchUp, identity, control, role, unread_tables), snapshot))
    }
}

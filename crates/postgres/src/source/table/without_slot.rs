//! Starts the catch-up of a polling relay, which publishes missing events from the outbox tables.
//!
//! There is no slot to export a snapshot. So this takes an ordinary one, from which polling later continues.

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::poll::LeaseStore;
use waljet_pipeline::recovery::TableSnapshot;
use waljet_pipeline::{Confirmed, Identity, Visible};

use super::{ReadPurpose, TableRows, TableSource, count, parts, stored_before};
use crate::connect::control_connection::{ControlConnection, REPEATABLE_READ};
use crate::connect::options::ConnectOptions;
use crate::connect::row::parsed;
use crate::error::CATCH_UP;

impl TableSource {
    /// Starts to read the tables with a snapshot after which polling can continue. It waits for no open transaction.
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
        let remaining = parts(&control, tables).await?;
        control.set(&[("statement_timeout", "0")]).await?;
        // A table that is rewritten after the snapshot would seem to be empty.
        let locks: String =
            tables.iter().map(|rows| format!("LOCK {} IN ACCESS SHARE MODE;", rows.table.quoted())).collect();
        control.begin_locked("lock the tables", REPEATABLE_READ, &locks).await?;
        let sql = format!("SELECT pg_current_snapshot() AS snapshot, {} AS at", control.wal.position());
        let row = control.row("read the snapshot", &sql).await?;
        let at: Lsn = parsed(&row, "at")?;
        // Renewing the lease commits, which flushes the WAL of all transactions in the snapshot, so a crash cannot undo
        // them any more. If the server has crashed before that, the next statement on `control` fails.
        lease.renew().await?;
        let role = connect.user().to_owned();
        let about = TableSnapshot {
            at: Confirmed { history: server.history, lsn: at },
            visible: Visible { snapshot: parsed(&row, "snapshot")?, after: at },
            rows: count(&control, &remaining, &role, CATCH_UP).await?,
        };
        let slot_confirmed = stored_before(tables, at);
        let identity = Identity { wal_end: at, slot_confirmed, publication: None, ..server.clone() };
        Ok((Self::new(ReadPurpose::CatchUp, identity, control, role, remaining), about))
    }
}

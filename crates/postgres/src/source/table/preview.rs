//! Reads the rows that a catch-up (a repair from the outbox table) would publish, for a dry run. It needs neither a
//! slot nor a lease.

use waljet_fault::Fault;
use waljet_pipeline::Identity;

use super::{
    ConnectOptions, ControlConnection, REPEATABLE_READ, ReadPurpose, TableRows, TableSource, identify_with_end,
    pending_tables,
};

impl TableSource {
    /// Starts to read the rows that are committed now. It changes nothing.
    ///
    /// # Errors
    ///
    /// A column is missing, or the role may not read a table.
    pub async fn preview(connect: &ConnectOptions, tables: &[TableRows]) -> Result<Self, Fault> {
        let control = ControlConnection::connect(connect).await?;
        let parts = pending_tables(&control, tables).await?;
        let (history, at) = identify_with_end(connect, &control).await?;
        control.set(&[("statement_timeout", "0")]).await?;
        control.begin("start to read", REPEATABLE_READ).await?;
        let identity = Identity { slot_confirmed: at, ..Identity::new(history, at) };
        Ok(Self::new(ReadPurpose::Replay, identity, control, connect.user().to_owned(), parts))
    }
}

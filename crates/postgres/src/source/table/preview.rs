//! Reads the rows that a catch-up (a repair from the outbox table) would publish, for a dry run. It needs neither a
//! slot nor a lease.

use waljet_fault::Fault;
use waljet_pipeline::Identity;

use super::{ConnectOptions, ControlConnection, ReadPurpose, Selection, TableRows, TableSource, identify_with_end};

impl TableSource {
    /// Starts to read the rows that are committed now. It changes nothing.
    ///
    /// # Errors
    ///
    /// A column is missing, or the role may not read a table.
    pub async fn preview(connect: &ConnectOptions, tables: &[TableRows]) -> Result<Self, Fault> {
        let control = ControlConnection::connect(connect).await?;
        let (history, at) = identify_with_end(connect, &control).await?;
        let rows = Selection::CatchUp(tables).keep(&control, "").await?;
        let identity = Identity { slot_confirmed: at, ..Identity::new(history, at) };
        Ok(Self::new(ReadPurpose::Replay, identity, control, rows))
    }
}

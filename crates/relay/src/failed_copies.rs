//! Remembers which new tables cannot be read, so that the status does not show them as merely waiting.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use waljet_fault::Fault;
use waljet_pipeline::tables::Oid;
use waljet_postgres::NewTable;

use crate::fault_summary::FaultSummary;

/// How long a table may fail before that is reported. A table that was just dropped or renamed fails for a moment.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// For each table whose last read has failed: since when it fails, and why.
#[derive(Debug, Default)]
pub(crate) struct FailedCopies(Mutex<BTreeMap<Oid, (Instant, FaultSummary)>>);

impl FailedCopies {
    /// Records the result of a read.
    pub(crate) fn note(&self, tables: &[Oid], fault: Option<&Fault>) {
        let mut failed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for table in tables {
            let since = failed.remove(table).map_or_else(Instant::now, |(since, _)| since);
            failed.extend(fault.map(|fault| (*table, (since, FaultSummary::without_row_values(fault)))));
        }
    }

    /// Returns the fault of the first of the `new` tables that keeps failing, and forgets all other tables.
    pub(crate) fn first_lasting(&self, new: &[NewTable]) -> Option<FaultSummary> {
        let mut failed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|oid, _| new.iter().any(|table| table.oid == *oid));
        new.iter().find_map(|NewTable { name, oid, .. }| {
            let (_, fault) = failed.get(oid).filter(|(since, _)| since.elapsed() >= REPORT_DELAY)?;
            let message =
                format!("the events of table {name} wait, because its rows cannot be read: {}", fault.message);
            Some(FaultSummary { message, ..fault.clone() })
        })
    }
}

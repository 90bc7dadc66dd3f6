//! When the rows of [`Tasks::rows_to_keep`] can be deleted.
//!
//! They are few, but far apart, so each keeps a whole page of the table's index in use. They may go when all tickets
//! from their time are invalid. For that, [tickets come in series](waljet_engine::database::Issuer). Two series are
//! valid at a time, so that no running task loses its ticket.

use waljet_engine::database::FormerSeries;
use waljet_engine::rules::EventLocation;

use super::Tasks;

/// The sequences that the position has passed, and whose rows are kept.
#[derive(Debug, Default)]
pub(super) struct KeptRows {
    /// Those that it has passed during the present series.
    pub(super) present: Vec<u64>,
    /// Those that it had passed before, so that no later task than `last_former_task` has a ticket for them.
    former: Vec<u64>,
    last_former_task: u64,
}

impl Tasks {
    /// Returns the former series, if it can end, and the present one has kept at least so many rows.
    pub(in super::super) fn series_to_end(&self, least_rows: usize) -> Option<FormerSeries> {
        let last_task = self.kept.last_former_task;
        let mut events = self.open.range(..=last_task).flat_map(|(_, task)| task.locations());
        if self.kept.present.len() < least_rows || events.any(|event| matches!(event, EventLocation::Stream(_))) {
            return None;
        }
        Some(FormerSeries { last_task, open: self.open.keys().copied().collect(), kept: self.kept.former.clone() })
    }

    /// All further tickets are of a new series. Rows that were not deleted wait for the end of the next one.
    pub(in super::super) fn begin_series(&mut self, has_deleted: bool) {
        if has_deleted {
            self.kept.former.clear();
        }
        self.kept.former.append(&mut self.kept.present);
        self.kept.last_former_task = self.last_number;
    }
}

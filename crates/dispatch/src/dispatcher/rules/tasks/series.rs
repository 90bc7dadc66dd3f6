//! Garbage collection of the rows that [`Tasks::rows_to_keep`] retains in `waljet.consumer_done`.
//!
//! Such a row records that an event is done, so that an old *ticket* (a task's fencing token) cannot commit it again
//! after the consumer's position has passed it. These rows are few but far apart, so each one keeps a whole index page
//! in use. They can be deleted once all tickets from their time are invalid. For that purpose,
//! [tickets are issued in series](waljet_engine::database::Issuer), or generations. Two series are valid at a time, so
//! that no running task loses its ticket.

use waljet_engine::database::FormerSeries;
use waljet_engine::rules::EventLocation;

use super::Tasks;

/// The sequences that the position has passed, and whose rows are kept.
#[derive(Debug, Default)]
pub(super) struct KeptRows {
    /// The sequences that the position has passed during the current series.
    pub(super) present: Vec<u64>,
    /// The sequences passed before the current series. No task after `last_former_task` has a ticket for them.
    former: Vec<u64>,
    last_former_task: u64,
}

impl Tasks {
    /// Returns the previous series if it can end and the current series has kept at least `least_rows` rows.
    pub(in super::super) fn series_to_end(&self, least_rows: usize) -> Option<FormerSeries> {
        let last_task = self.kept.last_former_task;
        // An open task of the previous series still needs its ticket, unless all its events are stored in rows.
        let mut events = self.open.range(..=last_task).flat_map(|(_, task)| task.locations());
        if self.kept.present.len() < least_rows || events.any(|event| matches!(event, EventLocation::Stream(_))) {
            return None;
        }
        Some(FormerSeries { last_task, open: self.open.keys().copied().collect(), kept: self.kept.former.clone() })
    }

    /// Starts a new series of tickets. Rows that were not deleted wait for the end of the next series.
    pub(in super::super) fn begin_series(&mut self, has_deleted: bool) {
        if has_deleted {
            self.kept.former.clear();
        }
        self.kept.former.append(&mut self.kept.present);
        self.kept.last_former_task = self.last_number;
    }
}

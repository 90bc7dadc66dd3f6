//! Garbage collection of the rows that [`Tasks::rows_to_keep`] retains in `waljet.consumer_done`.
//!
//! A row in that table records that an event is done, and is normally deleted once the consumer's position has passed
//! the event. But a worker that was given up may still hold a *ticket* (a task's fencing token) for the event, and only
//! the row keeps it from committing the event again. So these rows are kept. They are few but far apart, and each one
//! keeps a whole index page in use.
//!
//! They can be deleted once all tickets from their time are invalid. For that purpose, the
//! [`Issuer`](waljet_engine::database::Issuer) creates tickets in *series*, or generations. Two series are valid at a
//! time, so that no running task loses its ticket. Beginning a new series invalidates the previous one, and deletes the
//! rows that were kept before the current one began.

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
        // An open task of the previous series still needs its ticket, unless none of its events comes from the stream.
        let mut events = self.open.range(..=last_task).flat_map(|(_, task)| task.locations());
        let has_enough_rows = self.kept.present.len() >= least_rows;
        if !has_enough_rows || events.any(|event| matches!(event, EventLocation::Stream(_))) {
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

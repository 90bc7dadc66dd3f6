//! *Draws* the [`Boundary`], the high watermark of published rows: reads the highest values of the outbox tables, and
//! stores them in the *journal* (the index of published events) once all rows up to them are published.

use waljet_fault::Fault;

use super::{Boundary, Journal, JournalChange, TableLimits};
use crate::Checkpoint;

/// The limits of the tables at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The limits.
    pub limits: TableLimits,
    /// The id of a transaction that began after all writers of rows within the limits had ended. A snapshot that shows
    /// it also shows all those rows. `None` if there are no rows.
    pub witness: Option<u64>,
}

/// The reads from PostgreSQL and NATS that updating a boundary needs.
pub trait Surveyor {
    /// Reads the stored checkpoint.
    fn checkpoint(&self) -> impl Future<Output = Result<Option<Checkpoint>, Fault>>;

    /// Waits until the checkpoint may have changed since it was last read.
    fn checkpoint_changed(&self) -> impl Future<Output = ()>;

    /// Reads the limits. They include the row of every event that was published before.
    fn survey(&self) -> impl Future<Output = Result<Survey, Fault>>;

    /// Reads the ids for [`Boundary::except`], or fails if NATS has lost dead letters since this checkpoint.
    fn dead_letters_in_broker(&self, checkpoint: &Checkpoint) -> impl Future<Output = Result<Vec<String>, Fault>>;
}

impl Boundary {
    /// Returns whether the boundary should be updated: there is none yet, or the floor has passed it, so that pages are
    /// kept only because the boundary does not cover them.
    ///
    /// # Errors
    ///
    /// Any fault of the database.
    pub async fn is_due(journal: &dyn Journal) -> Result<bool, Fault> {
        let Some((boundary, floor)) = journal.boundary().await? else { return Ok(false) };
        Ok(boundary.limits.is_none() || boundary.is_outdated || floor > boundary.settled_to + 1)
    }

    /// Reads the limits of the tables, and stores them once the checkpoint's snapshot shows all rows within them.
    /// Stores nothing if the checkpoint records a gap (possibly missing events) or changes its timeline meanwhile.
    ///
    /// # Errors
    ///
    /// Any fault of a server. The call can then be repeated.
    pub async fn draw(journal: &dyn Journal, servers: &impl Surveyor) -> Result<(), Fault> {
        let Some(Checkpoint { confirmed, stream: Some(before), gap: None, .. }) = servers.checkpoint().await? else {
            return Ok(());
        };
        // After a loss, the entry numbers of a record-only journal are ahead of the stream's sequences.
        let record_end = journal.head().await?.filter(|head| head.is_record_only).map(|head| head.end);
        let settled_to = record_end.unwrap_or(before.last_sequence);
        let Survey { limits, witness } = servers.survey().await?;
        // The limits stay valid only without a gap, on the same timeline, and for the same stream.
        let is_still_valid = |later: &Checkpoint| {
            later.gap.is_none()
                && later.confirmed.history == confirmed.history
                && later.stream.as_ref().is_some_and(|stream| stream.created == before.created)
        };
        loop {
            let Some(later) = servers.checkpoint().await?.filter(is_still_valid) else { return Ok(()) };
            // Everything that is visible in the checkpoint's snapshot is published.
            let are_rows_published =
                witness.is_none_or(|witness| later.visible.as_ref().is_some_and(|visible| visible.shows(witness)));
            if are_rows_published {
                let except = servers.dead_letters_in_broker(&later).await?.into_iter().collect();
                let drawn = Self { settled_to, limits: Some(limits), except, inherited: None, is_outdated: false };
                return journal.change(JournalChange::Boundary(Some(drawn))).await;
            }
            servers.checkpoint_changed().await;
        }
    }
}

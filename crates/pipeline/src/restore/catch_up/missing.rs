//! The dry run of a *catch-up*, which publishes missing events from the outbox tables: counts the rows that it would
//! publish, and changes nothing. The steps mirror those of a real catch-up, in `preparation.rs`.
//!
//! Rows are excluded in three steps: those that are visible in a trusted PostgreSQL snapshot (`known`), which usually
//! comes from the relay's checkpoint; those that the *journal* (the index of published events) shows as published,
//! called *settled*; and those whose ids are in the stream. A row is *in doubt* if nothing shows whether it was
//! published.

use waljet_event::{History, Lsn, Position};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint};

use super::settled::JournalEvidence;
use super::{InDoubt, Missing, Rows, retained_range, rows};
use crate::error::CATCH_UP;
use crate::journal::{Head, Journal};
use crate::{Checkpoint, IdSet, Visible};

impl Missing {
    /// Counts the rows that the snapshot `known` does not show, and that are neither `settled` nor stored.
    pub(super) async fn count(
        backend: &impl Rows,
        history: History,
        known: Option<&Visible>,
        settled: &IdSet,
    ) -> Result<Self, Fault> {
        let commit_lsn = known.map_or(Lsn::ZERO, |known| known.after);
        let stored = backend.ids_stored(&Position { history, commit_lsn, ordinal: 0 }).await?;
        backend.count_missing(known, |id| !settled.contains(&id) && !stored.contains(&id)).await
    }

    /// Returns a warning if the order of some events is uncertain.
    #[must_use]
    pub fn uncertainty(&self) -> Option<String> {
        let (count, plural) = (self.uncertain_aggregates, if self.uncertain_aggregates == 1 { "" } else { "s" });
        (count > 0).then(|| {
            format!("the order of the events of {count} aggregate{plural} is uncertain, since no column shows it")
        })
    }

    /// Fails if the order is uncertain. An automatic catch-up uses this, since no operator is there to accept the risk.
    pub(super) fn require_order(&self) -> Result<(), Fault> {
        let Some(what) = self.uncertainty() else { return Ok(()) };
        Err(Fault::acting(CATCH_UP, Action::Halt, what)
            .hint(hint!("to publish the rows by their time, and then in their physical order, run: {}", CatchUp))
            .asking_for(CatchUp))
    }
}

/// The inputs of a repair's dry run. A dry run takes no lock, and has not run the steps that precede a real catch-up.
#[derive(Debug)]
pub struct Forecast<'a> {
    /// The cluster and timeline of the database.
    pub history: History,
    /// The stored checkpoint.
    pub stored: Option<Checkpoint>,
    /// The journal and its metadata, if the stream has all journaled events or will have them restored first.
    pub journal: Option<(&'a dyn Journal, Head)>,
    /// Whether the stream has lost messages.
    pub stream_went_back: bool,
    /// Whether the rows of all tables contain the transaction that wrote them.
    pub rows_have_xid: bool,
    /// What the catch-up does with rows in doubt.
    pub in_doubt: InDoubt,
}

impl Forecast<'_> {
    /// Counts the rows that a catch-up would publish now.
    ///
    /// # Errors
    ///
    /// The catch-up cannot tell which rows are missing, or any fault of a server.
    pub async fn count(self, backend: &mut impl Rows) -> Result<Missing, Fault> {
        let Self { history, stored, journal, .. } = self;
        // A snapshot can be applied only to rows that record their transaction id, in the cluster that took it.
        let is_usable =
            |stored: &&Checkpoint| self.rows_have_xid && stored.confirmed.history.system_id == history.system_id;
        // Find a snapshot whose rows all count as published. After a loss in the stream, the checkpoint's snapshot also
        // shows rows of lost events. Without a journal, an older snapshot is then derived from the stream.
        let known = match stored.as_ref().filter(is_usable) {
            None => None,
            Some(stored) if journal.is_some() => rows::of_this_cluster(backend, stored, None).await?,
            Some(stored) if self.stream_went_back => {
                retained_range::rows_that_count_as_published(backend, stored.visible.as_ref(), false).await?
            }
            Some(stored) => rows::certainly_stored(backend, stored, stored.confirmed.history != history).await?,
        };
        let Some((journal, head)) = journal else {
            rows::check_comparable(backend, known.as_ref()).await?;
            return Missing::count(backend, history, known.as_ref(), &IdSet::default()).await;
        };
        let mut evidence = JournalEvidence::read(journal, head).await?;
        // A snapshot that cannot be trusted by itself can still help to classify rows, together with the journal.
        if let (Some(stored), None) = (&stored, &known) {
            evidence.adopt(stored);
        }
        let mut classified = evidence.classify_rows(backend, known.as_ref(), history).await?;
        // Rows in doubt are reported separately (`Halt`), counted as missing (`Publish`), or left out (`Skip`).
        let rows_in_doubt = if self.in_doubt == InDoubt::Halt { classified.in_doubt.len() as u64 } else { 0 };
        if self.in_doubt != InDoubt::Publish {
            classified.settled.extend(classified.in_doubt.iter());
        }
        Ok(Missing { rows_in_doubt, ..Missing::count(backend, history, known.as_ref(), &classified.settled).await? })
    }
}

//! Counts what a catch-up will publish, and changes nothing.

use std::collections::HashSet;

use waljet_event::{History, Lsn, Position};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint};

use super::settled::Ledger;
use super::{InDoubt, Missing, Rows, remains, rows};
use crate::error::CATCH_UP;
use crate::journal::{Head, Journal};
use crate::{Checkpoint, IdDigest, Visible};

impl Missing {
    /// Counts the rows that `known` does not show, and that are neither `settled` nor stored.
    pub(super) async fn count(
        site: &impl Rows,
        history: History,
        known: Option<&Visible>,
        settled: &HashSet<IdDigest>,
    ) -> Result<Self, Fault> {
        let commit_lsn = known.map_or(Lsn::ZERO, |known| known.after);
        let stored = site.ids_stored(&Position { history, commit_lsn, ordinal: 0 }).await?;
        site.count_missing(known, |id| !settled.contains(&id) && !stored.contains(&id)).await
    }

    /// Says that the order of some events is uncertain, if it is.
    #[must_use]
    pub fn uncertainty(&self) -> Option<String> {
        let (count, plural) = (self.uncertain_aggregates, if self.uncertain_aggregates == 1 { "" } else { "s" });
        (count > 0).then(|| {
            format!("the order of the events of {count} aggregate{plural} is uncertain, since no column shows it")
        })
    }

    /// Refuses an uncertain order, for a catch-up that no person has started.
    pub(super) fn require_order(&self) -> Result<(), Fault> {
        let Some(what) = self.uncertainty() else { return Ok(()) };
        Err(Fault::acting(CATCH_UP, Action::Halt, what)
            .hint(hint!("to publish the rows by their time, and then in their physical order: {}", CatchUp))
            .asking_for(CatchUp))
    }
}

/// What the dry run of a repair has found. It has no lock, and the steps before the catch-up have not run.
#[derive(Debug)]
pub struct Forecast<'a> {
    /// The history of the database.
    pub history: History,
    /// The stored checkpoint.
    pub stored: Option<Checkpoint>,
    /// The journal, if the stream has all its events, or gets them by a refill.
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
    pub async fn count(self, site: &mut impl Rows) -> Result<Missing, Fault> {
        let Self { history, stored, journal, .. } = self;
        let is_usable =
            |stored: &&Checkpoint| self.rows_have_xid && stored.confirmed.history.system_id == history.system_id;
        let known = match stored.as_ref().filter(is_usable) {
            None => None,
            Some(stored) if journal.is_some() => rows::of_this_cluster(site, stored, None).await?,
            Some(stored) if self.stream_went_back => {
                remains::rows_that_count_as_published(site, stored.visible.as_ref(), false).await?
            }
            Some(stored) => rows::certainly_stored(site, stored, stored.confirmed.history != history).await?,
        };
        let Some((journal, head)) = journal else {
            rows::check_comparable(site, known.as_ref()).await?;
            return Missing::count(site, history, known.as_ref(), &HashSet::new()).await;
        };
        let mut ledger = Ledger::read(journal, head).await?;
        if let (Some(stored), None) = (&stored, &known) {
            ledger.adopt(stored);
        }
        let mut sorted = ledger.sort(site, known.as_ref(), history).await?;
        let rows_in_doubt = if self.in_doubt == InDoubt::Halt { sorted.in_doubt.len() as u64 } else { 0 };
        if self.in_doubt != InDoubt::Publish {
            sorted.settled.extend(sorted.in_doubt.into_keys());
        }
        Ok(Missing { rows_in_doubt, ..Missing::count(site, history, known.as_ref(), &sorted.settled).await? })
    }
}

//! What the operator and the settings allow a recovery to do. A recovery, or *catch-up*, closes a *gap* (events may be
//! missing from the stream) by comparing the rows of the outbox tables with what was published, and publishing the
//! rest.
//!
//! The *checkpoint* is the relay's saved position. It includes a PostgreSQL snapshot whose rows are all published, so a
//! catch-up normally compares only newer rows. A *backfill* is a catch-up that an operator starts to publish older
//! rows, either all of them or those *chosen* by a condition.

use waljet_event::{History, Lsn};

use super::Policy;
use crate::diagnosis::StoredGap;
use crate::error::DATABASE_CHANGED;
use crate::poll::POLLED;
use crate::{Checkpoint, Confirmed, Identity};

/// The options of one recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryOptions {
    /// Which gaps the recovery closes.
    pub policy: Policy,
    /// Which rows the recovery compares.
    pub compare: Compare,
    /// What to do with rows that may or may not have been published.
    pub in_doubt: InDoubt,
    /// Whether the database may have moved to another cluster, together with its checkpoint.
    pub accepts_move: bool,
    /// Whether the stream is the built-in one, which was filled from this database, and so has no event that the
    /// database has lost.
    pub has_own_broker: bool,
    /// Whether an operator started the recovery, and can be warned if the order of some events is uncertain.
    pub is_attended: bool,
}

/// Which rows a recovery compares with what was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The rows that the checkpoint's snapshot does not show as published.
    Unconfirmed,
    /// All rows, including those in the checkpoint's snapshot, because that snapshot was taken for other tables.
    Uncovered,
    /// All rows, including those from before the installation, for a backfill.
    All,
    /// All rows that match the condition of a backfill. This applies while the stream has removed no event of the
    /// relay.
    Chosen,
    /// The chosen rows that are not certainly stored. This applies once the stream has removed events of the relay.
    ChosenAfterExpiry,
}

/// The value of `postgres.in_doubt`: what to do with rows for which nothing shows whether they were published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InDoubt {
    /// The catch-up counts the rows, and publishes nothing.
    Halt,
    /// The catch-up publishes the rows.
    Publish,
    /// The catch-up skips the rows.
    Skip,
}

impl From<Policy> for RecoveryOptions {
    fn from(policy: Policy) -> Self {
        let (compare, in_doubt) = (Compare::Unconfirmed, InDoubt::Halt);
        Self { policy, compare, in_doubt, accepts_move: false, has_own_broker: false, is_attended: false }
    }
}

impl RecoveryOptions {
    /// Returns whether a checkpoint has come from another cluster, and the recovery continues it.
    pub(super) fn is_move(self, stored: &Checkpoint, history: History) -> bool {
        self.accepts_move && stored.confirmed.history.system_id != history.system_id
    }

    /// Returns the checkpoint that the recovery starts from: `stored`, without the position or the snapshot if these do
    /// not apply to this server and these options.
    pub(super) fn start(self, stored: Checkpoint, server: &Identity) -> Checkpoint {
        let history = server.history;
        if self.is_move(&stored, history) {
            let gap = Some(StoredGap::new("the database was restored into another cluster", DATABASE_CHANGED));
            return Checkpoint { confirmed: Confirmed { history, lsn: Lsn::ZERO }, visible: None, gap, ..stored };
        }
        // Whether the rows in the checkpoint's snapshot still count as published.
        let keeps_snapshot = match self.compare {
            Compare::Unconfirmed | Compare::ChosenAfterExpiry => true,
            Compare::Chosen | Compare::Uncovered => false,
            // When polling, all rows are compared. With a slot, the backfill continues an interrupted catch-up, and
            // keeps that catch-up's snapshot.
            Compare::All => server.publication.as_deref() != Some(POLLED),
        };
        Checkpoint { visible: stored.visible.filter(|_| keeps_snapshot), ..stored }
    }
}

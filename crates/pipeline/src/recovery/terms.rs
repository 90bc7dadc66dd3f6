//! What the operator and the settings allow a recovery to do.

use waljet_event::{History, Lsn};

use super::Policy;
use crate::error::DATABASE_CHANGED;
use crate::poll::POLLED;
use crate::{Checkpoint, Confirmed, Identity, gap_text};

/// The conditions of one recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// Which gaps it closes.
    pub policy: Policy,
    /// Which rows it compares.
    pub compare: Compare,
    /// What it does with rows of which nothing shows whether they were published.
    pub in_doubt: InDoubt,
    /// Whether the database may have moved to another cluster, together with its checkpoint.
    pub accepts_move: bool,
    /// Whether the stream was filled from this database, and so has no event that the database has lost.
    pub has_own_broker: bool,
}

/// Which rows a recovery compares with what was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Those that are not certainly stored.
    Unconfirmed,
    /// Also those that the snapshot of the checkpoint shows, since it was taken for other tables.
    Uncovered,
    /// Also those from before the installation, for a backfill.
    All,
}

/// The value of `postgres.in_doubt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InDoubt {
    /// The catch-up counts the rows, and publishes nothing.
    Halt,
    /// It publishes them.
    Publish,
    /// It leaves them out.
    Skip,
}

impl From<Policy> for Terms {
    fn from(policy: Policy) -> Self {
        let (compare, in_doubt) = (Compare::Unconfirmed, InDoubt::Halt);
        Self { policy, compare, in_doubt, accepts_move: false, has_own_broker: false }
    }
}

impl Terms {
    /// Returns whether a checkpoint has come from another cluster, and the recovery continues it.
    pub(super) fn is_move(self, stored: &Checkpoint, history: History) -> bool {
        self.accepts_move && stored.confirmed.history.system_id != history.system_id
    }

    /// Returns the part of a checkpoint that counts on a server.
    pub(super) fn start(self, stored: Checkpoint, server: &Identity) -> Checkpoint {
        let history = server.history;
        if self.is_move(&stored, history) {
            let gap = Some(gap_text::of("the database was restored into another cluster", DATABASE_CHANGED));
            return Checkpoint { confirmed: Confirmed { history, lsn: Lsn::ZERO }, visible: None, gap, ..stored };
        }
        // A backfill for a slot continues an interrupted catch-up, with its snapshot.
        let counts = self.compare == Compare::Unconfirmed || server.publication.as_deref() != Some(POLLED);
        Checkpoint { visible: stored.visible.filter(|_| counts), ..stored }
    }
}

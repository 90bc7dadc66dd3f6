//! What the relay's source (its reader of the slot or of the polled tables) reports about itself to operators.

use std::time::Instant;

use serde::Serialize;
use waljet_event::Lsn;
use waljet_fault::{Fault, Hint};
use waljet_pipeline::as_text;

use crate::error::TRANSACTION_NOT_VISIBLE;
use crate::setup::held_back::WalHolder;
use crate::setup::slot::SlotState;

/// The state of the source, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SourceState {
    /// The server's version, such as `18.1`.
    pub server_version: Option<String>,
    /// The end of the WAL that the server has written and can send.
    #[serde(serialize_with = "as_text")]
    pub wal_end: Option<Lsn>,
    /// The slot; `None` if it does not exist or was not read yet.
    pub slot: Option<SlotState>,
    /// What else keeps WAL on the server. Only read if the server keeps much WAL.
    pub held_back: Vec<WalHolder>,
    /// Whether the publication sends the table's rows.
    pub publication: PublicationState,
    /// The position before which the server skipped no rows, as verified against the catalog.
    #[serde(serialize_with = "as_text")]
    pub proven: Option<Lsn>,
    /// The transaction whose events have been waiting for several seconds, because other sessions cannot see it yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invisible_transaction: Option<InvisibleTransaction>,
    /// `synchronous_standby_names`, if it names the relay and so keeps it from waiting until transactions are
    /// visible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matching_standby_names: Option<String>,
    /// Whether commits wait for synchronous standbys other than the relay.
    #[serde(skip)]
    pub has_other_standbys: bool,
    /// The end of the WAL when `synchronous_standby_names` was last read, if it was empty. No commit before this
    /// position waits for a standby.
    #[serde(skip)]
    pub no_standbys_until: Option<Lsn>,
    /// Why there is no control connection.
    pub control_fault: Option<String>,
    /// When this was read, in seconds since 1970.
    pub refreshed_unix_seconds: Option<u64>,
    /// When the state was read, on the monotonic clock.
    #[serde(skip)]
    pub refreshed: Option<Instant>,
}

/// The state of the publication in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "state")]
pub enum PublicationState {
    /// The publication has not been read yet.
    #[default]
    Unread,
    /// The publication includes the outbox table's rows.
    Good,
    /// The publication does not include the outbox table's rows. The server skips rows that are written now, and never
    /// sends them later.
    Fault {
        /// The fault's code.
        code: String,
        /// What is wrong.
        message: String,
        /// The statement that fixes it.
        hint: Option<Hint>,
    },
}

impl PublicationState {
    /// Returns the state after a check.
    pub(crate) fn of(fault: Option<Fault>) -> Self {
        let Some(Fault { code, message, advice: hint, .. }) = fault else { return Self::Good };
        Self::Fault { code: code.to_string(), message, hint }
    }
}

/// A committed transaction that other sessions cannot see yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct InvisibleTransaction {
    /// The transaction's id, as in `pg_stat_activity.backend_xid`.
    pub xid: u32,
    /// Where its commit record starts.
    #[serde(serialize_with = "serialize_lsn")]
    pub commit_lsn: Lsn,
}

fn serialize_lsn<S: serde::Serializer>(lsn: &Lsn, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(lsn)
}

impl InvisibleTransaction {
    /// Returns the fault that explains why events wait.
    #[must_use]
    pub fn fault(self) -> Fault {
        let Self { xid, commit_lsn } = self;
        let what = format!(
            "events are waiting for transaction {xid}, which was committed at {commit_lsn} but is not visible to other \
             sessions yet"
        );
        Fault::new(TRANSACTION_NOT_VISIBLE, what).hint(
            "the commit is probably waiting for a synchronous standby: start that standby, or remove it from \
             synchronous_standby_names",
        )
    }
}

//! Detects a database that was restored to an earlier state, by verifying that it still has the last transaction that
//! the relay read. The relay confirms no position until the check has passed.
//!
//! ```text
//!  known   ── A ── B ── C            the last transaction with events that was read
//!  found   ── A ── B ── C ── D       the server sends C once more: the same history, D is new
//!  found   ── A ── X ── Y ── Z       it has another transaction there, or none: it went back to A
//! ```
//!
//! A database that was restored, or whose volume went back to a snapshot, soon has as much WAL as before, so positions
//! do not show this. But its slot went back, too. So if the slot is before the last known transaction, reading begins
//! with that transaction, and nothing is confirmed until it was received. If the slot is past it, the relay had
//! confirmed it, so the transaction existed.

use waljet_event::{Lsn, Timestamp, headers};
use waljet_fault::Fault;

use crate::{LastCommit, database_went_back};

/// The last transaction that the relay read, and whether the current connection still has to verify it.
#[derive(Debug, Default)]
pub(crate) struct KnownHistory {
    last: Option<LastCommit>,
    /// The transaction that this connection must still receive; `None` once the history is verified.
    expected: Option<LastCommit>,
}

impl KnownHistory {
    /// The last known transaction with events.
    pub(crate) fn last(&self) -> Option<LastCommit> {
        self.last
    }

    /// Adopts the last transaction from an earlier process's checkpoint, unless this process already knows one.
    pub(crate) fn adopt_stored(&mut self, stored: Option<LastCommit>) {
        self.last = self.last.or(stored);
    }

    /// Starts a connection to a slot that is at this position.
    ///
    /// # Errors
    ///
    /// The slot is before the end of a catch-up (a recovery that published from the tables), so there is no known
    /// transaction with which to verify the WAL up to that position.
    pub(crate) fn begin_connection(&mut self, slot_confirmed: Lsn) -> Result<(), Fault> {
        self.expected = self.last.filter(|last| !last.is_verified_by(slot_confirmed));
        match self.expected {
            Some(end) if !end.is_transaction() => Err(database_went_back(&format!(
                "its slot is at {slot_confirmed}, although a catch-up had moved it past {}",
                end.lsn
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether the connection has verified the known history. Nothing may be confirmed until it has.
    pub(crate) fn is_verified(&self) -> bool {
        self.expected.is_none()
    }

    /// Compares the `Begin` of a transaction with the expected transaction.
    ///
    /// # Errors
    ///
    /// The server has another transaction at the position of the last known one.
    pub(crate) fn check_begin(&mut self, lsn: Lsn, at: Timestamp) -> Result<(), Fault> {
        let Some(expected) = self.expected.filter(|expected| expected.lsn <= lsn) else { return Ok(()) };
        if expected != (LastCommit { lsn, at }) {
            return Err(went_back(expected));
        }
        self.expected = None;
        Ok(())
    }

    /// Checks a keepalive, which says that the server has sent everything before `position`.
    ///
    /// # Errors
    ///
    /// The last known transaction was not sent.
    pub(crate) fn check_keepalive(&self, position: Lsn) -> Result<(), Fault> {
        self.expected.filter(|expected| expected.lsn < position).map_or(Ok(()), |expected| Err(went_back(expected)))
    }

    /// Records a transaction with events as the last known one.
    pub(crate) fn record_commit(&mut self, lsn: Lsn, at: Timestamp) {
        if self.last.is_none_or(|last| last.lsn < lsn) {
            self.last = Some(LastCommit { lsn, at });
        }
    }
}

fn went_back(last: LastCommit) -> Fault {
    let at = headers::commit_time(last.at).unwrap_or_default();
    database_went_back(&format!(
        "the transaction at {}, which was committed at {at} and published, no longer exists",
        last.lsn
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error;

    fn known(lsn: u64) -> KnownHistory {
        let mut history = KnownHistory::default();
        history.record_commit(Lsn(lsn), Timestamp(7));
        history
    }

    #[test]
    fn a_slot_past_the_last_transaction_proves_it() {
        let mut history = known(100);
        assert!(history.begin_connection(Lsn(101)).is_ok());
        assert!(history.is_verified() && history.check_begin(Lsn(200), Timestamp(8)).is_ok());
    }

    #[test]
    fn the_end_of_a_catch_up_is_proven_only_by_a_slot_that_is_there() {
        let mut history = KnownHistory::default();
        history.adopt_stored(Some(LastCommit::before(Lsn(100))));
        assert!(history.begin_connection(Lsn(50)).is_err());
        assert!(history.begin_connection(Lsn(100)).is_ok());
        assert!(history.is_verified() && history.check_begin(Lsn(120), Timestamp(8)).is_ok());
        history.record_commit(Lsn(120), Timestamp(8));
        assert_eq!(history.last(), Some(LastCommit { lsn: Lsn(120), at: Timestamp(8) }));
    }

    #[test]
    fn the_last_transaction_must_come_again_before_later_ones() {
        let mut history = known(100);
        assert!(history.begin_connection(Lsn(50)).is_ok());
        assert!(!history.is_verified());
        assert!(history.check_begin(Lsn(60), Timestamp(5)).is_ok() && history.check_keepalive(Lsn(100)).is_ok());
        assert!(history.check_begin(Lsn(100), Timestamp(7)).is_ok() && history.is_verified());
        assert!(history.check_keepalive(Lsn(500)).is_ok());
    }

    #[test]
    fn another_transaction_at_its_position_or_none_means_another_history() {
        let code = |result: Result<(), Fault>| result.err().map(|fault| fault.code);
        for (lsn, at) in [(100, 8), (101, 7)] {
            let mut history = known(100);
            assert!(history.begin_connection(Lsn(50)).is_ok());
            assert_eq!(code(history.check_begin(Lsn(lsn), Timestamp(at))), Some(error::DATABASE_CHANGED));
            assert_eq!(code(history.check_keepalive(Lsn(101))), Some(error::DATABASE_CHANGED));
        }
    }

    #[test]
    fn repeated_transactions_do_not_shorten_the_known_history() {
        let mut history = known(100);
        history.record_commit(Lsn(60), Timestamp(5));
        history.adopt_stored(Some(LastCommit { lsn: Lsn(1), at: Timestamp(1) }));
        assert_eq!(history.last().map(|last| last.lsn), Some(Lsn(100)));
    }

    #[test]
    fn a_slot_at_the_start_of_the_last_commit_does_not_prove_it() {
        let mut history = known(100);
        history.record_commit(Lsn(100), Timestamp(8));
        assert!(history.begin_connection(Lsn(100)).is_ok() && !history.is_verified());
        assert!(history.check_begin(Lsn(100), Timestamp(8)).is_err());
    }
}

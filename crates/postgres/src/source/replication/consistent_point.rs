//! Detects a slot that silently skips transactions, because decoding reaches its consistent point too late.
//!
//! PostgreSQL decodes from the slot's `restart_lsn`, and sends no transaction that commits before it has a consistent
//! snapshot. It normally reads that snapshot from `pg_logical/snapshots`. A slot that Patroni has copied to a standby
//! lacks these files, so the server must first wait for transactions to end, possibly until after the slot's confirmed
//! position. It reports that only in messages of the level `LOG`, which the session therefore asks for.

use waljet_event::Lsn;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::server_error::ServerError;
use crate::error::SLOT_INVALIDATED;

/// The routines that report each step towards the consistent point, with its LSN.
const ROUTINES: [&str; 2] = ["SnapBuildFindSnapshot", "SnapBuildRestore"];

/// Follows the server's search for the consistent point of one stream.
#[derive(Debug)]
pub(crate) struct ConsistentPoint {
    /// The position from which all transactions are needed.
    start: Lsn,
    is_searched: bool,
}

impl ConsistentPoint {
    pub(crate) fn new(start: Lsn) -> Self {
        Self { start, is_searched: false }
    }

    /// Reads a notice in any language. Fails if it shows that the search has gone past the start.
    pub(crate) fn note(&mut self, notice: &ServerError) -> Result<(), Fault> {
        if !notice.routine.as_deref().is_some_and(|routine| ROUTINES.contains(&routine)) {
            return Ok(());
        }
        // Only the steps before the last one name a transaction to wait for.
        self.is_searched = notice.detail.as_deref().is_some_and(|text| text.contains(|c: char| c.is_ascii_digit()));
        let mut words = notice.message.split(|c: char| !c.is_ascii_hexdigit() && c != '/');
        words.find_map(|word| word.parse().ok()).map_or(Ok(()), |position| self.check(position))
    }

    /// Fails if the server has read past the start, and is still searching. A keepalive must not move the relay then.
    pub(crate) fn check_keepalive(&self, position: Lsn) -> Result<(), Fault> {
        if self.is_searched { self.check(position) } else { Ok(()) }
    }

    fn check(&self, position: Lsn) -> Result<(), Fault> {
        if position <= self.start {
            return Ok(());
        }
        let what = format!(
            "the slot skips the transactions from {} to {position}, because PostgreSQL lacks the snapshot to decode \
             them; this happens if the slot was copied to a standby shortly before a failover",
            self.start
        );
        // The relay's own stream stores the gap and has another hint. To a catch-up, the slot looks intact each time.
        let hint = hint!(
            "a replay has to begin later; to finish a catch-up, drop the slot ({DROP_SLOT_WARNING}): {}, then run {}",
            command("slot drop --yes"),
            CatchUp
        );
        Err(Fault::new(SLOT_INVALIDATED, what).hint(hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(routine: &str, message: &str, detail: &str) -> ServerError {
        let (message, detail, routine) = (message.to_owned(), Some(detail.to_owned()), Some(routine.to_owned()));
        ServerError { message, detail, routine, ..ServerError::default() }
    }

    #[test]
    fn only_a_search_that_passes_the_start_is_a_gap() {
        let waits = notice(ROUTINES[0], "Anfangspunkt bei 0/A0 gefunden", "Warten auf 1 Transaktion vor 5862.");
        let found = |at: &str| notice(ROUTINES[0], &format!("found consistent point at {at}"), "There are none.");
        let mut point = ConsistentPoint::new(Lsn(0x100));
        assert!(point.note(&notice("StartLogicalReplication", "reading from 0/200", "5")).is_ok());
        assert!(point.check_keepalive(Lsn(0x200)).is_ok());

        assert!(point.note(&waits).is_ok() && point.check_keepalive(Lsn(0x100)).is_ok());
        assert!(point.check_keepalive(Lsn(0x101)).is_err());
        assert!(point.note(&found("0/00000100")).is_ok() && point.check_keepalive(Lsn(0x200)).is_ok());
        assert!(point.note(&found("0/108")).is_err());
    }
}

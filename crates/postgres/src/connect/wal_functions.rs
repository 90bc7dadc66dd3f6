//! SQL expressions for the WAL position and the timeline, with substitutes for servers that reject the WAL functions.
//! Aurora rejects them unless `wal_level` is logical.
//!
//! A relay that polls the outbox reads no WAL, but still needs increasing positions for its events and its checkpoint.
//! On such a server it uses *synthetic* positions: numbers of type `pg_lsn` that grow by 8 with each transaction id.
//! `waljet.checkpoint` has the relay's saved position, and `waljet.round` has the positions of its recent polls.

use waljet_fault::Fault;

use super::server_error::ServerError;

/// Fails if the server rejects one of the functions.
pub(super) const PROBE: &str = "SELECT pg_walfile_name(pg_current_wal_lsn()), pg_current_wal_insert_lsn()";

/// The timeline of a primary, from its control file. It is the greater of two values, because between a promotion and
/// the next checkpoint, `timeline_id` still has the old timeline.
pub(crate) const TIMELINE: &str =
    "greatest((pg_control_checkpoint()).timeline_id, (pg_control_recovery()).min_recovery_end_timeline)::bigint";

/// A synthetic position, computed from the transaction ids alone. Each transaction writes more than 8 bytes, so the
/// value stays before the end of the WAL, and a relay can switch to real positions at any time.
pub(crate) const FIRST_POSITION: &str = "('0/0'::pg_lsn + 8 * pg_snapshot_xmax(pg_current_snapshot())::text::numeric)";

/// A synthetic position after all that a polling relay has stored in `waljet.checkpoint` and `waljet.round`, which may
/// be real LSNs. It grows with each transaction, and is a multiple of 8, as the end of the WAL is.
///
/// In units of 8 bytes, it is the greatest of three values:
///
/// 1. `next`, the next transaction id, as in [`FIRST_POSITION`];
/// 2. each checkpoint's position, plus the number of transactions since that checkpoint's snapshot;
/// 3. the highest position of any checkpoint or poll, plus 2.
const NEXT_POSITION: &str = "(SELECT '0/0'::pg_lsn + 8 * greatest(next, \
       max(div(known.confirmed_lsn - '0/0', 8) + next - pg_snapshot_xmax(known.snapshot::pg_snapshot)::text::numeric), \
       max(div(greatest(known.confirmed_lsn, (SELECT max(lsn) FROM waljet.round \
         WHERE slot = known.slot AND lsn >= known.confirmed_lsn)) - '0/0', 8) + 2)) \
     FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::numeric AS next) ids \
     LEFT JOIN waljet.checkpoint known ON true GROUP BY next)";

/// Whether a session may call `pg_current_wal_lsn` and its relatives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalFunctions {
    Allowed,
    Refused,
}

impl WalFunctions {
    /// Interprets the result of [`PROBE`].
    pub(super) fn from_probe(result: Result<(), Fault>) -> Result<Self, Fault> {
        // No privilege, no such function, not in this state, not supported, an error without a class.
        let refusals = ["42501", "42883", "55000", "0A000", "XX000"];
        match result {
            Ok(()) => Ok(Self::Allowed),
            Err(fault) if refusals.iter().any(|state| ServerError::has_sqlstate(&fault, state)) => Ok(Self::Refused),
            Err(fault) => Err(fault),
        }
    }

    /// Returns a position after everything that a polling relay has recorded.
    pub(crate) fn position(self) -> &'static str {
        match self {
            Self::Allowed => "pg_current_wal_insert_lsn()",
            Self::Refused => NEXT_POSITION,
        }
    }

    /// Returns the timeline of a primary, without reading a file if that is possible.
    pub(crate) fn timeline(self) -> &'static str {
        match self {
            Self::Allowed => "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint",
            Self::Refused => TIMELINE,
        }
    }
}

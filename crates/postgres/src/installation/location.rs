//! Reads where `waljet serve` last ran with this database, so that a copy of the database can be recognized. A copy,
//! such as one for staging, must not send the original's webhooks again.
//!
//! `waljet serve` stores its *location* (`serve.name`, or else the database's address) in `waljet.installation`. A copy
//! inherits that row, but is reached at another location. The table has three kinds of rows, told apart by their key:
//!
//! | `slot` (the key) | the row records | `place` | `object_ids` |
//! | --- | --- | --- | --- |
//! | `NAME` | where `waljet serve` ran with slot `NAME` | the location | [`OBJECT_IDS`] |
//! | `run NAME` | that `waljet run` has taken over the slot since | NULL | empty |
//! | `confirmed NAME` | that an operator has declared this database the original | NULL | [`SERVER_START`] |
//!
//! A slot name cannot contain a space, so the keys never collide.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use super::Installation;
use crate::connect::row::{flag, optional, text};
use crate::sql::quote_literal;

/// The OIDs of the database and of `waljet.installation`. They survive a failover and `pg_upgrade`, but change when a
/// dump is restored.
pub(super) const OBJECT_IDS: &str = "(SELECT format('%s/%s', oid, 'waljet.installation'::regclass::oid) \
    FROM pg_database WHERE datname = current_database())";

/// The key prefix of the row which records that `waljet run` has taken over a slot since `waljet serve` last started.
pub(super) const RUN: &str = "run ";

/// The key prefix of the row that `waljet repair --is-original` writes. The command may reach the database at another
/// address than the service does, so the row identifies the server by [`SERVER_START`] and not by a location. The row
/// is removed when `waljet serve` next becomes the leader.
pub(super) const CONFIRMED: &str = "confirmed ";

/// The server's start time. A file-level copy keeps the [`OBJECT_IDS`], but its server has a different start time.
const SERVER_START: &str = "extract(epoch FROM pg_postmaster_start_time())::text";

/// What `waljet serve` has recorded about where an installation runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstallationLocation {
    /// `serve.name`, or else the address of the database. `None` after `waljet copy`.
    pub name: Option<String>,
    /// Whether the record belongs to the configured slot, and `waljet run` has not taken over that slot.
    pub is_of_slot: bool,
    /// Whether `waljet run` has taken any slot.
    pub is_used_by_run: bool,
    /// Whether the record came with a restored dump.
    pub is_restored: bool,
    /// Whether a repair has confirmed that the original is in this running server, at whatever address.
    pub is_confirmed: bool,
    /// Whether the server's statistics show that a relay has updated its checkpoint in this very database. Statistics
    /// survive a restart, but no dump, base backup or standby has them. A crash clears them, so `false` proves nothing.
    pub has_had_relay: bool,
}

/// A row of `waljet.installation`, with the server's present values to compare it with.
struct InstallationRow<'a>(&'a SimpleQueryRow);

impl InstallationRow<'_> {
    fn key(&self) -> &str {
        text(self.0, "slot")
    }

    fn location(&self) -> Option<String> {
        optional(self.0, "place")
    }

    /// Returns the slot that `waljet run` has taken over, if this is a [`RUN`] row.
    fn slot_taken_by_run(&self) -> Option<&str> {
        self.key().strip_prefix(RUN)
    }

    /// Returns whether this is the [`CONFIRMED`] row of `slot`, and was written since the server started.
    fn confirms(&self, slot: &str) -> bool {
        let server_start_at_confirmation = text(self.0, "object_ids");
        self.key().strip_prefix(CONFIRMED) == Some(slot) && server_start_at_confirmation == text(self.0, "server_start")
    }

    /// Returns whether the OIDs have changed since the row was written, as they do when a dump is restored.
    fn is_restored(&self) -> bool {
        text(self.0, "object_ids") != text(self.0, "present_ids")
    }
}

impl Installation {
    /// Reads the location of the configured slot, or else of another slot: a copy is often given a slot of its own,
    /// but it still has the timers and the targets of the original.
    pub async fn location(&self) -> Result<Option<InstallationLocation>, Fault> {
        if !self.has("installation") {
            return Ok(None);
        }
        // Filter in Rust, not in SQL. A comparison could invoke a cast that the table's owner has defined, and so run
        // the owner's code as the calling superuser.
        let sql = format!(
            "SELECT slot, place, object_ids, {OBJECT_IDS} AS present_ids, {SERVER_START} AS server_start,
                pg_stat_get_tuples_updated(to_regclass('waljet.checkpoint')) > 0 AS has_had_relay
            FROM ONLY waljet.installation"
        );
        let rows = self.control.rows("read where the installation runs", &sql).await?;
        let rows: Vec<_> = rows.iter().map(InstallationRow).collect();
        let slot = self.slot.as_str();
        // Prefer the configured slot's row, then a row with a location, then one that has not come from a dump.
        let best = rows.iter().max_by_key(|row| (row.key() == slot, row.location().is_some(), !row.is_restored()));
        let Some(best) = best else { return Ok(None) };
        let slots_taken_by_run: Vec<&str> = rows.iter().filter_map(InstallationRow::slot_taken_by_run).collect();
        Ok(Some(InstallationLocation {
            name: best.location(),
            is_of_slot: best.key() == slot && !slots_taken_by_run.contains(&slot),
            is_used_by_run: !slots_taken_by_run.is_empty(),
            is_restored: best.is_restored(),
            is_confirmed: rows.iter().any(|row| row.confirms(slot)),
            has_had_relay: flag(best.0, "has_had_relay"),
        }))
    }

    /// Returns whether no relay has stored a checkpoint since the server has started.
    pub async fn is_unused_since_start(&self) -> Result<bool, Fault> {
        // The times are read as text and compared as literals, so that no cast of the table's owner can run.
        let times = self.texts(&["checkpoint"], "SELECT updated_at FROM ONLY waljet.checkpoint").await?;
        let times = times.iter().map(|time| quote_literal(time)).collect::<Vec<_>>().join(",");
        let sql = format!("SELECT pg_postmaster_start_time() > ALL (ARRAY[{times}]::timestamptz[]) AS is_unused");
        Ok(flag(&self.control.row("read when the server has started", &sql).await?, "is_unused"))
    }

    /// Records that this database is the original, so that the next `waljet serve` may store its own location. The
    /// confirmation holds only for this run of the server: a restart or a copy has another start time.
    pub async fn note_confirmation(&self) -> Result<(), Fault> {
        let sql = format!(
            "INSERT INTO waljet.installation (slot, object_ids) VALUES ({}, {SERVER_START})
            ON CONFLICT (slot) DO UPDATE SET object_ids = excluded.object_ids",
            quote_literal(&format!("{CONFIRMED}{}", self.slot))
        );
        self.control.rows("store that the database is the original", &sql).await.map(drop)
    }

    /// Records that `waljet run` takes the configured slot, if `waljet serve` has ever used the database.
    pub async fn note_run(&self) -> Result<(), Fault> {
        if self.location().await?.is_none() {
            return Ok(());
        }
        let key = quote_literal(&format!("{RUN}{}", self.slot));
        let sql =
            format!("INSERT INTO waljet.installation (slot, object_ids) VALUES ({key}, '') ON CONFLICT DO NOTHING");
        self.control.rows("store which command runs the relay", &sql).await.map(drop)
    }
}

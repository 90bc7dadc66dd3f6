//! Reads the location (`serve.name`, or else the database's address) at which `waljet serve` last ran with a database
//! or with its original. A changed location shows that the database may be a copy.
//!
//! `waljet.installation` has a row for each slot, and marker rows whose `slot` begins with one of the prefixes below.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use super::Installation;
use crate::connect::row::{flag, optional, text};
use crate::sql::quote_literal;

/// The OIDs of the database and of `waljet.installation`. They survive a failover and `pg_upgrade`, but change when a
/// dump is restored.
pub(super) const OBJECT_IDS: &str = "(SELECT format('%s/%s', oid, 'waljet.installation'::regclass::oid) \
    FROM pg_database WHERE datname = current_database())";

/// A key prefix. A row with this prefix and a slot name records that `waljet run` has taken over the slot since `waljet
/// serve` last started. No slot has such a name, and the row's `place` is NULL, so release 0.4.0 ignores it.
pub(super) const RUN: &str = "run ";

/// A key prefix. A row with this prefix and a slot name records that `waljet repair` was told that the database is the
/// original. The command may use a different address than the service, so the row identifies the running server by
/// [`SERVER_START`]. The row is removed when `waljet serve` next becomes the leader. Earlier releases ignore it, too.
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
    /// Whether the server's statistics show that a relay has worked in this very database. They survive a restart, but
    /// no dump, base backup or standby has them. A crash clears them, too, so their absence proves nothing.
    pub has_had_relay: bool,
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
        let slots_of_run: Vec<&str> = rows.iter().filter_map(|row| text(row, "slot").strip_prefix(RUN)).collect();
        let is_own = |row: &SimpleQueryRow| text(row, "slot") == self.slot;
        let is_restored = |row: &SimpleQueryRow| text(row, "object_ids") != text(row, "present_ids");
        let is_confirmed = rows.iter().any(|row| {
            text(row, "slot").strip_prefix(CONFIRMED) == Some(self.slot.as_str())
                && text(row, "object_ids") == text(row, "server_start")
        });
        // Prefer the configured slot's row, then a row with a location, then one that has not come from a dump.
        let best = rows.iter().max_by_key(|row| (is_own(row), optional(row, "place").is_some(), !is_restored(row)));
        Ok(best.map(|row| InstallationLocation {
            name: optional(row, "place"),
            is_of_slot: is_own(row) && !slots_of_run.contains(&self.slot.as_str()),
            is_used_by_run: !slots_of_run.is_empty(),
            is_restored: is_restored(row),
            is_confirmed,
            has_had_relay: flag(row, "has_had_relay"),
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

    /// Allows the next `waljet serve` to store its own location, unless the database is restarted or copied first.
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

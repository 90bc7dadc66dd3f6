//! Reads where `waljet serve` has run with a database, or with the one that it was copied from.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use super::Installation;
use crate::connect::control::{flag, optional, text};

/// These stay the same in a failover and in `pg_upgrade`. The restore of a dump gives others.
pub(super) const OBJECT_IDS: &str = "(SELECT format('%s/%s', oid, 'waljet.installation'::regclass::oid) \
    FROM pg_database WHERE datname = current_database())";

/// What `waljet serve` has noted about an installation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// `serve.name`, or else the address of the database. `None` after `waljet copy`.
    pub name: Option<String>,
    /// Whether the note is that of the configured slot.
    pub is_of_slot: bool,
    /// Whether the note has come with a restored dump.
    pub is_restored: bool,
    /// Whether the server's statistics show that a relay has worked in this very database. They survive a restart, but
    /// no dump, base backup or standby has them. A crash clears them, too, so their absence proves nothing.
    pub has_had_relay: bool,
}

impl Installation {
    /// Reads the place of the configured slot, or else that of another one: a copy is often given a slot of its own,
    /// but it still has the timers and the targets of the original.
    pub async fn place(&self) -> Result<Option<Place>, Fault> {
        if !self.has("installation") {
            return Ok(None);
        }
        // No column is compared in SQL: through a cast, the table's owner could run code as a superuser who asks.
        let sql = format!(
            "SELECT slot, place, object_ids, {OBJECT_IDS} AS present_ids,
                pg_stat_get_tuples_updated(to_regclass('waljet.checkpoint')) > 0 AS has_had_relay
            FROM ONLY waljet.installation"
        );
        let place = |row: &SimpleQueryRow| Place {
            name: optional(row, "place"),
            is_of_slot: text(row, "slot") == self.slot,
            is_restored: text(row, "object_ids") != text(row, "present_ids"),
            has_had_relay: flag(row, "has_had_relay"),
        };
        let rows = self.control.rows("read where the installation runs", &sql).await?;
        Ok(rows.iter().map(place).max_by_key(|place| (place.is_of_slot, place.name.is_some(), !place.is_restored)))
    }
}

//! The state of a replication slot, from `pg_replication_slots`, and the faults that follow from it.

use serde::Serialize;
use tokio_postgres::SimpleQueryRow;
use waljet_event::Lsn;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint};
use waljet_pipeline::as_text;
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::row::optional;
use crate::error::{SLOT_DATABASE, SLOT_INVALIDATED, SLOT_PLUGIN, SLOT_TWO_PHASE, SLOT_WAITS, STANDBY};
use crate::sql::{SEPARATOR, quote_literal, suffixed};

/// The columns of [`select`].
const COLUMNS: [&str; 17] = [
    "slot_name",
    "plugin",
    "database",
    "temporary",
    "two_phase",
    "active_pid",
    "confirmed_flush_lsn",
    "restart_lsn",
    "wal_status",
    "retained_bytes",
    "catalog_age",
    "safe_wal_size",
    "invalidation_reason",
    "failover",
    "synced",
    "inactive_since",
    "waits_for",
];

/// A row of `pg_replication_slots`, and the WAL that the slot keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SlotState {
    /// The name.
    pub name: String,
    /// The output plugin; `None` for a physical slot.
    pub plugin: Option<String>,
    /// The database that the slot decodes.
    pub database: Option<String>,
    /// Whether the slot is dropped at the end of its session.
    pub temporary: bool,
    /// Whether transactions are sent when they are prepared.
    pub two_phase: bool,
    /// The process id of the session that reads the slot.
    pub active_pid: Option<i32>,
    /// The position that the reader has confirmed.
    #[serde(serialize_with = "as_text")]
    pub confirmed_flush: Option<Lsn>,
    /// The server keeps WAL from this position on.
    #[serde(serialize_with = "as_text")]
    pub restart_lsn: Option<Lsn>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub wal_status: Option<String>,
    /// The size of the WAL that the server keeps for the slot.
    pub retained_bytes: Option<u64>,
    /// The age, in transactions, of the catalog that the slot needs. Dead rows of the catalog cannot be removed if
    /// they are younger.
    pub catalog_age: Option<u32>,
    /// How much more WAL can be written before the slot may be lost. Only with `max_slot_wal_keep_size`.
    pub safe_wal_size: Option<i64>,
    /// Why the slot was invalidated (PostgreSQL 17 and later).
    pub invalidation_reason: Option<String>,
    /// Whether the slot is copied to standbys (17 and later).
    pub failover: Option<bool>,
    /// Whether the slot is such a copy, which the standby updates from the primary (17 and later).
    pub synced: Option<bool>,
    /// Since when nobody reads the slot (17 and later).
    pub inactive_since: Option<String>,
    /// Slots of standbys that must receive each event first, but that nobody reads (17 and later).
    pub waits_for: Option<String>,
}

impl SlotState {
    /// Returns how to keep a failover from losing events of this slot; `None` if standbys copy it already.
    #[must_use]
    pub fn failover_remedy(&self) -> Option<String> {
        match self.failover {
            Some(true) => None,
            Some(false) => Some(format!(
                "stop the relay and run: psql 'replication=database dbname={}' -c 'ALTER_REPLICATION_SLOT {} (FAILOVER \
                 true)'; then set sync_replication_slots = on on the standby",
                self.database.as_deref().unwrap_or_default(),
                self.name
            )),
            None => Some(
                "set postgres.on_gap = \"catch-up\": then the relay publishes the missing events from the table; \
                 PostgreSQL 17 can copy slots"
                    .to_owned(),
            ),
        }
    }

    /// Reads a row of [`select`].
    pub(crate) fn from_row(row: &SimpleQueryRow) -> Self {
        Self::from_columns(|column| optional(row, column))
    }

    /// Reads the value of [`packed`].
    pub(crate) fn unpack(packed: &str) -> Self {
        Self::from_columns(|column| {
            let (_, value) = COLUMNS.into_iter().zip(packed.split(SEPARATOR)).find(|(name, _)| *name == column)?;
            (!value.is_empty()).then(|| value.to_owned())
        })
    }

    fn from_columns(value: impl Fn(&'static str) -> Option<String>) -> Self {
        let parsed = |column| value(column).and_then(|text| text.parse().ok());
        let yes = |column| value(column).map(|text| matches!(text.as_str(), "true" | "t"));
        Self {
            name: value("slot_name").unwrap_or_default(),
            plugin: value("plugin"),
            database: value("database"),
            temporary: yes("temporary") == Some(true),
            two_phase: yes("two_phase") == Some(true),
            active_pid: value("active_pid").and_then(|text| text.parse().ok()),
            confirmed_flush: parsed("confirmed_flush_lsn"),
            restart_lsn: parsed("restart_lsn"),
            wal_status: value("wal_status"),
            retained_bytes: value("retained_bytes").and_then(|text| text.parse().ok()),
            catalog_age: value("catalog_age").and_then(|text| text.parse().ok()),
            safe_wal_size: value("safe_wal_size").and_then(|text| text.parse().ok()),
            invalidation_reason: value("invalidation_reason"),
            failover: yes("failover"),
            synced: yes("synced"),
            inactive_since: value("inactive_since"),
            waits_for: value("waits_for"),
        }
    }

    /// Returns the fault of a slot that cannot be used, even if nobody reads it.
    pub(crate) fn unusable(&self, database: &str) -> Option<Fault> {
        let name = &self.name;
        let drop = format!("SELECT pg_drop_replication_slot({});", quote_literal(name));
        if self.plugin.as_deref() != Some("pgoutput") {
            let found = self.plugin.as_deref().unwrap_or("no plugin (a physical slot)");
            let message = format!("slot {name:?}: expected the plugin pgoutput, found {found}");
            let mut hint =
                hint!("choose another postgres.slot, or, if nobody needs this slot ({DROP_SLOT_WARNING}), {drop}");
            if self.plugin.is_some() && self.database.as_deref() == Some(database) {
                let copy = suffixed(name, "_pgoutput");
                hint = hint!(
                    "{} to keep its position instead, copy it, and later drop the original unless it has a reader: \
                     SELECT pg_copy_logical_replication_slot('{name}', '{copy}', false, 'pgoutput'); then {}",
                    hint,
                    Hint::from(Init).with_slot(&copy, None)
                );
            }
            return Some(Fault::new(SLOT_PLUGIN, message).hint(hint));
        }
        if self.database.as_deref() != Some(database) {
            let found = self.database.as_deref().unwrap_or("none");
            let message = format!("slot {name:?}: expected the database {database:?}, found {found:?}");
            return Some(
                Fault::new(SLOT_DATABASE, message).hint("choose another postgres.slot, or connect to that database"),
            );
        }
        if self.synced == Some(true) {
            let message = format!(
                "slot {name:?} is a standby's copy of the primary's slot; it can be read only after the standby is \
                 promoted"
            );
            return Some(Fault::acting(STANDBY, Action::Retry, message).hint("connect to the primary"));
        }
        if let Some(fault) = self.invalidated() {
            return Some(fault);
        }
        if self.two_phase {
            let message =
                format!("slot {name:?} sends transactions when they are prepared, even if they are rolled back later");
            return Some(
                Fault::new(SLOT_TWO_PHASE, message)
                    .hint(hint!("replace it ({DROP_SLOT_WARNING}): {drop} and {}", Init)),
            );
        }
        None
    }

    /// Returns the fault of a slot whose events are delayed, because the server waits for a standby.
    #[must_use]
    pub fn held_up(&self) -> Option<Fault> {
        let standbys = self.waits_for.as_ref()?;
        let what = format!(
            "the server sends events of slot {:?} only after a standby has received them, but nobody reads the \
             standby's slot {standbys}",
            self.name
        );
        Some(Fault::new(SLOT_WAITS, what).hint(
            "start the standby, or remove it from synchronized_standby_slots: ALTER SYSTEM \
             SET synchronized_standby_slots = ''; SELECT pg_reload_conf();",
        ))
    }

    /// Returns the fault of a slot whose WAL was removed. A standby's copy has no such fault, because the standby
    /// creates it again.
    #[must_use]
    pub fn invalidated(&self) -> Option<Fault> {
        let reason = match (&self.invalidation_reason, self.wal_status.as_deref()) {
            _ if self.synced == Some(true) => return None,
            (Some(reason), _) => reason.as_str(),
            (None, Some("lost")) => "wal_status is lost",
            _ => return None,
        };
        let name = &self.name;
        let at = self.confirmed_flush.map_or_else(|| "an unrecorded position".to_owned(), |lsn| lsn.to_string());
        let message = format!("slot {name:?} was invalidated ({reason}); events committed since {at} are not in it");
        let hint = hint!(
            "unless it belongs to another program: SELECT pg_drop_replication_slot({}); then {}, \
             and publish the missing events from the table",
            quote_literal(name),
            command("slot create")
        );
        Some(Fault::new(SLOT_INVALIDATED, message).hint(hint))
    }
}

/// Returns the query for slots. Columns that a version does not have are NULL. After a promotion, copied slots are
/// still marked as `synced`, which has no meaning on a primary.
pub(crate) fn select(condition: &str) -> String {
    format!(
        "SELECT s.slot_name, s.plugin, s.database, s.temporary, s.two_phase, s.active_pid, s.confirmed_flush_lsn, \
         s.restart_lsn, s.wal_status, s.safe_wal_size, age(s.catalog_xmin) AS catalog_age, \
         pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END, \
           s.restart_lsn)::bigint AS retained_bytes, \
         to_jsonb(s)->>'invalidation_reason' AS invalidation_reason, to_jsonb(s)->>'failover' AS failover, \
         CASE WHEN pg_is_in_recovery() THEN to_jsonb(s)->>'synced' \
         ELSE replace(to_jsonb(s)->>'synced', 'true', 'false') END AS synced, \
         to_jsonb(s)->>'inactive_since' AS inactive_since, \
         CASE WHEN to_jsonb(s)->>'failover' = 'true' AND NOT pg_is_in_recovery() THEN ( \
           SELECT string_agg(w.name, ', ') \
           FROM unnest(string_to_array(current_setting('synchronized_standby_slots', true), ',')) AS n(name), \
           trim(BOTH ' \"' FROM n.name) AS w(name) LEFT JOIN pg_replication_slots p ON p.slot_name = w.name \
           WHERE w.name <> '' AND NOT coalesce(p.active, false)) END AS waits_for \
         FROM pg_replication_slots s WHERE {condition} ORDER BY 1"
    )
}

/// Returns a query for one slot, packed into one text value. This saves traffic: the row description would be five
/// times as long as the values.
pub(crate) fn packed(name: &str) -> String {
    format!("SELECT concat({}) FROM ({}) slot", COLUMNS.join(&format!(", '{SEPARATOR}', ")), select(&named(name)))
}

/// Returns the condition for one slot.
pub(crate) fn named(name: &str) -> String {
    format!("s.slot_name = {}", quote_literal(name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing fault fails the test")]
mod tests {
    use super::*;

    fn slot() -> SlotState {
        SlotState {
            name: "w".into(),
            plugin: Some("pgoutput".into()),
            database: Some("shop".into()),
            temporary: false,
            two_phase: false,
            active_pid: None,
            confirmed_flush: Some(Lsn(16)),
            restart_lsn: Some(Lsn(8)),
            wal_status: Some("reserved".into()),
            retained_bytes: Some(0),
            catalog_age: Some(1),
            safe_wal_size: None,
            invalidation_reason: None,
            failover: None,
            synced: None,
            inactive_since: None,
            waits_for: None,
        }
    }

    #[test]
    fn each_reason_against_a_slot_has_its_code() {
        let why = |slot: SlotState| slot.unusable("shop").map(|fault| fault.code);
        assert_eq!(why(slot()), None);
        assert_eq!(why(SlotState { plugin: None, ..slot() }), Some(SLOT_PLUGIN));
        assert_eq!(why(SlotState { plugin: Some("test_decoding".into()), ..slot() }), Some(SLOT_PLUGIN));
        assert_eq!(why(SlotState { database: Some("x".into()), ..slot() }), Some(SLOT_DATABASE));
        assert_eq!(why(SlotState { two_phase: true, ..slot() }), Some(SLOT_TWO_PHASE));
        assert_eq!(why(SlotState { wal_status: Some("lost".into()), ..slot() }), Some(SLOT_INVALIDATED));
        // The standby creates its copy again.
        let copy = SlotState { wal_status: Some("lost".into()), synced: Some(true), ..slot() };
        let fault = copy.unusable("shop").unwrap();
        assert_eq!((fault.code, fault.action), (STANDBY, Action::Retry));
        assert!(copy.invalidated().is_none());
    }

    #[test]
    fn an_invalidated_slot_is_a_gap_that_names_reason_and_position() {
        let fault = SlotState { invalidation_reason: Some("idle_timeout".into()), ..slot() }.unusable("shop").unwrap();
        assert_eq!(fault.action, Action::Gap);
        assert_eq!(
            fault.message,
            "slot \"w\" was invalidated (idle_timeout); events committed since 0/10 are not in it"
        );
    }
}

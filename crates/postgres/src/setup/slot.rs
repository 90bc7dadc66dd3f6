//! Replication slots: read, create, advance, drop.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::SimpleQueryRow;
use waljet_event::Lsn;
use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::{Action, Fault, Invocation, command};
use waljet_pipeline::as_text;

use crate::connect::control::{Control, flag, optional, text};
use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::connect::settings::STATEMENT_TIMEOUT;
use crate::error;
use crate::error::{
    SILENT, SLOT_ACTIVE, SLOT_ADVANCE, SLOT_BLOCKED, SLOT_DATABASE, SLOT_INVALIDATED, SLOT_MISSING, SLOT_NAME,
    SLOT_PLUGIN, SLOT_TWO_PHASE, SLOT_WAITS, STANDBY, UNSUPPORTED,
};
use crate::setup::held_back;
use crate::setup::held_back::WalHolder;
use crate::sql::{SEPARATOR, quote_ident, quote_literal, suffixed};

/// The default time to wait for older transactions when a slot is created.
pub const DEFAULT_CREATE_WAIT: Duration = Duration::from_secs(10);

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
    /// The age, in transactions, of the catalogue that the slot needs. Dead rows of the catalogue cannot be removed if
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

/// The result of moving a slot forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advanced {
    /// The position before.
    pub from: Lsn,
    /// The position now. The server does not send events between the two any more.
    pub to: Lsn,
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
            let mut hint = format!("choose another postgres.slot, or, if nobody needs what it has not sent, {drop}");
            if self.plugin.is_some() && self.database.as_deref() == Some(database) {
                let copy = suffixed(name, "_pgoutput");
                hint.push_str(&format!(
                    " to keep its position instead: SELECT pg_copy_logical_replication_slot('{name}', '{copy}', \
                     false, 'pgoutput'); then {}",
                    Invocation { slot: Some(copy.clone()), ..Invocation::current() }.remedy(Init)
                ));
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
            return Some(Fault::new(SLOT_TWO_PHASE, message).hint(format!("{drop} and {Init}")));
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
        let hint = format!(
            "SELECT pg_drop_replication_slot({}); then {}, and publish the missing events from the table",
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

/// Returns a query for one slot as one text. The description of its columns would be five times as long as their values.
pub(crate) fn packed(name: &str) -> String {
    format!("SELECT concat({}) FROM ({}) slot", COLUMNS.join(&format!(", '{SEPARATOR}', ")), select(&named(name)))
}

/// Returns the condition for one slot.
pub(crate) fn named(name: &str) -> String {
    format!("s.slot_name = {}", quote_literal(name))
}

/// Checks that PostgreSQL accepts a name for a slot.
///
/// # Errors
///
/// The name is empty or too long, or contains another character.
pub fn validate_name(name: &str) -> Result<(), Fault> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if (1..=63).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    let message = format!("expected a slot name of 1 to 63 lower-case letters, digits and underscores, found {name:?}");
    Err(Fault::new(SLOT_NAME, message).hint("correct postgres.slot"))
}

/// Reads one slot.
pub fn show<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<Option<SlotState>, Fault>> {
    Box::pin(async move { read(&Control::connect(options).await?, name).await })
}

/// Returns whether a transaction was ever decoded from a slot. The server forgets this when it crashes.
pub fn was_read<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let name = quote_literal(name);
        let sql =
            format!("SELECT total_txns FROM pg_stat_replication_slots WHERE slot_name = {name} AND total_txns > 0");
        Ok(!Control::connect(options).await?.rows("read the statistics of the slot", &sql).await?.is_empty())
    })
}

/// Reads all slots of the server.
pub fn list(options: &ConnectOptions) -> BoxFuture<'_, Result<Vec<SlotState>, Fault>> {
    Box::pin(async move {
        let rows = Control::connect(options).await?.rows("read the slots", &select("true")).await?;
        Ok(rows.iter().map(SlotState::from_row).collect())
    })
}

/// Reads what keeps WAL on the server, besides the reader of a slot: old transactions, and slots that nobody reads.
pub fn held_back<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<Vec<WalHolder>, Fault>> {
    Box::pin(async move { held_back::read(&Control::connect(options).await?, name).await })
}

pub(crate) async fn read(control: &Control, name: &str) -> Result<Option<SlotState>, Fault> {
    let rows = control.rows(&format!("read slot {name:?}"), &select(&named(name))).await?;
    Ok(rows.first().map(SlotState::from_row))
}

/// Creates a `pgoutput` slot. Waits for older transactions, at most for `wait`.
///
/// # Errors
///
/// The slot already exists, or an older transaction did not end. The fault names this transaction, and no slot is
/// created.
pub fn create<'a>(
    options: &'a ConnectOptions,
    name: &'a str,
    failover: Failover,
    wait: Duration,
) -> BoxFuture<'a, Result<SlotState, Fault>> {
    Box::pin(async move {
        validate_name(name)?;
        let control = Control::connect(options).await?;
        create_with(&control, options, name, failover, wait).await
    })
}

/// Returns the key of the advisory lock that the catch-up of a slot holds, as SQL.
pub(crate) fn catch_up_key(name: &str) -> String {
    format!("hashtextextended({}, 0)", quote_literal(&format!("catch-up of slot {name}")))
}

/// Whether a slot is copied to standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    /// It is not copied.
    Off,
    /// Standbys copy it (PostgreSQL 17 and later).
    On,
}

pub(crate) async fn create_with(
    control: &Control,
    options: &ConnectOptions,
    name: &str,
    failover: Failover,
    wait: Duration,
) -> Result<SlotState, Fault> {
    if failover == Failover::On && control.version < 170_000 {
        let message = format!("failover slots need PostgreSQL 17, found {}", control.version_text);
        return Err(Fault::new(UNSUPPORTED, message));
    }
    let context = format!("create slot {name:?}");
    let pid = text(&control.row("read the session's pid", "SELECT pg_backend_pid() AS pid").await?, "pid").to_owned();
    let millis = wait.as_millis().max(1).to_string();
    // A time limit applies from the next message on, so this is a separate message.
    control.set(&[("statement_timeout", &millis), ("lock_timeout", &millis)]).await?;
    let sql = create_statement(name, failover);
    let creating = control.rows_within(&context, &sql, wait + Duration::from_secs(5));
    tokio::pin!(creating);
    // The server shows the blocking transaction only during the wait.
    let (blocker, created) = tokio::select! {
        created = &mut creating => (None, created),
        () = sleep(wait / 2) => tokio::join!(find_blocker(options, &pid), &mut creating),
    };
    let usual = STATEMENT_TIMEOUT.as_millis().to_string();
    control.set(&[("statement_timeout", &usual), ("lock_timeout", &usual)]).await?;
    if let Err(fault) = created {
        return Err(match blocker {
            Some((who, end)) => Fault::acting(
                SLOT_BLOCKED,
                Action::Halt,
                format!("could not {context} within {} s: {who} was already open", wait.as_secs_f32()),
            )
            .hint(end)
            .cause(fault),
            None => Fault { action: Action::Halt, ..blocked(control, &context, wait, fault).await },
        });
    }
    read(control, name).await?.ok_or_else(|| missing(name))
}

/// Returns the fault for a slot that could not be created. After a time-out, it names the transaction that must end
/// first.
pub(crate) async fn blocked(control: &Control, context: &str, limit: Duration, fault: Fault) -> Fault {
    if fault.code != SILENT && !ServerError::is_time_limit(&fault) {
        return fault;
    }
    let what = format!("could not {context} within {} s", limit.as_secs_f32());
    if control.standby {
        let what = format!("{what}: the server is a standby and waits until the primary reports its open transactions");
        return Fault::new(STANDBY, what)
            .hint("connect to the primary; or run there: SELECT pg_log_standby_snapshot();")
            .cause(fault);
    }
    match held_back::oldest_transaction(control).await {
        Some(WalHolder { what: holder, remedy }) => {
            Fault::new(SLOT_BLOCKED, format!("{what}: this must end first: {holder}")).hint(remedy).cause(fault)
        }
        None => Fault::new(SLOT_BLOCKED, format!("{what}: an older transaction was open")).cause(fault),
    }
}

/// How long a slot exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotLifetime {
    /// Until somebody drops it. It has this name.
    Kept(String, Failover),
    /// Until the end of its session.
    Temporary,
}

/// Returns the replication command that creates a slot and exports a snapshot of the transactions before it.
pub(crate) fn export_command(slot: &SlotLifetime, version: u32) -> String {
    let (name, failover) = match slot {
        SlotLifetime::Kept(name, failover) => (quote_ident(name), *failover),
        SlotLifetime::Temporary => (format!("{} TEMPORARY", temporary_name("catch_up")), Failover::Off),
    };
    match failover {
        Failover::On => format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)"),
        Failover::Off if version >= 150_000 => {
            format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput (SNAPSHOT 'export')")
        }
        Failover::Off => format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput EXPORT_SNAPSHOT"),
    }
}

/// The number of random letters in the name of a temporary slot.
const NAME_LETTERS: usize = 12;

/// Returns a new name for a temporary slot.
pub(crate) fn temporary_name(purpose: &str) -> String {
    let letters = std::iter::repeat_with(fastrand::lowercase).take(NAME_LETTERS);
    format!("waljet_{purpose}_{}", letters.collect::<String>())
}

/// Returns the statement that creates a slot.
pub(crate) fn create_statement(name: &str, failover: Failover) -> String {
    let more = if failover == Failover::On { ", failover => true" } else { "" };
    format!("SELECT pg_create_logical_replication_slot({}, 'pgoutput', false, false{more})", quote_literal(name))
}

async fn find_blocker(options: &ConnectOptions, pid: &str) -> Option<(String, String)> {
    let sql = format!(
        "SELECT b.pid, a.application_name, a.xact_start, \
         (SELECT p.gid FROM pg_prepared_xacts p ORDER BY p.prepared LIMIT 1) AS gid \
         FROM unnest(pg_blocking_pids({pid})) AS b(pid) LEFT JOIN pg_stat_activity a ON a.pid = b.pid LIMIT 1"
    );
    let control = Control::connect(options).await.ok()?;
    let row = control.rows("find the transaction that blocks the slot", &sql).await.ok()?.into_iter().next()?;
    let pid = text(&row, "pid");
    // A prepared transaction has no session.
    if pid == "0" {
        let gid = text(&row, "gid");
        return Some((
            format!("the prepared transaction {gid:?}"),
            format!("COMMIT PREPARED or ROLLBACK PREPARED {}", quote_literal(gid)),
        ));
    }
    let of = optional(&row, "application_name").filter(|name| !name.is_empty());
    let who =
        of.map_or_else(|| format!("a transaction of pid {pid}"), |name| format!("a transaction of pid {pid} ({name})"));
    Some((who, format!("wait for it, or SELECT pg_terminate_backend({pid});")))
}

/// Drops a slot.
///
/// # Errors
///
/// The slot does not exist, or a session reads it. The fault names this session.
pub fn drop<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let control = Control::connect(options).await?;
        let state = read(&control, name).await?.ok_or_else(|| missing(name))?;
        if let Some(pid) = state.active_pid {
            return Err(active(&control, name, pid, Action::Halt).await);
        }
        let sql = format!("SELECT pg_drop_replication_slot({})", quote_literal(name));
        control.rows(&format!("drop slot {name:?}"), &sql).await.map(|_| ())
    })
}

/// Moves a slot's confirmed position forward. The server does not send earlier transactions any more.
///
/// # Errors
///
/// The slot does not exist, a session reads it, or its position is already after `to`.
pub fn advance<'a>(options: &'a ConnectOptions, name: &'a str, to: Lsn) -> BoxFuture<'a, Result<Advanced, Fault>> {
    Box::pin(async move { advance_with(&Control::connect(options).await?, name, to).await })
}

pub(crate) async fn advance_with(control: &Control, name: &str, to: Lsn) -> Result<Advanced, Fault> {
    let state = read(control, name).await?.ok_or_else(|| missing(name))?;
    let from = state.confirmed_flush.unwrap_or(Lsn::ZERO);
    if let Some(pid) = state.active_pid {
        return Err(active(control, name, pid, Action::Halt).await);
    }
    if to < from {
        let message = format!("slot {name:?} cannot be moved back from {from} to {to}");
        return Err(Fault::new(SLOT_ADVANCE, message)
            .hint("choose a position after the current one; a slot cannot send confirmed events again"));
    }
    let sql = format!("SELECT end_lsn FROM pg_replication_slot_advance({}, '{to}')", quote_literal(name));
    // This can take long, because the server reads all WAL up to the new position.
    control.set(&[("statement_timeout", "0")]).await?;
    let rows = control.rows_within(&format!("advance slot {name:?}"), &sql, ADVANCE_TIMEOUT).await?;
    let row = rows.first().ok_or_else(|| error::protocol("it sent no row when a slot was advanced"))?;
    let to = text(row, "end_lsn").parse().map_err(error::protocol)?;
    Ok(Advanced { from, to })
}

/// How long moving a slot may take.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a relay that waits for the slot tries again. Short, so that it takes over soon.
const TAKE_OVER: Duration = Duration::from_millis(500);

/// Returns the fault for a slot that another session reads.
pub(crate) async fn active(control: &Control, name: &str, pid: i32, action: Action) -> Fault {
    read_by(control, name, pid, action).await.0
}

/// Like [`active`], and also returns whether that session has the name of a relay.
pub(crate) async fn read_by(control: &Control, name: &str, pid: i32, action: Action) -> (Fault, bool) {
    let sql = format!(
        "SELECT application_name, application_name = current_setting('application_name') AS is_relay \
         FROM pg_stat_replication WHERE pid = {pid}"
    );
    let row = control.rows("read who uses the slot", &sql).await.ok().and_then(|rows| rows.into_iter().next());
    let of = row.as_ref().and_then(|row| optional(row, "application_name")).filter(|name| !name.is_empty());
    let who = of.map_or_else(|| format!("pid {pid}"), |name| format!("pid {pid} ({name})"));
    let is_relay = row.is_some_and(|row| flag(&row, "is_relay"));
    let hint = if action == Action::Retry && is_relay {
        "nothing has to be done: this relay stands by, and takes over when the other one ends".to_owned()
    } else {
        format!("stop that reader, or SELECT pg_terminate_backend({pid});")
    };
    let fault = Fault::acting(SLOT_ACTIVE, action, format!("slot {name:?} is read by {who}"));
    (fault.hint(hint).retry_within(TAKE_OVER), is_relay)
}

/// Returns the fault for a slot that does not exist.
pub(crate) fn missing(name: &str) -> Fault {
    Fault::new(SLOT_MISSING, format!("slot {name:?} does not exist")).hint(format!(
        "if the relay has run before, {CatchUp} publishes the missing events from the table; if the slot never \
         existed, {Init} creates it"
    ))
}

/// Waits until nobody reads the slot, at most until `deadline`.
pub(crate) async fn released(control: &Control, name: &str, deadline: Instant) -> Result<SlotState, Fault> {
    loop {
        let state = read(control, name).await?.ok_or_else(|| missing(name))?;
        if state.active_pid.is_none() || Instant::now() >= deadline {
            return Ok(state);
        }
        sleep(Duration::from_millis(50)).await;
    }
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

    #[test]
    fn names_that_postgresql_would_refuse_are_refused_before() {
        assert!(validate_name("relay_1").is_ok());
        for name in ["", "Relay", "a-b", "a b", &"x".repeat(64)] {
            assert_eq!(validate_name(name).unwrap_err().code, SLOT_NAME, "{name:?}");
        }
    }
}

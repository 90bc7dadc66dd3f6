//! The state that `waljet serve` keeps in its database: where it runs, and a lease that elects the active NATS store.
//!
//! Each process may have its own NATS server, and so its own *store*: the files with the streams. A consumer served
//! from two stores at once would see two streams. So a process starts its components (*parts*) only while it holds a
//! lease, and all current leases name the same store.
//!
//! The *location* is `serve.name`, or else the database's address, and tells an original from a copy. The *checkpoint*
//! is the relay's stored position, and the *journal* its index of published events. A *gap* means that events may be
//! missing, and a *catch-up* publishes them from the outbox table.
//!
//! [`Served`] has one method for each query that a process needs to start, choose its source, and hold the lease.
//! `waljet.installation` has a row for each slot, with the location in `place`. Its `object_ids` are OIDs that change
//! when a dump is restored. Two further rows have a prefix before the slot's name: `RUN` records that `waljet run` has
//! taken over, and `CONFIRMED` that an operator has declared this database to be the original.

use std::time::Duration;

use serde_json::Value;
use tokio_postgres::SimpleQueryRow;
use waljet_event::Timestamp;
use waljet_fault::{Check, Fault};
use waljet_pipeline::error::{POLL_START, SLOT_MOVED};
use waljet_pipeline::poll::POLLED;

use super::location::{CONFIRMED, OBJECT_IDS, RUN};
use super::{LACKS_KEYS, coverage, earlier_rows};
use crate::connect::control_connection::ControlConnection;
use crate::connect::fence::{Fence, INCARNATION};
use crate::connect::identify::{SYSTEM_ID, TIMELINE};
use crate::connect::lazy_connection::LazyConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::{TOO_MANY_CONNECTIONS, UNAVAILABLE};
use crate::options::SourceOptions;
use crate::setup::check::pooler::shares_sessions;
use crate::setup::check::{check, why_no_slot, why_untried};
use crate::setup::risks::child_tables::ChildTables;
use crate::sql::quote_literal;

/// A lease expires this long after its last renewal.
pub const STORE_LEASE: Duration = Duration::from_secs(4);

/// How often a new installation attempts a replication command before it falls back to polling, and the delay in
/// between. Some proxies just close such a connection, which looks like a temporary fault.
const REPLICATION_ATTEMPTS: u32 = 3;
const REPLICATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The name of the store of all processes with a shared NATS server.
pub const SHARED_STORE: &str = "shared";

/// The `created_at` column in microseconds since 2000, the unit of a [`Timestamp`].
const CREATED_AT: &str = "(extract(epoch FROM created_at - '2000-01-01 00:00+00') * 1e6)::bigint AS created_at";

/// What a process needs to continue an installation without a new setup.
#[derive(Debug)]
pub struct LastStart {
    /// Whether the table is polled.
    pub polls: bool,
    /// See [`InstallationRecord::created_at`].
    pub created_at: Option<Timestamp>,
    /// The [fence](Served::fence) of the database as it is now.
    pub fence: Fence,
}

/// What the database knows about its installation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallationRecord {
    /// Where the installation has run. `None` after `waljet copy`.
    pub place: Option<String>,
    /// Whether the row has come with a restored dump.
    pub is_restored: bool,
    /// If `waljet serve` has created the installation: all rows of the outbox from this time on are published.
    pub created_at: Option<Timestamp>,
}

/// Where the relay gets its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceChoice {
    /// An earlier start has chosen the source.
    Kept {
        /// Whether the table is polled.
        polls: bool,
    },
    /// The installation has lost its slot, and this server allows none, for this reason.
    NoSlotHere(String),
    /// The installation is new, and can have a slot.
    Slot,
    /// The installation is new, and has to poll for this reason.
    Polling(String),
}

/// One process of `waljet serve`, and its session.
#[derive(Debug)]
pub struct Served {
    connect: ConnectOptions,
    /// The name of the checkpoint, as SQL.
    slot: String,
    /// The name of this process, as SQL.
    process: String,
    session: LazyConnection,
}

impl Served {
    /// Creates a session for a process with a name that no other one has; connects to nothing.
    #[must_use]
    pub fn new(mut connect: ConnectOptions, slot: &str, process: &str) -> Self {
        connect.use_one_connection();
        Self {
            session: LazyConnection::common(&connect),
            connect,
            slot: quote_literal(slot),
            process: quote_literal(process),
        }
    }

    /// Returns options whose short requests use the connection of this session.
    #[must_use]
    pub fn options(&self, fence: Option<Fence>) -> ConnectOptions {
        let mut options = self.connect.clone();
        options.fence = fence;
        options
    }

    /// Returns whether this session is certain to have waljet's fixed session settings, given the options of the
    /// components (`parts`). It is not if it logged in before polling was chosen: it then sent the settings only at
    /// login, where a pooler can drop them.
    #[must_use]
    pub fn has_settings_of(&self, parts: &ConnectOptions) -> bool {
        self.connect.pooled || !parts.pooled || parts.is_known_direct
    }

    /// Returns the state of the last start, if that was a completed start of `waljet serve` at this location, and
    /// nothing has happened since that requires a new setup: no restore, no gap, and no `waljet run`.
    pub async fn last_start(&self, location: &str) -> Result<Option<LastStart>, Fault> {
        // An old session may still lead to a server that has been replaced.
        self.session.close().await;
        if !self.has("installation").await? {
            return Ok(None);
        }
        let sql = format!(
            "SELECT publication = '{POLLED}' AS polls, {CREATED_AT}, {INCARNATION}
            FROM waljet.installation i JOIN waljet.checkpoint USING (slot)
            WHERE slot = {} AND {} AND gap IS NULL AND NOT {LACKS_KEYS} AND NOT pg_is_in_recovery()
                AND has_table_privilege('waljet.installation', 'UPDATE')
                AND NOT EXISTS (SELECT FROM waljet.installation WHERE slot = '{RUN}' || i.slot)",
            self.slot,
            self.is_at(location)
        );
        Ok(self.rows("read what the last start has left", &sql).await?.first().map(|row| LastStart {
            polls: flag(row, "polls"),
            created_at: parsed(row, "created_at").ok().map(Timestamp),
            fence: Fence::new(text(row, "incarnation")),
        }))
    }

    /// Opens the connection before it is needed. A fault is ignored, since the next request tries again and reports it.
    pub async fn log_in(&self) {
        if let Ok(control) = self.session.acquire(ControlConnection::connect(&self.connect)).await {
            control.keep_open();
        }
    }

    /// Closes the connection, and returns a session of the same process that shares the connection of its components.
    pub async fn beside_parts(&self, parts: &ConnectOptions) -> Self {
        self.session.close().await;
        self.sharing(parts)
    }

    /// Like [`beside_parts`](Self::beside_parts), and leaves the connection open.
    #[must_use]
    pub fn sharing(&self, parts: &ConnectOptions) -> Self {
        let (slot, process) = (self.slot.clone(), self.process.clone());
        Self { connect: parts.clone(), slot, process, session: LazyConnection::common(parts) }
    }

    /// Reads the record. `None` if `waljet serve` has never run with this database.
    ///
    /// # Errors
    ///
    /// Any fault of the connection. The same holds for all other methods.
    pub async fn record(&self) -> Result<Option<InstallationRecord>, Fault> {
        if !self.has("installation").await? {
            return Ok(None);
        }
        let sql = format!(
            "SELECT place, object_ids <> {OBJECT_IDS} AS is_restored, {CREATED_AT}
            FROM waljet.installation WHERE slot = {}",
            self.slot
        );
        Ok(self.rows("read where the installation runs", &sql).await?.first().map(|row| InstallationRecord {
            place: optional(row, "place"),
            is_restored: flag(row, "is_restored"),
            created_at: parsed(row, "created_at").ok().map(Timestamp),
        }))
    }

    /// Gives a slot without a record the location of another slot, so that other commands know who uses this slot.
    pub async fn inherit_record(&self) -> Result<(), Fault> {
        if !self.has("installation").await? {
            return Ok(());
        }
        let sql = format!(
            "INSERT INTO waljet.installation (slot, place, object_ids)
            SELECT {}, place, object_ids FROM waljet.installation WHERE place IS NOT NULL ORDER BY slot LIMIT 1
            ON CONFLICT DO NOTHING",
            self.slot
        );
        self.rows("store where the installation has run", &sql).await.map(drop)
    }

    /// Stores where the installation runs. `is_new` says that it was created just now.
    pub async fn store_location(&self, location: &str, is_new: bool) -> Result<(), Fault> {
        let sql = format!(
            "INSERT INTO waljet.installation AS i (slot, place, object_ids, created_at)
            VALUES ({}, {}, {OBJECT_IDS}, CASE WHEN {is_new} THEN now() END)
            ON CONFLICT (slot) DO UPDATE SET place = excluded.place, object_ids = excluded.object_ids,
                created_at = coalesce(excluded.created_at, i.created_at)",
            self.slot,
            quote_literal(location)
        );
        let sql = format!("{sql}; DELETE FROM waljet.installation WHERE slot = '{RUN}' || {}", self.slot);
        self.rows("store where the installation runs", &sql).await.map(drop)
    }

    /// Stores the position of a new slot as the first checkpoint. A backup from before the relay's first connection is
    /// then recognized as an installation that has lost its slot, not as a new one. Nothing is stored if a table has
    /// rows, because the catch-up after such a restore would publish those old rows, too.
    pub async fn store_first_checkpoint(&self, source: &SourceOptions) -> Result<(), Fault> {
        let are_empty =
            source.tables.iter().map(|table| format!(" AND NOT EXISTS (SELECT FROM {})", table.name.quoted()));
        let sql = format!(
            "INSERT INTO waljet.checkpoint (slot, system_id, timeline, confirmed_lsn)
            SELECT slot_name, {SYSTEM_ID}, {TIMELINE}, confirmed_flush_lsn FROM pg_replication_slots
            WHERE slot_name = {} AND database = current_database(){} ON CONFLICT DO NOTHING",
            self.slot,
            are_empty.collect::<String>()
        );
        self.rows("store the first checkpoint", &sql).await.map(drop)
    }

    /// Stores a gap if the database was restored from a dump, so that the relay catches up from the tables. After a
    /// restore into the same cluster, the relay could not notice this otherwise, and a surviving slot would send events
    /// that the restored database no longer has.
    pub async fn note_dump(&self) -> Result<(), Fault> {
        let sql = format!(
            "UPDATE waljet.checkpoint c SET gap = format('the database was restored from a dump [%s]',
                CASE publication WHEN '{POLLED}' THEN '{POLL_START}' ELSE '{SLOT_MOVED}' END)
            FROM waljet.installation i WHERE i.slot = {} AND c.slot = i.slot AND object_ids <> {OBJECT_IDS}",
            self.slot
        );
        self.rows("store that the database comes from a dump", &sql).await.map(drop)
    }

    /// Returns the source of an earlier start, or else the best one that the server and the role allow. `with_slot` has
    /// the settings for a slot.
    pub async fn source(&self, with_slot: &SourceOptions) -> Result<SourceChoice, Fault> {
        const CONTEXT: &str = "find out how the outbox is read";
        let slot = &self.slot;
        let mut had_slot = false;
        if self.has("checkpoint").await? {
            let sql = format!("SELECT publication = '{POLLED}' AS polls FROM waljet.checkpoint WHERE slot = {slot}");
            if let Some(checkpoint) = self.rows(CONTEXT, &sql).await?.first() {
                if flag(checkpoint, "polls") {
                    return Ok(SourceChoice::Kept { polls: true });
                }
                had_slot = true;
            }
        }
        let sql =
            format!("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot} AND database = current_database()");
        if !self.rows(CONTEXT, &sql).await?.is_empty() {
            return Ok(SourceChoice::Kept { polls: false });
        }
        // The checkpoint is that of a slot which no longer exists. Keep that source if the slot can be created again.
        if had_slot {
            let reason =
                self.why_no_slot(with_slot, &check(with_slot, &SharedControlConnection::default()).await).await?;
            return Ok(reason.map_or(SourceChoice::Kept { polls: false }, SourceChoice::NoSlotHere));
        }
        Box::pin(self.first_source(with_slot)).await
    }

    /// Chooses the source of a new installation: a slot if a replication command works and the slot would see the
    /// inserts, and otherwise polling.
    async fn first_source(&self, with_slot: &SourceOptions) -> Result<SourceChoice, Fault> {
        for attempt in 1.. {
            let checks = check(with_slot, &SharedControlConnection::default()).await;
            if let Some(reason) = self.why_no_slot(with_slot, &checks).await? {
                return Ok(SourceChoice::Polling(reason));
            }
            // A fault here means that the checks could not even try a replication command.
            match why_untried(checks) {
                None => break,
                Some(fault) if [TOO_MANY_CONNECTIONS, UNAVAILABLE].contains(&fault.code) => return Err(fault),
                Some(fault) if attempt == REPLICATION_ATTEMPTS => return Ok(SourceChoice::Polling(fault.summary())),
                Some(_) => tokio::time::sleep(REPLICATION_RETRY_DELAY).await,
            }
        }
        // A slot would miss the inserts that are redirected to child tables.
        let routed = ChildTables::routed(&ControlConnection::connect(&with_slot.connect).await?, with_slot).await?;
        Ok(routed.map_or(SourceChoice::Slot, |fault| SourceChoice::Polling(fault.message)))
    }

    /// Returns why this server and role cannot use a slot, or `None` if they can.
    async fn why_no_slot(&self, with_slot: &SourceOptions, checks: &[Check]) -> Result<Option<String>, Fault> {
        const CONTEXT: &str = "find out whether a slot can be read";
        let slot = &self.slot;
        if let Some(reason) = checks.iter().find_map(why_no_slot) {
            return Ok(Some(reason.to_owned()));
        }
        for table in &with_slot.tables {
            let sql = format!(
                "SELECT 1 FROM pg_class WHERE oid = {} AND NOT pg_has_role(relowner, 'USAGE')
                    AND NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {})",
                table.name.oid(),
                quote_literal(&with_slot.publication)
            );
            if !self.rows(CONTEXT, &sql).await?.is_empty() {
                return Ok(Some(format!("only the owner of table {} may publish it", table.name)));
            }
        }
        // Slot names are unique in the whole server, so another database may have taken this one. A slot in this
        // database is no obstacle: the leader's catch-up may just have created it.
        let sql = format!(
            "SELECT database FROM pg_replication_slots
            WHERE slot_name = {slot} AND database IS DISTINCT FROM current_database()"
        );
        let taken =
            |row: &SimpleQueryRow| format!("database {:?} has the slot {:?}", text(row, "database"), with_slot.slot);
        Ok(self.rows(CONTEXT, &sql).await?.first().map(taken))
    }

    /// Returns whether the only relay that has used the database is the one with this other checkpoint.
    pub async fn has_only_checkpoint(&self, other: &str) -> Result<bool, Fault> {
        if !self.has("installation").await? {
            return Ok(false);
        }
        let (slot, other) = (&self.slot, quote_literal(other));
        let sql = format!(
            "SELECT 1 FROM waljet.checkpoint HAVING bool_and(slot = {other} AND slot <> {slot}) AND NOT EXISTS (
                SELECT FROM pg_replication_slots WHERE slot_name = {slot} AND database = current_database())"
        );
        Ok(!self.rows("read the names of the checkpoints", &sql).await?.is_empty())
    }

    /// Takes over the position, journal, dead letters and earlier rows of the relay `other`, in one transaction.
    pub async fn continue_checkpoint(&self, other: &str) -> Result<(), Fault> {
        let (slot, other) = (&self.slot, quote_literal(other));
        let tables = ["checkpoint", "round", "journal", "journal_page", "dead_letter", "dead_letter_relay"];
        let mut sql = String::new();
        for table in tables {
            if self.has(table).await? {
                sql.push_str(&format!("UPDATE waljet.{table} SET slot = {slot} WHERE slot = {other};"));
            }
        }
        for table in earlier_rows::TABLES.into_iter().chain([coverage::TABLE]) {
            // Copy and delete, because a relay has no UPDATE privilege on the earlier rows. First remove any record under
            // the new name, which a copy of a database may have inherited.
            if self.has(table).await? {
                sql.push_str(&format!(
                    "DELETE FROM waljet.{table} WHERE slot = {slot};
                    INSERT INTO waljet.{table} SELECT renamed.*
                    FROM waljet.{table} t, jsonb_populate_record(t, jsonb_build_object('slot', {slot})) renamed
                    WHERE t.slot = {other};
                    DELETE FROM waljet.{table} WHERE slot = {other};"
                ));
            }
        }
        self.rows("continue the checkpoint of another relay", &sql).await.map(drop)
    }

    /// Returns a fence that admits sessions until the database is restarted or replaced.
    pub async fn fence(&self) -> Result<Fence, Fault> {
        // An old session may still lead to a server that has been replaced.
        self.session.close().await;
        let rows = self.rows("identify the database", &format!("SELECT {INCARNATION}")).await?;
        Ok(Fence::new(rows.first().map_or("", |row| text(row, "incarnation"))))
    }

    /// Returns whether the address leads to the server itself. It is `false` if that cannot be found out.
    pub async fn is_direct(&self) -> bool {
        // Reuse this process's session, unless it is a pooled one. The test below needs a login that sends settings.
        let own = &self.connect;
        let direct = if own.pooled { own.named(own.application_name()).direct() } else { own.clone() };
        let Ok(control) = direct.acquire().await else { return false };
        // A pooler in session mode may accept the login, and drop its settings.
        let sql = "SELECT FROM pg_settings WHERE name = 'bytea_output' AND source = 'client'";
        let has_settings = control.rows("look for a pooler", sql).await.is_ok_and(|rows| !rows.is_empty());
        if !has_settings {
            return false;
        }
        let Ok(is_shared) = Box::pin(shares_sessions(&control, &direct)).await else { return false };
        control.keep_open();
        !is_shared
    }

    /// Returns a text that changes whenever the journal or its privileges do, so that a standby process can follow the
    /// leader. Returns `None` unless another store has the lease at this location.
    pub async fn leader_progress(&self, store: &str, location: &str) -> Result<Option<String>, Fault> {
        let query = format!(
            "SELECT concat_ws(' ', pg_postmaster_start_time(), (SELECT xmin FROM waljet.journal WHERE slot = {slot}),
                (SELECT max(last_sequence) FROM waljet.journal_page WHERE slot = {slot}),
                ARRAY(SELECT xmin FROM pg_class
                    WHERE oid IN ('waljet.journal'::regclass, 'waljet.journal_page'::regclass))) AS progress
            WHERE {} AND EXISTS (SELECT FROM waljet.store_lease WHERE {})",
            self.is_at(location),
            self.is_lease_of_another(store),
            slot = self.slot,
        );
        let control = self.session.acquire(ControlConnection::connect(&self.connect)).await?;
        let rows = control.cached("read the leases of the stores", "", &query).await?;
        control.keep_open();
        Ok(rows.first().and_then(|row| optional(row, "progress")))
    }

    /// Returns whether a process has a lease for another store.
    pub async fn is_used_by_another(&self, store: &str) -> Result<bool, Fault> {
        let sql = format!("SELECT 1 FROM waljet.store_lease WHERE {}", self.is_lease_of_another(store));
        Ok(!self.rows("read the leases of the stores", &sql).await?.is_empty())
    }

    /// Acquires a lease, unless a process holds one for another store, or the installation belongs to another location.
    pub async fn take_lease(&self, store: &str, location: &str) -> Result<bool, Fault> {
        let Self { slot, process, .. } = self;
        // Delete this process's old lease and all expired ones, and insert a lease unless another store has one. These
        // statements are one request and one transaction, so a process that freezes cannot keep the table lock.
        let sql = format!(
            "LOCK TABLE waljet.store_lease IN SHARE ROW EXCLUSIVE MODE;
            DELETE FROM waljet.store_lease WHERE slot = {slot} AND (process = {process} OR NOT {});
            INSERT INTO waljet.store_lease (process, slot, store, renewed_at)
            SELECT {process}, {slot}, {}, clock_timestamp()
            WHERE NOT EXISTS (SELECT FROM waljet.store_lease WHERE {}) AND {} RETURNING 1",
            is_current(),
            quote_literal(store),
            self.is_lease_of_another(store),
            self.is_at(location),
        );
        Ok(!self.rows("take the lease of the store", &sql).await?.is_empty())
    }

    /// Replaces the settings that other commands read.
    pub async fn store_settings(&self, settings: Option<&Value>) -> Result<(), Fault> {
        let settings = settings.map_or_else(|| "NULL".to_owned(), ascii_literal);
        let sql = format!("UPDATE waljet.installation SET settings = {settings} WHERE slot = {}", self.slot);
        // This process is the leader at its stored location, so a repair's confirmation is no longer needed.
        let sql = format!("{sql}; DELETE FROM waljet.installation WHERE slot = '{CONFIRMED}' || {}", self.slot);
        self.rows("store the settings for other commands", &sql).await.map(drop)
    }

    /// Renews the lease, and stores the process's `state`, if given. An expired lease is renewed too, unless another
    /// process has taken one since. Returns `false` if the lease is lost.
    pub async fn renew_lease(&self, location: &str, state: Option<&Value>) -> Result<bool, Fault> {
        let state = state.map(|state| format!(", state = {}, state_at = clock_timestamp()", ascii_literal(state)));
        let sql = format!(
            "WITH renewed AS (UPDATE waljet.store_lease SET renewed_at = clock_timestamp(){} \
             WHERE process = {} AND {} RETURNING 1) SELECT FROM renewed",
            state.unwrap_or_default(),
            self.process,
            self.is_at(location)
        );
        Ok(!self.repeated("renew the lease of the store", &sql).await?.is_empty())
    }

    /// Ends the lease, so that another process can take over at once.
    pub async fn end_lease(&self) -> Result<(), Fault> {
        let sql = format!("DELETE FROM waljet.store_lease WHERE process = {}", self.process);
        self.rows("end the lease of the store", &sql).await.map(drop)
    }

    /// Copies the timeline of the relay's checkpoint to the installation's record. Returns it only if it replaces a
    /// different one, as after a failover.
    pub async fn new_timeline(&self) -> Result<Option<u32>, Fault> {
        let sql = format!(
            "UPDATE waljet.installation i SET timeline = c.timeline
            FROM waljet.checkpoint c JOIN waljet.installation before USING (slot)
            WHERE i.slot = {} AND c.slot = i.slot AND c.timeline IS DISTINCT FROM i.timeline
            RETURNING CASE WHEN before.timeline IS NOT NULL THEN c.timeline END AS timeline",
            self.slot
        );
        Ok(self.repeated("compare the timelines", &sql).await?.first().and_then(|row| parsed(row, "timeline").ok()))
    }

    /// Returns whether the database's installation belongs to this location.
    pub async fn is_installed_at(&self, location: &str) -> Result<bool, Fault> {
        Ok(self.record().await?.is_some_and(|record| record.place.as_deref() == Some(location) && !record.is_restored))
    }

    /// Returns the SQL condition that the installation is recorded at this location, and was not restored from a dump.
    fn is_at(&self, location: &str) -> String {
        format!(
            "EXISTS (SELECT FROM waljet.installation WHERE slot = {} AND place = {} AND object_ids = {OBJECT_IDS})",
            self.slot,
            quote_literal(location)
        )
    }

    /// Returns the SQL condition for a current lease that names another store.
    fn is_lease_of_another(&self, store: &str) -> String {
        format!("slot = {} AND store <> {} AND {}", self.slot, quote_literal(store), is_current())
    }

    async fn has(&self, table: &str) -> Result<bool, Fault> {
        let sql =
            format!("SELECT 1 FROM pg_class WHERE relnamespace = to_regnamespace('waljet') AND relname = '{table}'");
        Ok(!self.rows("look for the tables of waljet", &sql).await?.is_empty())
    }

    async fn repeated(&self, context: &str, statement: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let control = self.session.acquire(ControlConnection::connect(&self.connect)).await?;
        control.repeated(context, "", &[statement]).await.inspect(|_| control.keep_open())
    }

    async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.session.acquire(ControlConnection::connect(&self.connect)).await?.finish(context, sql).await
    }
}

fn ascii_literal(json: &Value) -> String {
    crate::sql::ascii_json_literal(&json.to_string())
}

/// Returns the condition that a lease has not expired. A timestamp in the future means that the clock was set back.
pub(super) fn is_current() -> String {
    format!("(abs(extract(epoch FROM clock_timestamp() - renewed_at)) < {})", STORE_LEASE.as_secs())
}

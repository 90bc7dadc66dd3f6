//! Inspects and changes all of waljet's state in a database (an *installation*), across its components. This file has
//! the session that the submodules share, and reads the two SQL functions with which `waljet copy` marks a copy.
//!
//! A copy of a database inherits all of that state: positions in the original's stream, waiting events, and the
//! customers' webhook targets. `waljet dev` checks whether another installation [uses](Installation::running_process) a
//! database or [has used](Installation::trace_of_another) it. `waljet copy` [separates](Installation::separate) a copy
//! from its original. Both decide before the schema is upgraded, and must work if only some components have tables.
//! `waljet reset` [removes](Installation::reset) the events of `waljet dev`.

pub mod backfill;
mod catalog;
mod cluster;
mod complete;
mod contents;
pub mod coverage;
mod dropped_outbox;
pub mod earlier_rows;
pub mod existing_rows;
mod first_start;
mod leader;
mod location;
mod mark;
pub mod patterns;
mod processes;
mod relay_states;
mod relays;
mod reset;
mod separate;
pub mod served;
mod traces;

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_schema::{RELAY, State};

pub use self::catalog::catalog_version;
pub use self::cluster::ForeignCheckpoint;
pub use self::complete::is_complete;
pub use self::contents::{Contents, Unfinished};
pub use self::first_start::UnsentCount;
pub use self::leader::{BuiltIn, Leader};
pub use self::location::InstallationLocation;
pub use self::mark::remove_mark;
pub use self::processes::Counted;
pub use self::relay_states::{DEV_CHECKPOINT, RelayState};
pub use self::relays::{RelayRecord, Relays};
pub use self::reset::Pending;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, text};
use crate::options::SourceOptions;
use crate::setup::publication::Published;
use crate::sql::quote_literal;

/// The time in the function `waljet.copied_at`, which only a copy has. It is read from the catalog, so it needs no
/// privilege, and runs no code of the schema's owner.
pub const COPIED_AT: &str = "(SELECT substring(prosrc FROM '''([0-9 :.+-]+)''')::timestamptz FROM pg_proc
    WHERE proname = 'copied_at' AND pronamespace = to_regnamespace('waljet') LIMIT 1)";

/// The creation times of the streams that the original of a copy used, in microseconds since 2000. The array is in the
/// function `waljet.original_streams`, and is read like [`COPIED_AT`].
pub const ORIGINAL_STREAMS: &str = "(SELECT substring(prosrc FROM '[{][0-9,-]*[}]')::bigint[] FROM pg_proc
    WHERE proname = 'original_streams' AND pronamespace = to_regnamespace('waljet') LIMIT 1)";

/// The condition that a restore is in progress: `pg_restore` creates primary keys only after it has loaded the rows.
const LACKS_KEYS: &str = "EXISTS (SELECT FROM pg_class c WHERE relnamespace = to_regnamespace('waljet')
    AND relname IN ('checkpoint', 'consumer_declaration', 'target', 'timer')
    AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p'))";

/// A session for inspecting an installation, with what the catalog contained when the session began.
#[derive(Debug)]
pub struct Installation {
    control: ControlConnection,
    /// The configured name of the slot. For a polling relay, it only names the checkpoint (its stored position).
    slot: String,
    /// The tables of schema `waljet`.
    tables: Vec<String>,
    /// Whether a publication with the default or the configured name exists.
    has_publication: bool,
    /// The version of the relay's part of the schema.
    relay: Option<State>,
    /// Whether `waljet copy` was run in this database, or in the one that it was copied from.
    pub is_copy: bool,
    /// Whether a dump is being restored, so that tables may still be empty.
    pub is_being_restored: bool,
}

impl Installation {
    /// Connects to a database. `source` has the names of slot and publication, and may be that of another database.
    pub async fn open(database: &ConnectOptions, source: &SourceOptions) -> Result<Self, Fault> {
        let control = ControlConnection::connect(database).await?;
        let sql = format!(
            "SELECT {COPIED_AT} IS NOT NULL AS is_copy, {LACKS_KEYS} AS lacks_keys, ({}) AS relay,
                EXISTS (SELECT FROM pg_publication WHERE pubname IN ('waljet', {})) AS has_publication",
            RELAY.query(),
            quote_literal(&source.publication)
        );
        let found = control.row("look for an installation", &sql).await?;
        let mut installation = Self {
            control,
            slot: source.slot.clone(),
            tables: Vec::new(),
            has_publication: flag(&found, "has_publication"),
            relay: State::read(RELAY, text(&found, "relay")),
            is_copy: flag(&found, "is_copy"),
            is_being_restored: flag(&found, "lacks_keys"),
        };
        let tables = "SELECT relname FROM pg_class WHERE relnamespace = to_regnamespace('waljet') AND relkind = 'r'";
        installation.tables = installation.texts(&[], tables).await?;
        Ok(installation)
    }

    /// Connects to the database of the outbox only to read, which also works through a pooler.
    pub async fn inspect(source: &SourceOptions) -> Result<Self, Fault> {
        // With this name, the session is not mistaken for a running waljet process.
        let mut database = source.connect.named("waljet check");
        (database.pooled, database.takes_any_session) = (true, true);
        Box::pin(Self::open(&database, source)).await
    }

    /// Fails if `waljet init` has to upgrade the relay's tables, which every component reads. While a dump is being
    /// restored, their version is not known.
    pub fn require_schema(&self) -> Result<(), Fault> {
        self.relay.as_ref().filter(|_| !self.is_being_restored).and_then(State::too_old).map_or(Ok(()), Err)
    }

    /// Returns whether the server is a standby.
    #[must_use]
    pub fn is_on_standby(&self) -> bool {
        self.control.standby
    }

    /// Returns whether schema `waljet` has a table.
    #[must_use]
    pub fn has(&self, table: &str) -> bool {
        self.tables.iter().any(|name| name == table)
    }

    /// Returns the condition that matches the slots of relays in this database. It excludes the slots of other
    /// programs, and the slot of an original on the same server.
    fn is_slot_of_relay(&self) -> String {
        let recorded = if self.has("checkpoint") { "OR slot_name IN (SELECT slot FROM waljet.checkpoint)" } else { "" };
        let name = quote_literal(&self.slot);
        format!("database = current_database() AND (slot_name = {name} OR starts_with(slot_name, 'waljet') {recorded})")
    }

    /// Lists the permanent slots of relays in this database.
    async fn slots(&self) -> Result<Vec<String>, Fault> {
        let of_relay = self.is_slot_of_relay();
        let sql = format!("SELECT slot_name FROM pg_replication_slots WHERE NOT temporary AND {of_relay} ORDER BY 1");
        self.texts(&[], &sql).await
    }

    /// Returns the first column of a query, without NULL. It is empty if one of the `needed` tables does not exist.
    async fn texts(&self, needed: &[&str], query: &str) -> Result<Vec<String>, Fault> {
        if !needed.iter().all(|table| self.has(table)) {
            return Ok(Vec::new());
        }
        let rows = self.control.rows("inspect waljet's objects in the database", query).await?;
        Ok(rows.iter().filter_map(|row| row.try_get(0).ok().flatten().map(str::to_owned)).collect())
    }
}

/// Returns when `waljet copy` was run in a database, as an SQL value. Older outbox rows belong to the original.
pub async fn copied_at(database: &ConnectOptions) -> Result<Option<String>, Fault> {
    let sql = format!("SELECT {COPIED_AT} AS time");
    let found =
        ControlConnection::connect(database).await?.row("find out whether the database is a copy", &sql).await?;
    Ok(optional(&found, "time").map(|time| format!("{}::timestamptz", quote_literal(&time))))
}

/// Returns the creation times of the streams that the original of a copy used. Empty if the database is not a copy.
pub async fn original_streams(database: &ConnectOptions) -> Result<Vec<Timestamp>, Fault> {
    let sql = format!("SELECT unnest({ORIGINAL_STREAMS}) AS created");
    let rows = ControlConnection::connect(database).await?.rows("read the streams of the original", &sql).await?;
    Ok(rows.iter().filter_map(|row| text(row, "created").parse().ok().map(Timestamp)).collect())
}

/// Returns the publication's row filter for each table. Polling has none.
pub async fn row_filters(source: &SourceOptions) -> Result<Vec<Option<String>>, Fault> {
    if source.polled.is_some() {
        return Ok(Vec::new());
    }
    let published = Published::read(&ControlConnection::connect(&source.connect).await?, source).await?;
    Ok(published.of(source).map(|(membership, _)| membership.filters.clone()).collect())
}

//! Reads how far each relay of a database is, and which tables it publishes. Several relays can read one table, each for
//! its own stream.
//!
//! Only a relay whose checkpoint is in PostgreSQL can be seen.

use serde::Deserialize;
use waljet_fault::Fault;
use waljet_pipeline::poll::POLLED;

use super::coverage;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::flag;
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::protocol;
use crate::options::TableName;
use crate::source::polling::is_owned;

/// The name of the checkpoint of `waljet dev`, whose stream ends with its process.
pub const DEV_CHECKPOINT: &str = "waljet_dev";

const CONTEXT: &str = "look for the relays of the database";

/// A relay, as its checkpoint and its slot show it.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct RelayState {
    /// The relay's `postgres.slot`.
    pub slot: String,
    /// Its stream, once it has connected to NATS.
    pub stream: Option<String>,
    /// When that stream was created, which tells it from a stream of the same name on another server.
    pub stream_created: Option<String>,
    /// The cluster in which the checkpoint was written.
    pub system_id: u64,
    /// The timeline of that cluster.
    pub timeline: u32,
    /// Whether the relay polls.
    pub polls: bool,
    /// Whether its slot exists.
    pub has_slot: bool,
    /// Whether a process reads the slot, or holds the lease.
    pub is_running: bool,
    /// The age of the checkpoint.
    pub age_seconds: f64,
    /// Whether events may be missing from its stream.
    pub has_gap: bool,
    /// A snapshot whose visible rows it has published.
    pub snapshot: Option<String>,
    /// The LSN after which all other rows were committed.
    pub snapshot_after: Option<String>,
    /// The schema and the name of each table that the snapshot applies to.
    covered: Vec<(String, String)>,
    /// The same for the added tables whose rows it has yet to publish.
    added: Vec<(String, String)>,
    /// The same for its patterns.
    patterns: Vec<(String, String)>,
}

impl RelayState {
    /// Reads all relays, in the order of their slots. If `shared` has a connection, it saves a login.
    ///
    /// # Errors
    ///
    /// The role may not read the checkpoints, or any fault of the connection.
    pub async fn all(connect: &ConnectOptions, shared: &SharedControlConnection) -> Result<Vec<Self>, Fault> {
        if let Some(control) = shared.current() {
            return Self::read(&control).await;
        }
        let control = connect.acquire().await?;
        let all = Self::read(&control).await?;
        control.keep_open();
        Ok(all)
    }

    pub(crate) async fn read(control: &ControlConnection) -> Result<Vec<Self>, Fault> {
        let [checkpoint, records] = ["checkpoint", coverage::TABLE].map(|name| TableName::new("waljet", name).oid());
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = {checkpoint} AND attname = 'tables') AS may_poll, \
               pg_relation_size({records}) > 0 AS has_records \
             WHERE {checkpoint} IS NOT NULL AND {records} IS NOT NULL"
        );
        let Some(schema) = control.rows(CONTEXT, &sql).await?.pop() else { return Ok(Vec::new()) };
        let (polled, is_leased) =
            if flag(&schema, "may_poll") { ("tables", is_owned()) } else { ("NULL", "false".to_owned()) };
        let names = |oids: &str| {
            format!(
                "ARRAY(SELECT json_build_array(nspname, relname) FROM pg_class t \
                 JOIN pg_namespace n ON n.oid = relnamespace WHERE t.oid = ANY ({oids}))"
            )
        };
        // Only relays with several tables have records, so other installations need no privilege on them.
        let mut tables = vec!["checkpoint"];
        let records = if flag(&schema, "has_records") {
            tables.push(coverage::TABLE);
            format!("waljet.{}", coverage::TABLE)
        } else {
            "(SELECT '' AS slot, NULL::text AS outbox_name, 0::oid AS outbox, '' AS state WHERE false)".to_owned()
        };
        let added = format!(
            "ARRAY(SELECT outbox FROM {records} r WHERE r.slot = c.slot AND state NOT IN ('covered', 'former', 'pattern') \
             EXCEPT SELECT unnest(oids))"
        );
        // A fingerprint has a word for each table, which begins with the table's OID and a colon. A row whose name has
        // a slash is no relay: it holds a counter for dead letters, or is from the original of a copy.
        let sql = format!(
            "SELECT json_agg(found ORDER BY slot) FROM (SELECT slot, stream, stream_created, system_id, timeline,
                (publication = '{POLLED}') IS TRUE AS polls, slot_name IS NOT NULL AS has_slot,
                active IS TRUE OR {is_leased} AS is_running, extract(epoch FROM now() - updated_at) AS age_seconds,
                gap IS NOT NULL AS has_gap, snapshot, snapshot_after, {} AS covered, {} AS added,
                ARRAY(SELECT to_json(parse_ident(outbox_name)) FROM {records} r WHERE r.slot = c.slot AND state = 'pattern')
                    AS patterns
            FROM waljet.checkpoint c LEFT JOIN pg_replication_slots ON slot_name = slot AND database = current_database(),
                LATERAL (SELECT CASE WHEN publication = '{POLLED}' THEN {polled}::oid[] ELSE ARRAY(
                    SELECT word[1]::oid FROM regexp_matches(publication, '(?:^| )([0-9]+):', 'g') word) END AS oids) listed
            WHERE slot NOT LIKE '%/%' AND slot <> '{DEV_CHECKPOINT}') found",
            names("oids"),
            names(&added)
        );
        let json = control.value_as_owner(CONTEXT, &tables, &sql).await?;
        serde_json::from_str(json.as_deref().unwrap_or("[]")).map_err(protocol)
    }

    /// Returns the tables that the snapshot applies to.
    pub fn covered(&self) -> impl Iterator<Item = TableName> + '_ {
        self.covered.iter().map(|(schema, name)| TableName::new(schema, name))
    }

    /// Returns whether the relay reads a table once it finds it.
    #[must_use]
    pub fn has_pattern_for(&self, table: &TableName) -> bool {
        self.patterns.iter().any(|(schema, name)| TableName::new(schema, name).matches(table))
    }

    /// Returns the added tables whose rows the relay has yet to publish.
    pub fn added(&self) -> impl Iterator<Item = TableName> + '_ {
        self.added.iter().map(|(schema, name)| TableName::new(schema, name))
    }
}

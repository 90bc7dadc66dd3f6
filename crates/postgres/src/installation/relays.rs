//! Finds the relays of a database, for a command whose configured slot may differ from that of the running relay.
//!
//! Each relay has a checkpoint: a row of `waljet.checkpoint` with its position, its stream, and a fingerprint of its
//! publication.

use serde::Deserialize;
use waljet_fault::Fault;
use waljet_pipeline::poll::POLLED;

use super::Installation;
use crate::options::SourceOptions;
use crate::sql::quote_literal;

/// A relay, as its checkpoint shows it.
#[derive(Clone, Debug, Deserialize)]
pub struct RelayRecord {
    /// The relay's `postgres.slot`.
    pub slot: String,
    /// The fingerprint of its publication, or [`POLLED`].
    pub publication: Option<String>,
    /// Whether the relay's publication contains none of the configured tables.
    pub has_other_tables: bool,
    /// Whether its checkpoint names the stream and the source, and, if it polls, the configured tables are set up for
    /// polling.
    pub is_established: bool,
    /// Whether the relay's slot is being read. `None` if it has no slot.
    pub is_active: Option<bool>,
}

/// The relays that matter to one configuration.
#[derive(Clone, Debug, Default)]
pub struct Relays {
    /// The relay of the configured slot.
    pub own: Option<RelayRecord>,
    /// The others that publish to the configured stream.
    pub others: Vec<RelayRecord>,
}

impl RelayRecord {
    /// Returns whether the relay polls the outbox.
    #[must_use]
    pub fn polls(&self) -> bool {
        self.publication.as_deref() == Some(POLLED)
    }
}

impl Relays {
    /// Reads the checkpoints over a connection of its own.
    pub async fn read(source: &SourceOptions, stream: &str) -> Result<Self, Fault> {
        Installation::inspect(source).await?.relays(source, stream).await
    }
}

impl Installation {
    /// Reads the checkpoints.
    pub async fn relays(&self, source: &SourceOptions, stream: &str) -> Result<Relays, Fault> {
        if !self.has("checkpoint") {
            return Ok(Relays::default());
        }
        let tables = format!("ARRAY(SELECT 0::oid UNION ALL SELECT oid FROM {} listed)", source.listed());
        let [slot, stream] = [source.slot.as_str(), stream].map(quote_literal);
        // `tables` lists the OIDs of the configured tables, after the dummy OID 0.
        // - `is_established`: stream and fingerprint are set. If the relay polls, each configured table must also have
        //   the `waljet_xid` trigger.
        // - `has_other_tables`: the fingerprint is neither empty nor that of polling, and names no configured table. It
        //   has a word for each table, which begins with the table's OID and a colon.
        // - `WHERE`: the configured slot, and the relays of the stream, including those whose first checkpoint has no
        //   stream yet. A row whose name has a slash is no relay: it holds a counter for dead letters.
        let sql = format!(
            "SELECT json_agg(found ORDER BY slot) FROM (SELECT slot, publication, active AS is_active,
                (num_nulls(stream, publication) = 0 AND (publication <> '{POLLED}' OR {tables} <@ (
                    ARRAY(SELECT tgrelid FROM pg_trigger WHERE tgname = 'waljet_xid') || 0::oid))) IS TRUE AS is_established,
                (publication NOT IN ('', '{POLLED}')
                    AND NOT string_to_array(regexp_replace(publication, ':[^ ]*', '', 'g'), ' ') && {tables}::text[]) IS TRUE AS has_other_tables
            FROM waljet.checkpoint LEFT JOIN pg_replication_slots ON slot_name = slot AND database = current_database()
            WHERE slot = {slot} OR slot NOT LIKE '%/%' AND coalesce(stream = {stream}, true)) found"
        );
        let all: Vec<RelayRecord> = self.list("look for the relays", &["checkpoint"], &sql).await?;
        let (mut own, others): (Vec<_>, _) = all.into_iter().partition(|relay| relay.slot == source.slot);
        Ok(Relays { own: own.pop(), others })
    }

    /// Lists the slots that a relay could read. It needs no privilege, but they may belong to other programs.
    pub async fn usable_slots(&self) -> Result<Vec<String>, Fault> {
        let is_usable = "plugin = 'pgoutput' AND NOT temporary AND database = current_database()";
        self.texts(&[], &format!("SELECT slot_name FROM pg_replication_slots WHERE {is_usable} ORDER BY 1")).await
    }
}

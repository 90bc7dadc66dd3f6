//! Reads the settings and the status that `waljet serve` stores in its database for commands on other machines.
//!
//! With the built-in NATS server, only one process is active: the leader, which holds a lease in `waljet.store_lease`.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use waljet_fault::Fault;

use super::Installation;
use super::location::RUN;
use super::served::{SHARED_STORE, is_current};
use crate::error::{PRIVILEGE, hint_own_tables, protocol};

/// An installation whose present or last leader has a built-in NATS server.
#[derive(Clone, Debug, Deserialize)]
pub struct BuiltIn {
    /// The leader's `postgres.slot`, which also names its checkpoint (the relay's stored position).
    pub slot: String,
    /// The settings of that process, as JSON. They are missing until it has led for the first time.
    pub settings: Option<String>,
    /// The process that holds the lease, or that ended without releasing it.
    pub leader: Option<Leader>,
}

/// A row of `waljet.store_lease`. Its ages are in seconds, by the database's clock.
#[derive(Clone, Debug, Deserialize)]
pub struct Leader {
    /// Host and process id.
    pub process: String,
    /// Whether the leader's lease is valid.
    pub runs: bool,
    /// The age of the last renewal.
    pub silent_for: f64,
    /// The leader's status, as JSON.
    pub state: Option<String>,
    /// The age of that status.
    pub state_age: Option<f64>,
}

impl BuiltIn {
    /// Returns whether a process has the lease.
    #[must_use]
    pub fn runs(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.runs)
    }
}

impl Installation {
    /// Reads the installations with a built-in NATS server, of all slots.
    pub async fn built_in(&self) -> Result<Vec<BuiltIn>, Fault> {
        // This check lets a role without privileges succeed where `waljet serve` has never run.
        if !self.has("installation") || !self.control.has_had_rows("installation").await? {
            return Ok(Vec::new());
        }
        // Join each installation with its most recently renewed lease. The `WHERE` clause excludes:
        // - a copy of a database, which has no location (`place`);
        // - an installation with an external NATS server: its lease names `SHARED_STORE`, or it has neither a lease nor
        //   settings;
        // - one that `waljet run` has taken over, as a row with the `RUN` prefix records, unless its leader still runs.
        let sql = format!(
            "SELECT json_agg(found ORDER BY slot) FROM (
                SELECT i.slot, i.settings, to_json(leader) AS leader
                FROM waljet.installation i LEFT JOIN LATERAL (
                    SELECT split_part(process, ' ', 1) AS process, store, {} AS runs, state,
                        extract(epoch FROM clock_timestamp() - renewed_at) AS silent_for,
                        extract(epoch FROM clock_timestamp() - state_at) AS state_age
                    FROM waljet.store_lease l WHERE slot = i.slot ORDER BY renewed_at DESC LIMIT 1) leader ON true
                WHERE place IS NOT NULL AND coalesce(store <> '{SHARED_STORE}', i.settings IS NOT NULL)
                    AND (runs OR NOT EXISTS (SELECT FROM waljet.installation WHERE slot = '{RUN}' || i.slot))) found",
            is_current()
        );
        self.list("read the settings and the state of waljet serve", &["installation", "store_lease"], &sql).await
    }

    /// Runs a query that returns a JSON array from these tables of schema `waljet`. A privilege error gets a hint with
    /// the grant.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        what: &str,
        tables: &[&str],
        sql: &str,
    ) -> Result<Vec<T>, Fault> {
        match self.control.value_as_owner(what, tables, sql).await {
            Err(fault) if fault.code == PRIVILEGE => Err(hint_own_tables(
                fault,
                "SELECT",
                &format!("waljet.{}", tables.join(", waljet.")),
                &self.control.role,
            )),
            found => serde_json::from_str(found?.as_deref().unwrap_or("[]")).map_err(protocol),
        }
    }

    /// Returns whether any process with a built-in NATS server runs. Dispatcher and deliverer may read that, too.
    pub async fn runs_built_in(&self) -> Result<bool, Fault> {
        let sql = format!("SELECT slot FROM waljet.store_lease WHERE store <> '{SHARED_STORE}' AND {}", is_current());
        Ok(self.control.value_as_owner("look for waljet serve", &["store_lease"], &sql).await?.is_some())
    }
}

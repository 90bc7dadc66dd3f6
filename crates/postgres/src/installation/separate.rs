//! `waljet copy`: detaches a copy of a database from its original. It marks the database as a copy, removes the
//! original's stream positions, waiting events and slots, and pauses what could act on its own, such as timers.

use std::time::Duration;

use waljet_fault::Fault;
use waljet_schema::{CONSUMERS, Part, RELAY, TIMERS, WEBHOOKS};

use super::{Installation, ORIGINAL_STREAMS};
use crate::connect::control_connection::READ_COMMITTED;
use crate::connect::row::text;
use crate::error::PRIVILEGE;
use crate::setup::install;
use crate::sql::quote_literal;
use crate::timers::pause_all;

const CONTEXT: &str = "separate the copy from its original";

/// How long the statements for one component may take. There can be millions of timers.
const SEPARATE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The tables of relays. Which of them exist depends on the configuration.
const RELAY_TABLES: [&str; 9] = [
    "checkpoint",
    "covered_table",
    "round",
    "journal",
    "journal_page",
    "store_lease",
    "dead_letter",
    "dead_letter_payload",
    "dead_letter_relay",
];

impl Installation {
    /// Separates a copy from its original, in one transaction. First upgrades the schema, because `waljet init` rejects
    /// a copy until it is separated.
    ///
    /// # Errors
    ///
    /// The role cannot act as the owner of the tables, or any fault of the connection.
    pub async fn separate(self) -> Result<(), Fault> {
        for part in install::outdated(&self.control).await? {
            Box::pin(install::upgrade(&self.control, part)).await?;
        }
        let slots = self.slots().await?;
        self.control.begin(CONTEXT, READ_COMMITTED).await?;
        // A deferred trigger would run at the commit, with the privileges of the caller.
        self.control.rows(CONTEXT, "SET LOCAL statement_timeout = 0; SET CONSTRAINTS ALL IMMEDIATE").await?;
        self.run_as_owner(RELAY, &self.mark_and_forget_relays().await?).await?;
        for (part, table, sql) in [
            (CONSUMERS, "consumer", include_str!("separate/consumers.sql")),
            (WEBHOOKS, "target", include_str!("separate/targets.sql")),
            (TIMERS, "timer", &*pause_all()),
        ] {
            if self.has(table) {
                self.run_as_owner(part, sql).await?;
            }
        }
        // A rollback does not bring a slot back, so the slots come last.
        for slot in slots {
            let sql = format!("SELECT pg_drop_replication_slot({})", quote_literal(&slot));
            self.control.rows(&format!("drop slot {slot:?}"), &sql).await?;
        }
        self.control.commit(CONTEXT).await
    }

    /// Returns the statements that mark the database as a copy, and empty the tables of relays.
    async fn mark_and_forget_relays(&self) -> Result<String, Fault> {
        // Add the streams in use to those already recorded. If the command is repeated, the tables that named the
        // original's streams are already empty.
        let stream_times: Vec<String> = self.streams().await?.iter().map(|created| created.0.to_string()).collect();
        let query =
            format!("SELECT now(), {ORIGINAL_STREAMS} || ARRAY[{}]::bigint[] AS streams", stream_times.join(", "));
        let mark = self.control.row(CONTEXT, &query).await?;
        let mut sql = format!(
            "CREATE SCHEMA IF NOT EXISTS waljet;
            CREATE OR REPLACE FUNCTION waljet.copied_at() RETURNS timestamptz
                LANGUAGE sql IMMUTABLE AS $$ SELECT {}::timestamptz $$;
            CREATE OR REPLACE FUNCTION waljet.original_streams() RETURNS bigint[]
                LANGUAGE sql IMMUTABLE AS $$ SELECT {}::bigint[] $$;",
            quote_literal(text(&mark, "now")),
            quote_literal(text(&mark, "streams"))
        );
        let tables: Vec<_> =
            RELAY_TABLES.iter().filter(|name| self.has(name)).map(|name| format!("waljet.{name}")).collect();
        if !tables.is_empty() {
            sql.push_str(&format!("TRUNCATE {};", tables.join(", ")));
        }
        // Without a stored location, `waljet serve` adopts the copy wherever it runs.
        if self.has("installation") {
            sql.push_str("UPDATE waljet.installation SET place = NULL, timeline = NULL;");
        }
        Ok(sql)
    }

    /// Runs statements as the owner of a part (one component's tables) of schema `waljet`, and then resets the role.
    async fn run_as_owner(&self, part: Part, sql: &str) -> Result<(), Fault> {
        let denied =
            || Fault::new(PRIVILEGE, format!("could not act as the owner of part {} of schema waljet", part.name));
        let script = install::usable(&self.control, part).await?.script(sql).ok_or_else(denied)?;
        self.control
            .rows_within(CONTEXT, &format!("{script}\n;SET LOCAL role TO DEFAULT"), SEPARATE_TIMEOUT)
            .await
            .map(drop)
    }
}

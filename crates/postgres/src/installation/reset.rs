//! `waljet reset`: removes all events from the database of `waljet dev`, and keeps what services have set up. In one
//! transaction, it empties the outbox, the timers, the dead letters and the waiting events, and removes the consumers'
//! positions in the stream. The declarations of consumers, the webhook targets and the public event types stay.
//!
//! The checkpoint (the relay's stored position) stays, too, because it shows who owns the database. Its LSN is set to
//! 0/0, which no relay stores. This tells `waljet dev` to start with a new stream.

use std::time::Duration;

use waljet_fault::Fault;
use waljet_schema::LOCK;

use super::Installation;
use crate::connect::control_connection::READ_COMMITTED;
use crate::connect::row::parsed;
use crate::options::TableName;
use crate::sql::quote_literal;

const CONTEXT: &str = "remove the events";

/// How long the statements may take. A copy of production can have millions of rows.
const RESET_TIMEOUT: Duration = Duration::from_secs(3600);

/// The tables that are emptied. `TRUNCATE` would wait for each open transaction that has only read one of them.
const EMPTIED: [&str; 17] = [
    "timer",
    "round",
    "commit_order",
    "journal",
    "journal_page",
    "takeover",
    "earlier_rows",
    "covered_table",
    "dead_letter",
    "inbox",
    "inbox_forgotten",
    "delivery",
    "target_state",
    "target_event",
    "target_recent",
    "target_attempt",
    "target_change",
];

/// Resets `start_after` of the webhook targets, which is a sequence of the old stream. The trigger `complete` would
/// restore the old value, so it is disabled meanwhile.
const RESET_TARGETS: &str = "DO $$ BEGIN
    IF EXISTS (SELECT FROM waljet.target WHERE start_after > 0) THEN
        SET CONSTRAINTS ALL IMMEDIATE;
        ALTER TABLE waljet.target DISABLE TRIGGER complete;
        UPDATE waljet.target SET start_after = 0 WHERE start_after > 0;
        ALTER TABLE waljet.target ENABLE ALWAYS TRIGGER complete;
    END IF;
END $$;";

/// The counts of events in a database that have not been processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// The dead letters of relay, consumers and targets.
    pub dead_letters: u64,
    /// The other events of relay, consumers and targets that wait in the database.
    pub waiting: u64,
    /// The timers.
    pub timers: u64,
}

impl Installation {
    /// Returns whether the database has the configured checkpoint.
    pub async fn has_checkpoint(&self) -> Result<bool, Fault> {
        let sql = format!("SELECT slot FROM waljet.checkpoint WHERE slot = {}", quote_literal(&self.slot));
        Ok(!self.texts(&["checkpoint"], &sql).await?.is_empty())
    }

    /// Returns whether the database was [reset](Self::reset), and no relay has been set up since.
    pub async fn is_reset(&self) -> Result<bool, Fault> {
        let sql = format!("SELECT slot FROM waljet.checkpoint WHERE {}", self.is_blank_checkpoint());
        Ok(!self.texts(&["checkpoint"], &sql).await?.is_empty())
    }

    /// Removes the checkpoint that a reset has left, so that `init` creates a new one.
    pub async fn end_reset(&self) -> Result<(), Fault> {
        let sql = format!("DELETE FROM waljet.checkpoint WHERE {}", self.is_blank_checkpoint());
        self.control.rows("remove the old checkpoint", &sql).await.map(drop)
    }

    /// Counts the dead letters, waiting events and timers.
    pub async fn pending(&self) -> Result<Pending, Fault> {
        // Builds the SQL that adds up the row counts of (table, condition) pairs, skipping tables that do not exist.
        let sum = |counted: &[(&str, &str)]| {
            let each = counted.iter().filter(|(table, _)| self.has(table));
            each.fold("0".to_owned(), |sum, (table, rows)| {
                format!("{sum} + (SELECT count(*) FROM waljet.{table} WHERE {rows})")
            })
        };
        let dead = sum(&[
            ("dead_letter", "open AND state = 'dead'"),
            ("consumer_event", "dead"),
            ("target_event", "state = 'dead'"),
        ]);
        let waiting = sum(&[
            ("dead_letter", "open AND state IN ('parked', 'retry')"),
            ("consumer_event", "NOT dead"),
            ("target_event", "state NOT IN ('dead', 'discarded')"),
        ]);
        let sql = format!("SELECT {dead} AS dead, {waiting} AS waiting, {} AS timers", sum(&[("timer", "true")]));
        let row = self.control.row("count the unfinished events", &sql).await?;
        Ok(Pending {
            dead_letters: parsed(&row, "dead")?,
            waiting: parsed(&row, "waiting")?,
            timers: parsed(&row, "timers")?,
        })
    }

    /// Counts the rows of the outbox tables.
    pub async fn outbox_rows(&self, outbox: &[TableName]) -> Result<u64, Fault> {
        let mut rows = 0;
        for table in self.existing(outbox).await? {
            let sql = format!("SELECT count(*) FROM {table}");
            rows += parsed::<u64>(&self.control.row(&format!("count the rows of {table}"), &sql).await?, "count")?;
        }
        Ok(rows)
    }

    /// Removes all events, in one transaction. No component of `waljet dev` may run meanwhile.
    ///
    /// # Errors
    ///
    /// An open transaction has locked a row, or any fault of the connection. Nothing is changed then.
    pub async fn reset(&self, outbox: &[TableName], stream: &str) -> Result<(), Fault> {
        // Reset the consumers first, which ends their running handlers. Otherwise a handler could commit new rows to a
        // table that was already emptied.
        let mut sql = self.forget_stream_of_consumers(stream);
        if self.has("consumer_discarded") {
            // Delete the waiting events of all consumers, but no further positions: a consumer of another service's
            // stream would otherwise process that whole stream again.
            sql.push_str("DELETE FROM waljet.consumer_event; DELETE FROM waljet.consumer_discarded;");
        }
        if self.has("target") {
            sql.push_str(RESET_TARGETS);
        }
        let own = EMPTIED.iter().filter(|table| self.has(table)).map(|table| format!("waljet.{table}"));
        for table in own.chain(self.existing(outbox).await?) {
            sql.push_str(&format!("DELETE FROM {table};"));
        }
        sql.push_str(&format!(
            "UPDATE waljet.checkpoint SET confirmed_lsn = '0/0', snapshot = NULL, snapshot_after = NULL, gap = NULL,
                stream = NULL, stream_created = NULL, stream_sequence = NULL, stream_event = NULL
            WHERE slot = {}",
            quote_literal(&self.slot)
        ));
        self.in_one_transaction(&sql).await
    }

    /// Returns the name of a consumer that has its position in this stream, if there is one.
    pub async fn consumer_of(&self, stream: &str) -> Result<Option<String>, Fault> {
        let sql =
            format!("SELECT name FROM waljet.consumer WHERE stream = {} ORDER BY 1 LIMIT 1", quote_literal(stream));
        Ok(self.texts(&["consumer"], &sql).await?.pop())
    }

    /// Returns the statements that reset the consumers of a stream, as if no dispatcher had served them yet. A
    /// declaration keeps its identity, so a running worker keeps sending its requests to the right subject.
    fn forget_stream_of_consumers(&self, stream: &str) -> String {
        if !self.has("consumer_declaration") {
            return String::new();
        }
        let stream = quote_literal(stream);
        let of_stream = format!("SELECT id FROM waljet.consumer WHERE stream = {stream}");
        let others = format!("SELECT name FROM waljet.consumer WHERE stream <> {stream}");
        // A handler's transaction holds an advisory lock with the keys `LOCK` and its consumer's id, and may hang. So
        // end those sessions, then take the locks, and then clear everything that refers to the old stream.
        format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks
            WHERE locktype = 'advisory' AND classid = {LOCK} AND objsubid = 2 AND objid::bigint IN ({of_stream})
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
            SELECT pg_advisory_xact_lock({LOCK}, id) FROM ({of_stream}) consumers;
            UPDATE waljet.consumer_declaration
            SET consumer = NULL, accepted_gaps = '{{}}', replays = '{{}}', stream_marks = NULL
            WHERE name NOT IN ({others});
            UPDATE waljet.consumer_type SET counts_after = NULL, unsure_until = NULL WHERE name NOT IN ({others});
            DELETE FROM waljet.consumer_done WHERE consumer IN ({of_stream});
            DELETE FROM waljet.consumer WHERE stream = {stream};"
        )
    }

    async fn in_one_transaction(&self, sql: &str) -> Result<(), Fault> {
        self.control.begin(CONTEXT, READ_COMMITTED).await?;
        let sql = format!("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = '5s'; {sql}");
        self.control.rows_within(CONTEXT, &sql, RESET_TIMEOUT).await?;
        self.control.commit(CONTEXT).await
    }

    /// Returns the quoted names of those tables that exist. Migrations may have dropped the others.
    async fn existing(&self, tables: &[TableName]) -> Result<Vec<String>, Fault> {
        let names: Vec<_> = tables.iter().map(|table| quote_literal(&table.quoted())).collect();
        let sql =
            format!("SELECT name FROM unnest(ARRAY[{}]::text[]) name WHERE to_regclass(name) > 0", names.join(","));
        self.texts(&[], &sql).await
    }

    /// Returns the SQL condition for the configured checkpoint after a reset.
    fn is_blank_checkpoint(&self) -> String {
        format!("slot = {} AND confirmed_lsn = '0/0'", quote_literal(&self.slot))
    }
}

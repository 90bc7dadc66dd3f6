//! Makes sure that the values of the sequence column are in the order of the inserts.
//!
//! Producers cannot set a column that is `GENERATED ALWAYS`. For any other column, a trigger replaces values that were not just drawn.
//! A key cannot be replaced, because the producer relies on it.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, Fault};

use crate::connect::control::{Control, flag, optional, text};
use crate::error::POLL_SEQUENCE;
use crate::options::PolledTable;
use crate::setup::install::create_for_relay;
use crate::sql::{quote_ident, quote_literal};

/// The trigger that replaces values.
const TRIGGER: &str = "waljet_sequence";

/// Creates the functions of the trigger.
const FUNCTIONS: &str = include_str!("sequence.sql");

/// How many rows at each end of the index are compared with the sequence.
const SAMPLE: u32 = 200;

/// The name of the checks.
const NAME: &str = "sequence";

/// A sequence column with its sequence.
pub(super) struct SequenceColumn<'a> {
    table: &'a PolledTable,
    /// The sequence, as SQL.
    sequence: &'a str,
    row: SimpleQueryRow,
}

impl<'a> SequenceColumn<'a> {
    pub(super) async fn read(control: &Control, table: &'a PolledTable, sequence: &'a str) -> Result<Self, Fault> {
        let column = quote_literal(&table.sequence);
        let sql = format!(
            "WITH RECURSIVE tree AS (SELECT {oid} AS oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) \
             SELECT attidentity = 'a' AS always, attidentity = 'd' AS by_default, seqincrement AS step, \
               attname = {id} OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey)) \
                 OR EXISTS (SELECT FROM pg_partitioned_table WHERE partrelid = attrelid AND attnum = ANY (partattrs::int2[])) AS is_key, \
               has_sequence_privilege(s.oid, 'SELECT') AND has_schema_privilege(s.relnamespace, 'USAGE') \
                 AND has_table_privilege(attrelid, 'SELECT') AS readable, \
               (SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM tree JOIN pg_class part USING (oid) \
                WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = part.oid AND tgname = '{TRIGGER}' AND tgenabled IN ('O', 'A') \
                  AND tgargs = convert_to({column}, getdatabaseencoding()) || decode('00', 'hex')) \
                ORDER BY relispartition LIMIT 1) AS unguarded, \
               (SELECT string_agg(DISTINCT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), ', ') \
                FROM pg_class, aclexplode(relacl) WHERE oid = attrelid AND privilege_type = 'INSERT') AS producers, \
               (SELECT count(*) = 2 FROM pg_proc WHERE pronamespace = to_regnamespace('waljet') \
                AND proname IN ('draw_again', 'correct_sequence')) AS has_functions \
             FROM pg_attribute, pg_sequence JOIN pg_class s ON s.oid = seqrelid \
             WHERE attrelid = {oid} AND attname = {column} AND format('%s.%I', s.relnamespace::regnamespace, s.relname) = {name}",
            oid = table.name.oid(),
            id = quote_literal(&table.columns.id),
            name = quote_literal(sequence),
        );
        let row = control.row(&format!("check the sequence column of {}", table.name), &sql).await?;
        Ok(Self { table, sequence, row })
    }

    /// Returns a table or partition that needs the trigger and lacks it, as SQL.
    fn without_trigger(&self) -> Option<String> {
        optional(&self.row, "unguarded").filter(|_| !flag(&self.row, "always") && !flag(&self.row, "is_key"))
    }

    /// Creates the trigger where it is needed. Returns whether anything was changed.
    pub(super) async fn guard(mut self, control: &Control, context: &str) -> Result<bool, Fault> {
        let mut done = Vec::new();
        while let Some(part) = self.without_trigger().filter(|part| !done.contains(part)) {
            if !flag(&self.row, "has_functions") {
                create_for_relay(control, "the functions that correct a sequence column", FUNCTIONS).await?;
            }
            let mut sql = String::new();
            if let Some(producers) = optional(&self.row, "producers").filter(|_| flag(&self.row, "by_default")) {
                sql.push_str(&format!("GRANT USAGE ON SEQUENCE {} TO {producers};", self.sequence));
            }
            // It does not fire for rows that logical replication copies: they keep their order.
            sql.push_str(&format!(
                "CREATE OR REPLACE TRIGGER {TRIGGER} BEFORE INSERT ON {part} FOR EACH ROW \
                 WHEN (waljet.draw_again(NEW.{}, {}::regclass)) EXECUTE FUNCTION waljet.correct_sequence({})",
                quote_ident(&self.table.sequence),
                quote_literal(self.sequence),
                quote_literal(&self.table.sequence)
            ));
            control.rows(context, &sql).await?;
            done.push(part);
            self = Self::read(control, self.table, self.sequence).await?;
        }
        Ok(!done.is_empty())
    }

    /// Returns what speaks against the order of the values. Rows are only read if `may_read` is set.
    pub(super) async fn objection(&self, control: &Control, may_read: bool) -> Result<Option<Check>, Fault> {
        let (PolledTable { name, sequence: column, .. }, sequence) = (self.table, self.sequence);
        let add_column = format!(
            "ALTER TABLE {} ADD COLUMN waljet_seq bigint GENERATED ALWAYS AS IDENTITY; then set outbox.columns.sequence = \"waljet_seq\"",
            name.quoted()
        );
        let (is_open_key, step) = (flag(&self.row, "is_key") && !flag(&self.row, "always"), text(&self.row, "step"));
        if is_open_key && step != "1" {
            let what = format!(
                "sequence {sequence}: expected INCREMENT BY 1, found {step}: producers that draw the values of {name}.{column} in blocks \
                 give later events lower numbers"
            );
            return Ok(Some(Check::fault(NAME, Fault::new(POLL_SEQUENCE, what).hint(add_column))));
        }
        if may_read
            && flag(&self.row, "readable")
            && let Some(fault) = self.behind(control).await?
        {
            return Ok(Some(Check::fault(NAME, fault)));
        }
        let what = format!(
            "producers can set {name}.{column}: events are reordered unless each value is drawn by its insert [{POLL_SEQUENCE}]"
        );
        Ok(if is_open_key {
            Some(Check::warning(NAME, what, add_column))
        } else {
            self.without_trigger()
                .map(|_| Check::warning(NAME, what, "waljet init creates a trigger that corrects them"))
        })
    }

    /// Returns the fault for a sequence that has begun again, as after a move by logical replication.
    async fn behind(&self, control: &Control) -> Result<Option<Fault>, Fault> {
        let (name, sequence) = (&self.table.name, self.sequence);
        let (table, xid, column) = (name.quoted(), quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        let end = |way: &str| format!("(SELECT {column} AS drawn FROM {table} ORDER BY {xid} {way} LIMIT {SAMPLE})");
        // The sequence is read after the snapshot of the rows was taken.
        let sql = format!(
            "SELECT highest, last_value FROM (SELECT max(drawn) AS highest FROM ({} UNION ALL {}) ends) sample, {sequence} \
             WHERE highest > last_value::numeric - (NOT is_called)::int",
            end("ASC"),
            end("DESC")
        );
        let rows = control.rows(&format!("compare {sequence} with the rows of {name}"), &sql).await?;
        Ok(rows.first().map(|row| {
            let what = format!(
                "sequence {sequence} is at {}, but {name} has a row with {}: later events get lower numbers than earlier ones",
                text(row, "last_value"),
                text(row, "highest")
            );
            let fix = format!("SELECT setval({}, max({column})) FROM {table};", quote_literal(sequence));
            Fault::new(POLL_SEQUENCE, what).hint(fix)
        }))
    }
}

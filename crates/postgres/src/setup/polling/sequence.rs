//! Makes sure that the values of a polled table's sequence column are in the order of the inserts. A relay that polls
//! the table, instead of reading a slot, publishes rows in the order of that column.
//!
//! A producer (a service that inserts events) could break the order by supplying its own value. There are three cases:
//!
//! - The column is `GENERATED ALWAYS`. Producers cannot set it, so nothing is needed.
//! - The column is the event id, or part of the primary or partition key. The producer relies on its value, so waljet
//!   can only warn.
//! - For any other column, a trigger replaces each value that the insert did not just get from the sequence.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, Remedy, hint};
use waljet_schema::dollar_quoted;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::error::POLL_SEQUENCE;
use crate::options::PolledTable;
use crate::setup::grant::sequences::Sequences;
use crate::setup::install::create_for_relay;
use crate::sql::{quote_ident, quote_literal};

/// The trigger that replaces values.
const TRIGGER: &str = "waljet_sequence";

/// Creates the functions of the trigger.
pub(super) const FUNCTIONS: &str = include_str!("sequence.sql");

/// How many rows at each end of the index are compared with the sequence.
const SAMPLE_ROWS: u32 = 200;

/// The name of the checks.
const NAME: &str = "sequence";

/// Returns the query for the table with this OID and all its descendants, as `tree (oid)`.
fn with_tree(oid: &str) -> String {
    format!(
        "WITH RECURSIVE tree AS (SELECT {oid} AS oid\n        \
         UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid)"
    )
}

/// Returns the condition that a row of `pg_attribute` is a key, whose values the producer relies on. `id` is SQL for
/// the name of the column with the event id.
fn is_key(id: &str) -> String {
    format!(
        "(attname = {id}
        OR attnum IN (SELECT unnest(conkey) FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p')
        OR attnum IN (SELECT unnest(partattrs::int2[]) FROM pg_partitioned_table WHERE partrelid = attrelid))"
    )
}

/// Returns a `DO` block that turns off the cache of the sequence, and creates the trigger if the column needs it. The
/// block inspects the catalog itself, because `waljet init --print` does not connect.
///
/// An identity column normally needs no privilege on its sequence, but the trigger does. So the block grants `USAGE` to
/// the roles that may insert. The trigger does not fire for rows that logical replication copies: they keep their
/// order.
pub(super) fn sequence_trigger_sql(table: &PolledTable) -> String {
    let body = format!(
        "DECLARE source regclass; col record; producer text; part regclass;
BEGIN
    SELECT oid INTO source FROM ({sequences}) used;
    IF (SELECT seqcache > 1 FROM pg_sequence WHERE seqrelid = source) THEN
        EXECUTE format('ALTER SEQUENCE %s CACHE 1', source);
    END IF;
    SELECT * INTO col FROM pg_attribute WHERE attrelid = {oid}
        AND attname = {column} AND attidentity <> 'a' AND NOT {is_key};
    IF NOT FOUND OR source IS NULL THEN
        RETURN;
    END IF;
    FOR producer IN SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM pg_class, aclexplode(relacl)
        WHERE oid = col.attrelid AND privilege_type = 'INSERT' AND col.attidentity = 'd'
    LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %s TO %s', source, producer);
    END LOOP;
    -- Partitions get the trigger from their table. Tables that inherit from it do not.
    FOR part IN {tree}
        SELECT oid FROM tree JOIN pg_class USING (oid) WHERE oid = col.attrelid OR NOT relispartition
    LOOP
        EXECUTE format('CREATE OR REPLACE TRIGGER {TRIGGER} BEFORE INSERT ON %s FOR EACH ROW '
            'WHEN (waljet.draw_again(NEW.%2$I, %3$L::regclass)) EXECUTE FUNCTION waljet.correct_sequence(%2$L)',
            part, col.attname, source);
    END LOOP;
END",
        sequences = Sequences::OfColumn(table.name.clone(), table.sequence.clone()).query(),
        oid = table.name.oid(),
        column = quote_literal(&table.sequence),
        is_key = is_key(&quote_literal(&table.columns.id)),
        tree = with_tree(&table.name.oid()),
    );
    format!("DO {};", dollar_quoted(&body))
}

/// A sequence column with its sequence.
pub(super) struct SequenceColumn<'a> {
    table: &'a PolledTable,
    /// What the catalog says about the column, its sequence and its trigger. `always` means `GENERATED ALWAYS`, `step`
    /// is the increment, and `unguarded` means that the table or a descendant has no enabled trigger.
    row: SimpleQueryRow,
}

impl<'a> SequenceColumn<'a> {
    /// Reads the columns of tables, each of which comes with the OID of its sequence.
    pub(super) async fn read_all(
        control: &ControlConnection,
        tables: &[(&'a PolledTable, &str)],
    ) -> Result<Vec<Option<Self>>, Fault> {
        let sql = format!(
            "{tree} SELECT attidentity = 'a' AS always, seqincrement AS step, {is_key} AS is_key, \
               format('%s.%I', s.relnamespace::regnamespace, s.relname) AS sequence, \
               has_sequence_privilege(s.oid, 'SELECT') AND has_schema_privilege(s.relnamespace, 'USAGE') \
                 AND has_table_privilege(attrelid, 'SELECT') AS readable, quote_ident(current_user) AS role, \
               EXISTS (SELECT FROM tree WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = tree.oid \
                 AND tgname = '{TRIGGER}' AND tgenabled IN ('O', 'A') \
                 AND tgargs = convert_to(listed.own, getdatabaseencoding()) || decode('00', 'hex'))) AS unguarded \
             FROM pg_attribute, pg_sequence JOIN pg_class s ON s.oid = seqrelid WHERE attrelid = listed.oid \
             AND attname = listed.own AND seqrelid = listed.source::text::oid",
            tree = with_tree("listed.oid"),
            is_key = is_key("listed.id"),
        );
        let listed: Vec<_> =
            tables.iter().map(|(table, oid)| (&table.name, [&*table.sequence, &*table.columns.id, *oid])).collect();
        let rows = control.rows_of_each("check the sequence column", ["own", "id", "source"], listed, &sql).await?;
        Ok(tables.iter().zip(rows).map(|(&(table, _), mut rows)| Some(Self { table, row: rows.pop()? })).collect())
    }

    /// Returns whether the table or a partition needs the trigger and lacks it.
    pub(super) fn lacks_trigger(&self) -> bool {
        flag(&self.row, "unguarded") && !flag(&self.row, "always") && !flag(&self.row, "is_key")
    }

    /// Creates the trigger where it is needed. Returns whether anything was changed.
    pub(super) async fn ensure_trigger(&self, control: &ControlConnection, context: &str) -> Result<bool, Fault> {
        if !self.lacks_trigger() {
            return Ok(false);
        }
        let sql = "SELECT count(*) = 2 AS has_functions FROM pg_proc WHERE pronamespace = to_regnamespace('waljet') \
                   AND proname IN ('draw_again', 'correct_sequence')";
        if !flag(&control.row(context, sql).await?, "has_functions") {
            create_for_relay(control, "the functions that correct a sequence column", FUNCTIONS).await?;
        }
        control.rows(context, &sequence_trigger_sql(self.table)).await.map(|_| true)
    }

    /// Returns a finding if the values may be out of order. Rows are only read if `may_read` is set.
    pub(super) async fn check_order(
        &self,
        control: &ControlConnection,
        may_read: bool,
    ) -> Result<Option<Check>, Fault> {
        let (PolledTable { name, sequence: column, .. }, sequence) = (self.table, text(&self.row, "sequence"));
        let add_column = format!(
            "ALTER TABLE {} ADD COLUMN waljet_seq bigint GENERATED ALWAYS AS IDENTITY; then set \
             outbox.columns.sequence = \"waljet_seq\"",
            name.quoted()
        );
        // Producers can set such a key, and no trigger may correct it.
        let is_settable_key = flag(&self.row, "is_key") && !flag(&self.row, "always");
        let step = text(&self.row, "step");
        if is_settable_key && step != "1" {
            let what = format!(
                "sequence {sequence}: expected INCREMENT BY 1, found {step}: producers that allocate the values of \
                 {name}.{column} in blocks give later events lower numbers"
            );
            return Ok(Some(Check::fault(NAME, Fault::new(POLL_SEQUENCE, what).hint(add_column))));
        }
        if may_read
            && flag(&self.row, "readable")
            && let Some(fault) = self.lagging_sequence_fault(control).await?
        {
            return Ok(Some(Check::fault(NAME, fault)));
        }
        let what = format!(
            "producers can set {name}.{column}: events are reordered unless each insert gets its value from the \
             sequence \
             [{POLL_SEQUENCE}]"
        );
        Ok(if is_settable_key {
            Some(Check::warning(NAME, what, add_column))
        } else if self.lacks_trigger() {
            Some(Check::warning(NAME, what, hint!("{} creates a trigger that corrects them", Init)))
        } else {
            let role = text(&self.row, "role");
            let what = format!("role {role} may not read sequence {sequence}, and would not notice if it restarted");
            let grant = format!("GRANT SELECT ON SEQUENCE {sequence} TO {role};");
            (may_read && !flag(&self.row, "readable"))
                .then(|| Check::warning(NAME, what, grant).asking_for(Remedy::Grant))
        })
    }

    /// Returns the fault for a sequence that has restarted, as happens after a migration by logical replication.
    async fn lagging_sequence_fault(&self, control: &ControlConnection) -> Result<Option<Fault>, Fault> {
        let (name, sequence) = (&self.table.name, text(&self.row, "sequence"));
        let (table, xid, column) = (name.quoted(), quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        let end =
            |way: &str| format!("(SELECT {column} AS drawn FROM {table} ORDER BY {xid} {way} LIMIT {SAMPLE_ROWS})");
        // Compare the sequence with the oldest and the newest rows. It is read after the snapshot of the rows was
        // taken, so a higher value in a row cannot come from a concurrent insert.
        let sql = format!(
            "SELECT highest, last_value FROM (SELECT max(drawn) AS highest FROM ({} UNION ALL {}) ends) sample, \
             {sequence} WHERE highest > last_value::numeric - (NOT is_called)::int",
            end("ASC"),
            end("DESC")
        );
        let rows = control.rows(&format!("compare {sequence} with the rows of {name}"), &sql).await?;
        Ok(rows.first().map(|row| {
            let what = format!(
                "sequence {sequence} is at {}, but {name} has a row with {}: later events get lower numbers than \
                 earlier ones",
                text(row, "last_value"),
                text(row, "highest")
            );
            let fix = format!("SELECT setval({}, max({column})) FROM {table};", quote_literal(sequence));
            Fault::new(POLL_SEQUENCE, what).hint(fix)
        }))
    }
}

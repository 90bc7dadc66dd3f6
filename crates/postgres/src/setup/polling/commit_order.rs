//! The trigger that notes each transaction of a polled table in `waljet.commit_order`.
//!
//! With it, the relay publishes transactions that lock the same row in commit order, finds the few of many tables that
//! have new rows, and can tell whether a dropped table had unread ones.

use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};
use waljet_pipeline::poll::POLLED;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::parsed;
use crate::error::POLL_SEQUENCE;
use crate::options::{SourceOptions, TableName};
use crate::setup::install::change_table_in_use;
use crate::sql::quote_literal;

/// The table of the commit numbers.
pub(crate) const TABLE: &str = "waljet.commit_order";

pub(crate) const TRIGGER: &str = "waljet_commit";

/// Returns the statements that create the trigger. It fires for the first row of a transaction.
pub(super) fn trigger_sql(table: &TableName) -> String {
    format!(
        "CREATE OR REPLACE TRIGGER {TRIGGER} BEFORE INSERT ON {0} FOR EACH ROW\n    \
         WHEN (current_setting('waljet.noted', true) IS DISTINCT FROM {1}::regclass::oid::text)\n    \
         EXECUTE FUNCTION waljet.number_commit();\n\
         ALTER TABLE {0} ENABLE ALWAYS TRIGGER {TRIGGER};",
        table.quoted(),
        quote_literal(&table.quoted())
    )
}

/// Returns the condition that the table with this OID has the trigger.
pub(super) fn has_trigger(oid: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_trigger WHERE tgrelid = {oid} AND tgname = '{TRIGGER}' AND tgenabled IN ('O', 'A'))"
    )
}

/// Returns the fault of a table without the trigger.
pub(super) fn missing_trigger(table: &TableName) -> Fault {
    let what = format!(
        "{table} lacks trigger {TRIGGER}: transactions that insert an event before they lock its aggregate may be \
         published in the wrong order"
    );
    Fault::new(POLL_SEQUENCE, what).hint(hint!("have the table's owner run {}", Init))
}

/// Drops the trigger from the tables of a relay with a slot, unless another relay polls them. Nothing would use or remove
/// the rows that it writes.
pub(crate) async fn drop_triggers(control: &ControlConnection, source: &SourceOptions) -> Result<(), Fault> {
    let context = "remove the trigger of polling";
    let sql = format!(
        "SELECT place - 1 AS index, oid FROM {} listed WHERE oid IN (SELECT tgrelid FROM pg_trigger JOIN pg_class c \
           ON c.oid = tgrelid WHERE tgname = '{TRIGGER}' AND tgparentid = 0 AND pg_has_role(relowner, 'USAGE'))",
        source.listed()
    );
    for row in control.rows(context, &sql).await? {
        let polls = format!(
            "SELECT slot FROM waljet.checkpoint WHERE slot <> {} AND publication = '{POLLED}' AND {}::oid = ANY (tables::oid[])",
            quote_literal(&source.slot),
            parsed::<u32>(&row, "oid")?
        );
        if control.value_as_owner(context, &["checkpoint"], &polls).await?.is_none() {
            let table = source.tables[parsed::<usize>(&row, "index")?].name.quoted();
            change_table_in_use(control, context, &format!("DROP TRIGGER {TRIGGER} ON {table}")).await?;
        }
    }
    Ok(())
}

//! Checks that the publication sends the inserts of each outbox table with all needed columns. Warns of row filters,
//! and of tables that the relay's role may not read.

use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Remedy, hint};

use super::published_operations;
use crate::connect::control_connection::ControlConnection;
use crate::options::{SourceOptions, SourceTable};
use crate::setup::publication::{Membership, Published};
use crate::sql::quote_ident;

pub(super) async fn check(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let published = Published::read(control, options).await?;
    let name = format!("publication {:?}", options.publication);
    if !published.exists() {
        return Ok(published.fault(options).map(|fault| Check::fault(name, fault)).into_iter().collect());
    }
    if options.tables.is_empty() {
        let purpose = if options.patterns.is_empty() { "for logical messages" } else { "and no table is read yet" };
        return Ok(vec![Check::good(name, format!("exists, {purpose}"))]);
    }
    let mut checks = Vec::new();
    let sql = "SELECT FROM pg_class c WHERE oid = listed.oid \
               AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')";
    let readable = control.rows_of_each("read the role's privileges", [], options.each_table(), sql).await?;
    for ((state, table), readable) in published.of(options).zip(readable) {
        checks.extend(check_table(options, &name, state, table, !readable.is_empty()));
    }
    // Collect the tables that are sent. `also`, the operations besides inserts, is the same for all of them.
    let (publication, mut also, mut sent) = (&options.publication, "", Vec::new());
    for (state, table) in published.of(options).filter(|(state, table)| state.fault(publication, &table.name).is_none())
    {
        also = &state.also;
        sent.push(table);
    }
    if !sent.is_empty() {
        checks.extend(published_operations::check(control, options, &sent, also).await?);
    }
    Ok(checks)
}

/// Checks one table. `name` is the name of the checks.
fn check_table(
    options: &SourceOptions,
    name: &str,
    state: &Membership,
    table: &SourceTable,
    may_read: bool,
) -> Vec<Check> {
    let publication = &options.publication;
    let fault = state.fault(publication, &table.name).or_else(|| state.columns_fault(publication, table));
    let table = &table.name;
    if let Some(fault) = fault {
        // A missing table was already reported.
        let is_reported = state.table_fault(table).is_some();
        return if is_reported { Vec::new() } else { vec![Check::fault(name, fault)] };
    }
    let mut checks = vec![Check::good(name, format!("sends inserts into {table}"))];
    if !may_read {
        let role = options.connect.user();
        checks.push(
            Check::warning(
                format!("table {table}"),
                format!(
                    "role {role:?} may not read it, so the relay cannot publish missing rows from the table after a \
                     change of the publication or the loss of the slot"
                ),
                format!(
                    "GRANT USAGE ON SCHEMA {} TO {role}; GRANT SELECT ON {} TO {role};",
                    quote_ident(&table.schema),
                    table.quoted(),
                    role = quote_ident(role)
                ),
            )
            .asking_for(Remedy::Grant),
        );
    }
    if state.allows_exceptions {
        checks.push(Check::warning(
            name,
            format!(
                "is FOR ALL TABLES: if {table} is listed in its EXCEPT clause briefly, or while no relay runs, the \
                 server skips its events without a trace"
            ),
            hint!("never list the table in that clause; {} finds skipped events", command("verify")),
        ));
    }
    if let Some(filter) = &state.filters {
        checks.push(Check::warning(
            name,
            format!("has a row filter, and rows that do not match are never sent: {filter}"),
            state.without_limits(publication, table),
        ));
    }
    checks
}

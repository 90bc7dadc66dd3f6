//! The sequences in the defaults of a table's columns, such as that of a `serial` column. An insert needs `USAGE` on them. An identity
//! column needs no privilege.

use waljet_fault::Fault;

use crate::connect::control::{Control, text};
use crate::options::TableName;
use crate::sql::quote_literal;

/// Returns the sequences of a table; none if the table does not exist.
pub(super) async fn read(control: &Control, table: &TableName) -> Result<Vec<TableName>, Fault> {
    let rows = control.rows(&format!("look for the sequences of {table}"), &query(&table.oid())).await?;
    Ok(rows.iter().map(|row| TableName::new(text(row, "nspname"), text(row, "relname"))).collect())
}

/// Returns a statement that finds the sequences itself, because `waljet init --print` does not connect to the database.
pub(super) fn grant_statement(table: &TableName, role: &str) -> String {
    let body = format!(
        "DECLARE used record; BEGIN -- the sequences in the defaults of columns
    FOR used IN {}
    LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %I.%I TO %I', used.nspname, used.relname, {});
    END LOOP;
END",
        query(&format!("{}::regclass", quote_literal(&table.quoted()))),
        quote_literal(role)
    );
    // A name must not end the body.
    let mut quote = "$$".to_owned();
    while body.contains(&quote) {
        quote.insert(1, '_');
    }
    format!("DO {quote} {body} {quote};")
}

/// Returns the query for schema and name of each sequence. `oid` is SQL.
fn query(oid: &str) -> String {
    format!(
        "SELECT DISTINCT n.nspname, s.relname FROM pg_attrdef a
        JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = a.oid AND d.refclassid = 'pg_class'::regclass
        JOIN pg_class s ON s.oid = d.refobjid AND s.relkind = 'S' JOIN pg_namespace n ON n.oid = s.relnamespace
        WHERE a.adrelid = {oid} ORDER BY 1, 2"
    )
}

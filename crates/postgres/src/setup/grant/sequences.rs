//! Looks up the sequences behind a table's columns, in order to grant privileges on them.

use waljet_fault::Fault;
use waljet_schema::dollar_quoted;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::TableName;
use crate::sql::quote_literal;

/// Some sequences of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sequences {
    /// The sequences in the column defaults, such as for a `serial` column. An insert needs `USAGE` on them. An
    /// identity column needs no privilege.
    InDefaults(TableName),
    /// The sequence of one column, which may be an identity column.
    OfColumn(TableName, String),
}

impl Sequences {
    pub(super) fn table(&self) -> &TableName {
        let (Self::InDefaults(table) | Self::OfColumn(table, _)) = self;
        table
    }

    /// Returns for each entry the sequences on which to grant privileges, or none if its table does not exist. A relay
    /// can work without reading its column's sequence, so that is left out if the connected role may not grant access.
    pub(super) async fn to_grant(control: &ControlConnection, all: &[&Self]) -> Result<Vec<Vec<TableName>>, Fault> {
        // `OFFSET 0` is an optimization fence: it keeps the condition from being applied to relations other than
        // sequences.
        let sql = format!(
            "SELECT * FROM ({} OFFSET 0) used WHERE listed.own = '' OR has_sequence_privilege(oid, 'SELECT WITH GRANT OPTION')",
            select("listed.oid", "(attname = listed.own OR listed.own = '' AND attidentity = '')")
        );
        let mut listed = Vec::new();
        for used in all {
            listed.push((used.table(), [if let Self::OfColumn(_, column) = used { column.as_str() } else { "" }]));
        }
        let all = control.rows_of_each("look for the sequences of a table", ["own"], listed, &sql).await?;
        let name = |row| TableName::new(text(row, "nspname"), text(row, "relname"));
        Ok(all.iter().map(|rows| rows.iter().map(name).collect()).collect())
    }

    /// Returns a statement that finds the sequences itself, because `waljet init --print` does not connect.
    pub(super) fn grant_statement(&self, privileges: &str, role: &str) -> String {
        let body = format!(
            "DECLARE used record; BEGIN -- the sequences of columns
    FOR used IN {}
    LOOP
        EXECUTE format('GRANT {privileges} ON SEQUENCE %I.%I TO %I', used.nspname, used.relname, {});
    END LOOP;
END",
            self.query(),
            quote_literal(role)
        );
        format!("DO {};", dollar_quoted(&body))
    }

    /// Returns the query for `nspname`, `relname` and `oid` of each sequence.
    pub(crate) fn query(&self) -> String {
        let wanted = match self {
            Self::InDefaults(_) => "attidentity = ''".to_owned(),
            Self::OfColumn(_, column) => format!("attname = {}", quote_literal(column)),
        };
        select(&self.table().oid(), &wanted)
    }
}

/// Returns the query for the sequences of the `wanted` columns of the table with this OID. `pg_depend` links a sequence
/// either to a column's default (the first branch of the union), or to an identity column itself (the second).
fn select(oid: &str, wanted: &str) -> String {
    format!(
        "SELECT DISTINCT n.nspname, s.relname, s.oid FROM pg_attribute, LATERAL (
            SELECT refobjid FROM pg_attrdef a JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = a.oid
            WHERE adrelid = attrelid AND adnum = attnum AND refclassid = 'pg_class'::regclass
            UNION SELECT objid FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = attrelid
                AND refobjsubid = attnum AND classid = 'pg_class'::regclass AND deptype = 'i') drawn (oid)
        JOIN pg_class s ON s.oid = drawn.oid AND s.relkind = 'S' JOIN pg_namespace n ON n.oid = s.relnamespace
        WHERE attrelid = {oid}
        AND {wanted} ORDER BY 1, 2"
    )
}

//! Tells the operator why the relay leaves a table out.

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_pipeline::error::{EXISTING_ROWS, SAME_ID};

use super::copies;
use crate::connect::row::parsed;
use crate::error::{COLUMN_MISSING, POLL_XID, PRIVILEGE, PUBLICATION_TABLE, ROW_SECURITY, TABLE_MISSING};
use crate::installation::patterns;
use crate::options::{SourceOptions, TableChanges, TableName, Unread};
use crate::sql::{quote_ident, quote_literal};

/// Returns why a table is left out, and what to do about it.
#[must_use]
pub fn explain(source: &SourceOptions, changes: &TableChanges, table: &TableName, unread: Unread) -> Fault {
    // The table of a new tenant usually lacks the relay's privileges, too.
    let init = match source.patterns.of(table) {
        Some(_) => {
            let init = command(format!("init {}", shell_option("--grant-to", source.connect.user())));
            hint!("as the role that has set up waljet, if it is a member of the table's owner: {}", init)
        }
        None => command("init"),
    };
    let (code, why, advice) = match unread {
        Unread::Dropped => {
            return Fault::new(TABLE_MISSING, format!("table {table} was dropped, and the relay continues without it"))
                .hint("remove it from the configuration");
        }
        Unread::Unpublished => {
            // `init` adds only the tables of a pattern. For another one, it prints what fits the publication.
            let init = match source.patterns.of(table) {
                Some(_) => init,
                None => hint!("run the statement that this command prints: {}", init),
            };
            (PUBLICATION_TABLE, format!("publication {:?} does not send its rows", source.publication), init)
        }
        Unread::Unprepared => (POLL_XID, "it is not set up for polling".to_owned(), init),
        Unread::Unfit => {
            let columns = source.patterns.of(table).map(|pattern| pattern.table.columns.join(", ")).unwrap_or_default();
            let why = format!("it matches a pattern, but lacks one of the columns {columns}");
            (COLUMN_MISSING, why, "add the column; if the table is no outbox, narrow the pattern".into())
        }
        Unread::Rejected => match changes.rejections.iter().find(|rejection| rejection.table == *table) {
            Some(found) => (found.code, found.message.clone(), found.advice.clone().unwrap_or_default()),
            None => (COLUMN_MISSING, "it has failed a check".to_owned(), command("check")),
        },
        Unread::Locked => (
            EXISTING_ROWS,
            "another session has locked it or a table of its pattern, so waljet cannot check its rows".to_owned(),
            "a running relay tries again by itself".into(),
        ),
        Unread::TooMany => return patterns::too_many(&format!("the events of table {table} wait")),
        Unread::Unreadable => {
            let role = source.connect.user();
            let what = format!("the events of table {table} wait, and role {role:?} may not read it");
            return table.hint_select(Fault::new(PRIVILEGE, what), role);
        }
        Unread::Hidden { is_granted } => return hidden(table, source.connect.user(), is_granted),
        Unread::Undecided => (
            EXISTING_ROWS,
            "it has rows from before it was added, and waljet cannot tell whether they have been published".to_owned(),
            hint!(
                "to publish all of them: {}; to publish those that your previous relay has not sent: {}; to publish none: {}",
                command("init --backfill"),
                command("init --backfill --where CONDITION"),
                command("init --skip-existing")
            ),
        ),
        Unread::Copied => (SAME_ID, "its rows have the ids of rows in another table".to_owned(), copies::advice()),
        Unread::Scheduled => (
            EXISTING_ROWS,
            "the relay has yet to pass its excluded rows in the WAL".to_owned(),
            "a running relay then adds the table by itself".into(),
        ),
    };
    Fault::new(code, format!("the events of table {table} wait: {why}")).hint(advice)
}

fn hidden(table: &TableName, role: &str, is_granted: bool) -> Fault {
    let what = format!("the events of table {table} wait: row-level security may hide its rows from role {role:?}");
    let grants = if is_granted { None } else { table.hint_select(Fault::new(PRIVILEGE, ""), role).hint };
    let grants = grants.map(|grants| format!("{grants} ")).unwrap_or_default();
    Fault::new(ROW_SECURITY, what).hint(format!("as a superuser: {grants}ALTER ROLE {} BYPASSRLS;", quote_ident(role)))
}

/// Returns a fault for each of these new tables that will wait because row-level security applies to the relay's `role`,
/// which need not be the connected one.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn hidden_from(source: &SourceOptions, tables: &[&TableName], role: &str) -> Result<Vec<Fault>, Fault> {
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT place - 1 AS index FROM {} listed JOIN pg_class c ON c.oid = listed.oid, pg_roles r \
         WHERE rolname = {} AND relrowsecurity AND NOT rolsuper AND NOT rolbypassrls \
         AND (relforcerowsecurity OR NOT pg_has_role(r.oid, relowner, 'USAGE')) ORDER BY place",
        TableName::listed(tables.iter().copied()),
        quote_literal(role)
    );
    let rows = source.connect.rows("check row-level security", &sql).await?;
    rows.iter().map(|row| Ok(hidden(tables[parsed::<usize>(row, "index")?], role, true))).collect()
}

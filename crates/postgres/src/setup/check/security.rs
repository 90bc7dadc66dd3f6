//! Checks row-level security, which hides rows from the relay's role without an error.

use waljet_fault::{Check, Fault};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::SourceOptions;
use crate::sql::quote_ident;

/// Returns a warning for each outbox table, and each of the relay's own tables, whose rows a policy may hide.
pub(super) async fn check(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let outboxes = format!("c.oid = ANY ({})", options.oids());
    // `row_security` is only on in this session if the policies hide no rows.
    let sql = format!(
        "SELECT format('%I.%I', n.nspname, c.relname) AS name, n.nspname || '.' || c.relname AS shown, \
         CASE WHEN {outboxes} THEN 'outbox' ELSE 'own' END AS kind \
         FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.relkind IN ('r', 'p') AND c.relrowsecurity AND row_security_active(c.oid) \
         AND (current_setting('row_security') = 'off' AND ({outboxes}) OR n.nspname = 'waljet' \
           AND (c.relname = 'checkpoint' OR starts_with(c.relname, 'dead_letter'))) ORDER BY 1"
    );
    let rows = control.rows("check row-level security", &sql).await?;
    let role = options.connect.user();
    let each = rows.iter().map(|row| {
        let (name, shown) = (text(row, "name"), text(row, "shown"));
        let off = format!("ALTER TABLE {name} DISABLE ROW LEVEL SECURITY;");
        let (what, hint) = if text(row, "kind") == "outbox" {
            let what = "commands that read the table, for example a catch-up and the cleanup, may miss rows";
            (what, format!("ALTER ROLE {} BYPASSRLS; or {off}", quote_ident(role)))
        } else {
            ("the relay cannot store its own state there", off)
        };
        let what = format!("row-level security hides rows from role {role:?}: {what}");
        Check::warning(format!("table {shown}"), what, hint)
    });
    Ok(each.collect())
}

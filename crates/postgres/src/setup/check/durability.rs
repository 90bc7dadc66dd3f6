//! Checks for settings with which PostgreSQL can lose a commit whose event is already published.

use waljet_fault::{Check, Fault};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, optional, text};

const NAME: &str = "commits";

/// Reads `fsync` and `synchronous_commit`. This session overrides the latter, so the values of databases and roles are
/// read from the catalog. `reset` is the statement that removes one that turns it off.
const SETTINGS: &str = "SELECT current_setting('fsync') = 'off' AS lacks_fsync, \
    (SELECT format('ALTER ROLE %s%s RESET synchronous_commit;', \
        coalesce(nullif(setrole, 0)::regrole::text, 'ALL'), \
        CASE WHEN setdatabase <> 0 THEN ' IN DATABASE ' || quote_ident(current_database()) END) \
      FROM pg_db_role_setting, unnest(setconfig) setting \
      WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) \
        AND lower(setting) ~ '^synchronous_commit=(off|false|no|0)$' ORDER BY 1 LIMIT 1) AS reset, \
    (SELECT reset_val FROM pg_settings WHERE name = 'synchronous_commit') AS usual";

/// Warns if `fsync` is off, or `synchronous_commit` is off for the server, this database or a role.
pub(super) async fn check(control: &ControlConnection) -> Result<Vec<Check>, Fault> {
    let row = control.row("read how commits are written", SETTINGS).await?;
    let mut checks = Vec::new();
    if flag(&row, "lacks_fsync") {
        let what = "fsync is off: a power cut can lose commits, including those whose events are already published";
        checks.push(Check::warning(NAME, what, "ALTER SYSTEM SET fsync = on; SELECT pg_reload_conf();"));
    }
    let of_server = || "ALTER SYSTEM SET synchronous_commit = on; SELECT pg_reload_conf();".to_owned();
    if let Some(hint) = optional(&row, "reset").or_else(|| (text(&row, "usual") == "off").then(of_server)) {
        let what = "synchronous_commit is off for sessions of this database: a crash can lose their last events";
        checks.push(Check::warning(NAME, what, hint));
    }
    Ok(checks)
}

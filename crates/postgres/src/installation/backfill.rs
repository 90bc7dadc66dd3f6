//! Supports `waljet init --backfill --where`, which publishes the existing outbox rows that meet a condition. Validates
//! the condition, and keeps a marker while that command is unfinished. The marker keeps other processes from using the
//! slot, because they would finish the backfill without its condition, and so publish the excluded rows.
//!
//! The marker is an SQL function, as described in `schema/README.md`, so that every role can read it from the
//! catalog. The marker's copy of the condition is compared and printed, but never run.

use base64::prelude::{BASE64_STANDARD, Engine};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_pipeline::error::GAP_PENDING;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{parsed, text};
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::{PRIVILEGE, hint_for};
use crate::options::{SourceOptions, TableName};
use crate::source::repair_lock::ask;
use crate::sql::{quote_ident, quote_literal};

/// The start of the marker function's body, which returns the oldest release that may use the slot. The condition
/// follows in Base64, as an SQL comment.
const MARKER_BODY_PREFIX: &str = "SELECT '0.6.0' -- ";

/// Checks that a text is one condition, which only reads, and works for each row of a table.
pub async fn check_condition(source: &SourceOptions, table: &TableName, condition: &str) -> Result<(), Fault> {
    let context = format!("apply the condition of --where to table {table}");
    let mut control = ControlConnection::connect(&source.connect).await?;
    control.forbid_writes().await?;
    let rows = format!("SELECT count(*) FROM {} WHERE", table.quoted());
    let (bare, enclosed) = (format!("{rows} {condition}"), format!("{rows} ({condition}\n) IS NOT TRUE"));
    // Guard against SQL injection: a prepared statement is a single statement, and a text that parses both with and
    // without parentheses cannot escape from them.
    let parse = async {
        let transaction = control.transaction().await?;
        transaction.prepare(&bare).await?;
        transaction.prepare(&enclosed).await?;
        transaction.rollback().await
    };
    let parsed = parse.await;
    parsed.map_err(|error| control.failed(&context, error))?;
    control.scan(&context, table, enclosed).await.map(drop)
}

/// Counts the rows that a [checked](check_condition) condition excludes, among those that meet `filter`.
pub async fn count_excluded(
    source: &SourceOptions,
    table: &TableName,
    condition: &str,
    filter: &str,
) -> Result<u64, Fault> {
    let control = ControlConnection::connect(&source.connect).await?;
    control.forbid_writes().await?;
    // The line break ends any `--` comment in the condition, which would otherwise swallow the parenthesis.
    let sql = format!("SELECT count(*) FROM {} WHERE ({condition}\n) IS NOT TRUE AND ({filter})", table.quoted());
    let rows = control.scan(&format!("count the excluded rows of {table}"), table, sql).await?;
    rows.first().map_or(Ok(0), |row| parsed(row, "count"))
}

/// Returns the command that runs or continues a backfill.
#[must_use]
pub fn backfill_command(condition: Option<&str>) -> Hint {
    command(format!("init --backfill {}", condition.map(|text| shell_option("--where", text)).unwrap_or_default()))
}

/// Returns a fault if the slot must not be used, because a backfill with a condition other than the `given` one has not
/// finished. Uses the `shared` connection if it is open.
pub async fn block_reason(
    source: &SourceOptions,
    shared: &SharedControlConnection,
    given: Option<&str>,
) -> Result<Option<Fault>, Fault> {
    let other = unfinished(source, shared).await?.filter(|condition| Some(condition.as_str()) != given);
    Ok(other.map(|condition| {
        let what = format!("a backfill with --where has not finished for slot {:?}", source.slot);
        Fault::new(GAP_PENDING, what)
            .hint(hint!("unless it is still running, resume it: {}", backfill_command(Some(&condition))))
    }))
}

/// Returns the condition of an unfinished backfill, from its marker.
pub async fn unfinished(source: &SourceOptions, shared: &SharedControlConnection) -> Result<Option<String>, Fault> {
    let sql = format!(
        "SELECT prosrc FROM pg_proc WHERE proname = {}::name AND pronamespace = to_regnamespace('waljet')",
        quote_literal(&name(source))
    );
    Ok(ask(source, shared, "look for an unfinished backfill", &sql).await?.first().map(|row| {
        let condition = BASE64_STANDARD.decode(text(row, "prosrc").trim_start_matches(MARKER_BODY_PREFIX));
        String::from_utf8_lossy(&condition.unwrap_or_default()).into_owned()
    }))
}

/// Creates the marker. Of two concurrent commands, one fails.
pub async fn mark(source: &SourceOptions, condition: &str) -> Result<(), Fault> {
    let body = quote_literal(&format!("{MARKER_BODY_PREFIX}{}", BASE64_STANDARD.encode(condition)));
    let sql = format!("CREATE FUNCTION waljet.{}() RETURNS text LANGUAGE sql AS {body}", quote_ident(&name(source)));
    run_marker_statement(source, "note that the backfill has begun", &sql).await
}

/// Removes the marker.
pub async fn unmark(source: &SourceOptions) -> Result<(), Fault> {
    let sql = format!("DROP FUNCTION IF EXISTS waljet.{}()", quote_ident(&name(source)));
    run_marker_statement(source, "note that the backfill has ended", &sql).await
}

async fn run_marker_statement(source: &SourceOptions, context: &str, sql: &str) -> Result<(), Fault> {
    let changed = source.connect.rows(context, sql).await;
    changed.map(drop).map_err(|fault| hint_for(PRIVILEGE, fault, "repeat the command as the owner of schema waljet"))
}

/// Returns the name of the marker function.
fn name(source: &SourceOptions) -> String {
    format!("relay_uses_backfill_{}", source.slot)
}

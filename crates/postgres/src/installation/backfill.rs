//! The condition of `waljet init --backfill --where`, and the mark that says that this command has not finished.
//!
//! The mark is a function, as `schema/README.md` describes it. So it stops release 0.5.0, whose catch-up would publish
//! the excluded rows, and every role can read it. Its copy of the condition is compared and printed, but never run.

use base64::prelude::{BASE64_STANDARD, Engine};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_pipeline::error::GAP_PENDING;

use crate::connect::control::Control;
use crate::connect::row::{parsed, text};
use crate::connect::shared_control::SharedControl;
use crate::error::{PRIVILEGE, hint_for};
use crate::options::{SourceOptions, TableName};
use crate::outbox::row::NEXT_ROW;
use crate::source::repair_lock::ask;
use crate::sql::{quote_ident, quote_literal};

/// What the body of the mark has before the condition, which is in Base64.
const BODY: &str = "SELECT '0.6.0' -- ";

/// Checks that a text is one condition, which only reads, and works for each row of a table.
pub async fn check_condition(source: &SourceOptions, table: &TableName, condition: &str) -> Result<(), Fault> {
    let context = format!("apply the condition of --where to table {table}");
    let mut control = Control::connect(&source.connect).await?;
    control.forbid_writes().await?;
    control.set(&[("statement_timeout", "0")]).await?;
    let rows = format!("SELECT count(*) FROM {} WHERE", table.quoted());
    let (bare, enclosed) = (format!("{rows} {condition}"), format!("{rows} ({condition}\n) IS NOT TRUE"));
    // A prepared statement is only one, and a text that fits both forms cannot leave its parentheses.
    let parse = async {
        let transaction = control.transaction().await?;
        transaction.prepare(&bare).await?;
        transaction.prepare(&enclosed).await?;
        transaction.rollback().await
    };
    let parsed = parse.await;
    parsed.map_err(|error| control.failed(&context, error))?;
    control.rows_within(&context, &enclosed, NEXT_ROW).await.map(drop)
}

/// Counts the rows that a [checked](check_condition) condition excludes, among those that meet `filter`.
pub async fn count_excluded(
    source: &SourceOptions,
    table: &TableName,
    condition: &str,
    filter: &str,
) -> Result<u64, Fault> {
    let control = Control::connect(&source.connect).await?;
    control.forbid_writes().await?;
    control.set(&[("statement_timeout", "0")]).await?;
    // The line break ends a comment.
    let sql = format!("SELECT count(*) FROM {} WHERE ({condition}\n) IS NOT TRUE AND ({filter})", table.quoted());
    let rows = control.rows_within(&format!("count the excluded rows of {table}"), &sql, NEXT_ROW).await?;
    rows.first().map_or(Ok(0), |row| parsed(row, "count"))
}

/// Returns the command that runs or continues a backfill.
#[must_use]
pub fn backfill_command(condition: Option<&str>) -> Hint {
    command(format!("init --backfill {}", condition.map(|text| shell_option("--where", text)).unwrap_or_default()))
}

/// Returns why nothing may use the slot: a backfill has not finished, and its condition is not the `given` one. It asks
/// over the `shared` connection, if that is open.
pub async fn obstacle(
    source: &SourceOptions,
    shared: &SharedControl,
    given: Option<&str>,
) -> Result<Option<Fault>, Fault> {
    let other = unfinished(source, shared).await?.filter(|condition| Some(condition.as_str()) != given);
    Ok(other.map(|condition| {
        let what = format!("a backfill with --where has not finished for slot {:?}", source.slot);
        Fault::new(GAP_PENDING, what)
            .hint(hint!("unless it is still running, continue it: {}", backfill_command(Some(&condition))))
    }))
}

/// Reads the condition of the mark, if there is one.
pub async fn unfinished(source: &SourceOptions, shared: &SharedControl) -> Result<Option<String>, Fault> {
    let sql = format!(
        "SELECT prosrc FROM pg_proc WHERE proname = {}::name AND pronamespace = to_regnamespace('waljet')",
        quote_literal(&name(source))
    );
    Ok(ask(source, shared, "look for an unfinished backfill", &sql).await?.first().map(|row| {
        let condition = BASE64_STANDARD.decode(text(row, "prosrc").trim_start_matches(BODY));
        String::from_utf8_lossy(&condition.unwrap_or_default()).into_owned()
    }))
}

/// Creates the mark. Of two commands at the same time, one fails.
pub async fn mark(source: &SourceOptions, condition: &str) -> Result<(), Fault> {
    let body = quote_literal(&format!("{BODY}{}", BASE64_STANDARD.encode(condition)));
    let sql = format!("CREATE FUNCTION waljet.{}() RETURNS text LANGUAGE sql AS {body}", quote_ident(&name(source)));
    change(source, "note that the backfill has begun", &sql).await
}

/// Removes the mark.
pub async fn unmark(source: &SourceOptions) -> Result<(), Fault> {
    let sql = format!("DROP FUNCTION IF EXISTS waljet.{}()", quote_ident(&name(source)));
    change(source, "note that the backfill has ended", &sql).await
}

async fn change(source: &SourceOptions, context: &str, sql: &str) -> Result<(), Fault> {
    let changed = source.connect.rows(context, sql).await;
    changed.map(drop).map_err(|fault| hint_for(PRIVILEGE, fault, "repeat the command as the owner of schema waljet"))
}

fn name(source: &SourceOptions) -> String {
    format!("relay_uses_backfill_{}", source.slot)
}

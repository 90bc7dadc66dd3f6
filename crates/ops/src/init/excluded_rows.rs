//! Warns if the condition of `waljet init --backfill --where` excludes rows that a poller (the user's previous relay)
//! has yet to send.
//!
//! A poller's own condition usually leaves out the rows that wait for a retry. The poller would come back to those
//! rows, but a backfill applies its condition only once.

use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, counted, hint};
use waljet_job::Reporter;
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_postgres::installation::backfill::{backfill_command, count_excluded};
use waljet_postgres::{TableName, TableSample};
use waljet_relay::RelayOptions;

use crate::detect::mark::{self, SIDE_BY_SIDE, SentMark};

/// Warns about each table in which `condition` excludes unsent rows. If that cannot be checked, warns about that
/// instead of failing, because the backfill does not depend on it.
pub(super) async fn warn_of_unsent(relay: &RelayOptions, condition: &str, reporter: &dyn Reporter) {
    for (_, table) in relay.tables() {
        match warning(relay, table, condition).await {
            Ok(None) => {}
            Ok(Some(warning)) => reporter.warn(&warning),
            Err(fault) => reporter.warn(&hint!("--where may exclude unsent rows of {table}: {}", fault.summary())),
        }
    }
}

/// Counts the excluded rows that look unsent, judging by the poller's sent mark (such as `published_at`) or due times.
async fn warning(relay: &RelayOptions, table: &TableName, condition: &str) -> Result<Option<Hint>, Fault> {
    let mut sample = TableSample::without_rows(&relay.source.connect, table).await?;
    sample.read_rows(&relay.source.connect).await?;
    let due_later: Vec<_> = mark::due_times(&sample.columns).map(|due| format!("{} > now()", due.sql_name)).collect();
    // `unsent` is an SQL condition for the rows that the poller has yet to send, and `state` describes them in words.
    let (unsent, state) = match mark::find(&sample.columns) {
        Some(SentMark { unsent: Some(unsent), column, .. }) => (unsent, format!("not marked as sent in {column:?}")),
        // A column marks sent rows, but the meaning of its values is unknown. So any excluded row may be unsent.
        Some(SentMark { column, .. }) => {
            let count = count_excluded(&relay.source, table, condition, "true").await?;
            return Ok((count > 0).then(|| {
                hint!(
                    "waljet cannot tell which values of {column:?} mean that a row of {table} was sent; check that \
                     --where excludes no row that waits for a retry"
                )
            }));
        }
        // Without a sent mark, only a due time in the future shows that a row is unsent.
        None if due_later.is_empty() => return Ok(None),
        None => (due_later.join(" OR "), "due later".to_owned()),
    };
    let count = count_excluded(&relay.source, table, condition, &unsent).await?;
    let (is, them) = if count == 1 { ("is", "it") } else { ("are", "them") };
    // Put the user's condition last: if it ends with an SQL comment, that would swallow whatever follows.
    let mut again = backfill_command(Some(&format!("{unsent} OR {condition}")));
    if !relay.polls() {
        again = hint!("drop the new slot ({DROP_SLOT_WARNING}) with {}, then {}", command("slot drop --yes"), again);
    }
    let early = if due_later.is_empty() {
        String::new()
    } else {
        format!("; waljet does not delay rows, so keep your poller for rows that must wait (see {SIDE_BY_SIDE})")
    };
    Ok((count > 0).then(|| {
        hint!(
            "--where excludes {} of {table} that {is} {state}, and waljet will never publish {them}{early}; to publish \
             {them} at once, do this after the backfill and before you start the relay: {}",
            counted(count, "row"),
            again
        )
    }))
}

//! Applies the `--accept-gap` flag of a starting process, or of `waljet repair`, to the consumers of workers.
//!
//! At a gap (the stream may have lost unread events), the dispatcher stops a consumer, and writes the gap's id into the
//! consumer's declaration row. Accepting that id lets the consumer continue without the events.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use waljet_dispatch::store::ConsumerTables;
use waljet_dispatch::{DispatchStatusTracker, UNSURE_TYPE_GAP, gap_id, removed_id};
use waljet_fault::Fault;
use waljet_fault::hint::command;
use waljet_postgres::ConnectOptions;
use waljet_stream::gap::can_begin;

use super::given_up;
use super::reader::{ahead_of, connect, database_name};
use crate::streams::Streams;

/// How long after startup `--accept-gap` applies. A dispatcher takes over a consumer within half of this time.
const STARTUP_WINDOW: Duration = Duration::from_secs(30);
/// The interval between two checks for gaps.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Accepts the gap of each consumer in `database` that stops at one during startup, like `waljet consumers accept-gap`.
pub async fn accept(database: &ConnectOptions, dispatcher: &DispatchStatusTracker) {
    let name = database_name(database);
    // The startup window opens when the dispatcher serves this database.
    while dispatcher.status().databases.get(&name) != Some(&true) {
        sleep(POLL_INTERVAL).await;
    }
    let deadline = Instant::now() + STARTUP_WINDOW;
    let mut tables = None;
    let mut has_failed = false;
    while Instant::now() < deadline {
        // Only the first failure is logged.
        if let Err(fault) = Box::pin(accept_gaps(database, &mut tables)).await
            && !std::mem::replace(&mut has_failed, true)
        {
            let (error, hint) = (fault.summary(), command("consumers accept-gap NAME"));
            warn!(
                database = name,
                code = %fault.code,
                error,
                hint = %hint.printed(),
                "could not accept the gaps of consumers; retrying"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Accepts all current gaps. Reuses the connection in `connection`, and drops it after an error.
async fn accept_gaps(database: &ConnectOptions, connection: &mut Option<ConsumerTables>) -> Result<(), Fault> {
    let tables = match connection.take() {
        Some(tables) => tables,
        None => connect(database).await?,
    };
    for declaration in tables.declarations().await? {
        let Some(gap) = &declaration.gap else { continue };
        accept_gap(&tables, &declaration.name, gap).await?;
        let (consumer, database) = (&declaration.name, database_name(database));
        warn!(
            consumer,
            database, gap, "continuing because of --accept-gap; events may be missing, or take effect again"
        );
    }
    *connection = Some(tables);
    Ok(())
}

/// Lets a consumer continue without the events of a gap.
pub(crate) async fn accept_gap(tables: &ConsumerTables, name: &str, gap: &str) -> Result<(), Fault> {
    if gap.starts_with(UNSURE_TYPE_GAP) {
        // The consumer has stopped at a type that is either new, or was lost by a restore. `--accept-gap` is used after
        // a loss of data, so assume a restore (`true`). That choice also skips no event.
        tables.decide_unsure_types(name, true).await?;
    } else {
        // Record the loss. The number of events and the time of their rows are unknown.
        given_up::note(tables, name, gap, None, None).await?;
    }
    tables.accept_gap(name, gap, &[]).await
}

/// Returns the ids of the gaps that still need a decision: the one at which a dispatcher has stopped the consumer, and
/// those at which it would stop. For the latter, this repeats the dispatcher's checks of the stream.
pub(crate) async fn undecided(tables: &ConsumerTables, streams: &Streams, name: &str) -> Result<Vec<String>, Fault> {
    let declaration = tables.declarations().await?.into_iter().find(|declaration| declaration.name == name);
    let mut gaps = Vec::from_iter(declaration.and_then(|declaration| declaration.gap));
    let Some(row) = tables.consumers().await?.into_iter().find(|row| row.name == name) else { return Ok(gaps) };
    let (created, position) = (row.stream_created.0, row.stream_position());
    let broker = streams.broker(&row.stream, row.subjects.clone()).await?;
    let stream_state = broker.inspect_to_begin(position).await.map_err(|refused| refused.fault("look for gaps"))?;
    // A gap at the position itself. Messages that were removed further ahead are a second gap.
    let gap_at_position = can_begin(created, position, &stream_state).err();
    // A gap's id includes the stream's creation time. After a gap at the position, the stream may be a new one.
    let created = if gap_at_position.is_some() { stream_state.created } else { created };
    let last_removed = ahead_of(streams, &row).await?.removed.into_iter().map(|(_, to)| to).max();
    let found =
        [gap_at_position.map(|gap| gap_id(gap, position, created)), last_removed.map(|to| removed_id(created, to))];
    for gap in found.into_iter().flatten() {
        if !gaps.contains(&gap) && !tables.has_accepted(name, &gap).await? {
            gaps.push(gap);
        }
    }
    Ok(gaps)
}

//! Applies the `--accept-gap` of a process to the consumers that its dispatcher serves.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use waljet_dispatch::store::ConsumerTables;
use waljet_dispatch::{Monitor, UNSURE_TYPE_GAP};
use waljet_fault::Fault;
use waljet_fault::hint::command;
use waljet_postgres::ConnectOptions;

use super::given_up;
use super::reading::{connect, database_name};

/// For how long gaps count as found at the start. A dispatcher takes a consumer over within half of this time.
const START_LASTS: Duration = Duration::from_secs(30);
/// The pause between two looks for gaps.
const LOOK: Duration = Duration::from_millis(500);

/// Does what `waljet consumers accept-gap` does, for each consumer of a database that stops at a gap at the start.
pub async fn accept(database: &ConnectOptions, monitor: &Monitor) {
    let name = database_name(database);
    while monitor.status().databases.get(&name) != Some(&true) {
        sleep(LOOK).await;
    }
    let (deadline, mut tables, mut has_failed) = (Instant::now() + START_LASTS, None, false);
    while Instant::now() < deadline {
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
        sleep(LOOK).await;
    }
}

/// Keeps the connection in `kept`, unless there is a fault.
async fn accept_gaps(database: &ConnectOptions, kept: &mut Option<ConsumerTables>) -> Result<(), Fault> {
    let tables = match kept.take() {
        Some(tables) => tables,
        None => connect(database).await?,
    };
    for declaration in tables.declarations().await? {
        let Some(gap) = &declaration.gap else { continue };
        if gap.starts_with(UNSURE_TYPE_GAP) {
            // The flag follows a loss of data, and this choice skips no event.
            tables.decide_unsure_types(&declaration.name, true).await?;
        } else {
            given_up::note(&tables, &declaration.name, gap, None, None).await?;
        }
        tables.accept_gap(&declaration.name, gap, &[]).await?;
        let (consumer, database) = (&declaration.name, database_name(database));
        warn!(
            consumer,
            database, gap, "continuing because of --accept-gap; events may be missing, or take effect again"
        );
    }
    *kept = Some(tables);
    Ok(())
}

//! Waits for what a dispatcher writes to the database.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_dispatch::store::{ConsumerTables, DeclarationRow};
use waljet_fault::Fault;

/// The pause between two readings.
const PAUSE: Duration = Duration::from_millis(100);

/// Reads until a condition holds or the time is over, and returns the last reading.
pub(super) async fn poll<T, F: Future<Output = Result<T, Fault>>>(
    patience: Duration,
    read: impl Fn() -> F,
    is_done: impl Fn(&T) -> bool,
) -> Result<T, Fault> {
    let began = Instant::now();
    loop {
        let reading = read().await?;
        if is_done(&reading) || began.elapsed() >= patience {
            return Ok(reading);
        }
        sleep(PAUSE).await;
    }
}

/// The same for the declaration of a consumer. Returns `None` as soon as that is removed.
pub(super) async fn poll_declaration(
    (tables, name): (&ConsumerTables, &str),
    patience: Duration,
    is_done: impl Fn(&DeclarationRow) -> bool,
) -> Result<Option<DeclarationRow>, Fault> {
    let read = || async { Ok(tables.declarations().await?.into_iter().find(|row| row.name == name)) };
    poll(patience, read, |row| row.as_ref().is_none_or(&is_done)).await
}

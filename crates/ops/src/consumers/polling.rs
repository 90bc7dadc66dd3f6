//! Polls the database until the dispatcher has written an expected change.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_dispatch::store::{ConsumerTables, DeclarationRow};
use waljet_fault::Fault;

/// The interval between two reads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `read` until `is_done` accepts the value or the timeout expires. Returns the last value.
pub(super) async fn poll<T, F: Future<Output = Result<T, Fault>>>(
    timeout: Duration,
    read: impl Fn() -> F,
    is_done: impl Fn(&T) -> bool,
) -> Result<T, Fault> {
    let began = Instant::now();
    loop {
        let value = read().await?;
        if is_done(&value) || began.elapsed() >= timeout {
            return Ok(value);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls the declaration of a consumer, like [`poll`]. Returns `None` as soon as the declaration is removed.
pub(super) async fn poll_declaration(
    (tables, name): (&ConsumerTables, &str),
    timeout: Duration,
    is_done: impl Fn(&DeclarationRow) -> bool,
) -> Result<Option<DeclarationRow>, Fault> {
    let read = || async { Ok(tables.declarations().await?.into_iter().find(|row| row.name == name)) };
    poll(timeout, read, |row| row.as_ref().is_none_or(&is_done)).await
}

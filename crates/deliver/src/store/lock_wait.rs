//! Waits for a locked row without blocking the connection.
//!
//! The requests of all customers share one connection. So a statement that changes rows uses `SKIP LOCKED`, and is
//! retried after a delay.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_fault::Fault;
use waljet_postgres::error::SERVER;

/// How long a change waits in total. Other statements wait equally long for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before the next try.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The deadline for one change that may have to wait for locked rows.
#[derive(Debug)]
pub(super) struct LockWait {
    until: Instant,
}

impl LockWait {
    pub(super) fn begin() -> Self {
        Self { until: Instant::now() + LOCK_TIMEOUT }
    }

    /// Pauses before the next try, or fails after the deadline. `context` completes "could not ..." in the error.
    pub(super) async fn wait(&self, context: &str) -> Result<(), Fault> {
        if Instant::now() >= self.until {
            let what = format!("could not {context}: a row was locked for {} s", LOCK_TIMEOUT.as_secs());
            return Err(Fault::new(SERVER, what).hint("end the transaction that has locked the row, and try again"));
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

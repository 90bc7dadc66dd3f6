//! Waits for a locked row without the connection.
//!
//! The requests of all customers share one connection. So a statement that changes rows skips those that another
//! transaction has locked, and is repeated after a pause.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_fault::Fault;
use waljet_postgres::error::SERVER;

/// How long a change waits in all. Other statements wait as long for a lock.
const LONGEST: Duration = Duration::from_secs(10);
/// The pause before the next try.
const PAUSE: Duration = Duration::from_millis(100);

/// The time that is left for one change.
#[derive(Debug)]
pub(super) struct Patience {
    until: Instant,
}

impl Patience {
    pub(super) fn begin() -> Self {
        Self { until: Instant::now() + LONGEST }
    }

    /// Pauses before the next try, or gives up. `context` is a verb and its object.
    pub(super) async fn wait(&self, context: &str) -> Result<(), Fault> {
        if Instant::now() >= self.until {
            let what = format!("could not {context}: a row was locked for {} s", LONGEST.as_secs());
            return Err(Fault::new(SERVER, what).hint("end the transaction that has changed it, and try again"));
        }
        sleep(PAUSE).await;
        Ok(())
    }
}

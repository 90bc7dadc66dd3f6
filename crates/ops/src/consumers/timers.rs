//! Counts the pending timers of some event types. They have not fired yet, so a command does not affect their events.

use std::time::Duration;

use tokio::time::timeout;
use waljet_postgres::timers::{TimerOptions, Timers};

use super::Consumers;

/// The timeout for the count. The command must also work if the outbox database is unreachable.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

impl Consumers {
    /// Counts the waiting timers of some types or patterns in the relay's database. `None` if they cannot be read.
    pub(super) async fn waiting_timers(&self, patterns: &[&str], tenant: Option<&str>) -> Option<u64> {
        let options = TimerOptions { connect: self.relay.source.connect.clone(), outbox: None, yields: false };
        let count = async {
            let timers = Timers::connect(&options).await?;
            if timers.are_used().await? { timers.count_of_types(patterns, tenant).await } else { Ok(0) }
        };
        timeout(COUNT_TIMEOUT, Box::pin(count)).await.ok()?.ok()
    }
}

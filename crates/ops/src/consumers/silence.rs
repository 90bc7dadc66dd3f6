//! Detects silence: streams about which NATS does not reply at all, which happens if the user lacks a permission.
//!
//! The timeouts of `waljet status` and `waljet trace` for a consumer database are shorter than the timeout of a NATS
//! request. Without this quick probe, they would wrongly report that the database does not respond.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_jetstream::error::{SILENCE_HINT, TIMEOUT};

use crate::streams::Streams;

/// The timeout of the probe. It is shorter than the timeout of any caller that reads consumers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the streams about which NATS does not reply. An error reply counts as a reply.
pub(super) async fn among(names: BTreeSet<String>, streams: &Streams) -> Result<Vec<String>, Fault> {
    // Without a NATS connection, there is nothing to probe.
    if streams.client().await?.is_none() {
        return Ok(Vec::new());
    }
    let ask = |stream| name_if_silent(stream, streams);
    Ok(join_all(names.into_iter().map(ask)).await.into_iter().flatten().collect())
}

async fn name_if_silent(stream: String, streams: &Streams) -> Option<String> {
    let is_silent = stays_silent(Box::pin(probe_stream(&stream, streams))).await;
    is_silent.then_some(stream)
}

async fn stays_silent(requests: impl Future) -> bool {
    timeout(RESPONSE_TIMEOUT, requests).await.is_err()
}

/// Makes both kinds of requests that the lag of a consumer needs.
async fn probe_stream(stream: &str, streams: &Streams) -> Result<(), Fault> {
    let opened = streams.open_after(stream, u64::MAX).await?;
    opened.next(">", opened.bounds.last + 1).await.map(drop)
}

pub(super) fn fault(stream: &str) -> Fault {
    let what =
        format!("NATS did not respond to a request for stream {stream:?} within {} s", RESPONSE_TIMEOUT.as_secs());
    Fault::new(TIMEOUT, what).hint(SILENCE_HINT)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::cache::{Cache, RefreshSchedule, SampleReader};

    /// Simulates a database read of half a second, followed by a NATS request that takes the given time.
    struct SlowNatsReader(Duration);

    impl SampleReader for SlowNatsReader {
        type Value = bool;

        async fn read(&mut self) -> Result<bool, Fault> {
            sleep(Duration::from_millis(500)).await;
            Ok(stays_silent(sleep(self.0)).await)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_stream_is_found_before_the_status_gives_up_on_the_database() {
        for (seconds, is_silent) in [(1, false), (3_600, true)] {
            let cache = Cache::start(RefreshSchedule::OnDemand, move || SlowNatsReader(Duration::from_secs(seconds)));
            assert_eq!(cache.read().await, Ok(is_silent));
        }
    }
}

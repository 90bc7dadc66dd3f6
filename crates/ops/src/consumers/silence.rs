//! Finds the streams about which NATS gives no answer, as it does if the user lacks a permission.
//!
//! The status and a trace give up on a database of consumers sooner than a request to NATS ends. Without this short
//! test, they would report that the database is silent.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_jetstream::error::{SILENCE_HINT, TIMEOUT};

use crate::streams::Streams;

/// How long the answers may take. That is less than any reader of consumers waits.
const PATIENCE: Duration = Duration::from_secs(2);

/// Returns those of the streams that are silent. A refusal is an answer, too.
pub(super) async fn among(names: BTreeSet<String>, streams: &Streams) -> Result<Vec<String>, Fault> {
    if streams.client().await?.is_none() {
        return Ok(Vec::new());
    }
    let ask = |stream| unless_answered(stream, streams);
    Ok(join_all(names.into_iter().map(ask)).await.into_iter().flatten().collect())
}

async fn unless_answered(stream: String, streams: &Streams) -> Option<String> {
    let is_silent = stays_silent(Box::pin(look_at(&stream, streams))).await;
    is_silent.then_some(stream)
}

async fn stays_silent(requests: impl Future) -> bool {
    timeout(PATIENCE, requests).await.is_err()
}

/// Makes both kinds of requests that the lag of a consumer needs.
async fn look_at(stream: &str, streams: &Streams) -> Result<(), Fault> {
    let opened = streams.open_after(stream, u64::MAX).await?;
    opened.next(">", opened.bounds.last + 1).await.map(drop)
}

pub(super) fn fault(stream: &str) -> Fault {
    let what = format!("NATS has not answered about stream {stream:?} within {} s", PATIENCE.as_secs());
    Fault::new(TIMEOUT, what).hint(SILENCE_HINT)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::cache::{Cache, Reader, Schedule};

    /// Reads a database for half a second, and then asks a NATS that answers after this time.
    struct Servers(Duration);

    impl Reader for Servers {
        type Value = bool;

        async fn read(&mut self) -> Result<bool, Fault> {
            sleep(Duration::from_millis(500)).await;
            Ok(stays_silent(sleep(self.0)).await)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_stream_is_found_before_the_status_gives_up_on_the_database() {
        for (seconds, is_silent) in [(1, false), (3_600, true)] {
            let cache = Cache::start(Schedule::OnDemand, move || Servers(Duration::from_secs(seconds)));
            assert_eq!(cache.read().await, Ok(is_silent));
        }
    }
}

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
    let is_silent = timeout(PATIENCE, Box::pin(look_at(&stream, streams))).await.is_err();
    is_silent.then_some(stream)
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

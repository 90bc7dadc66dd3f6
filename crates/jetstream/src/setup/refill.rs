//! Checks the settings in NATS that make a refill fail, or repeat its events elsewhere.

use futures_util::future::BoxFuture;
use serde_json::Value;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint, shell_word};

use crate::connect::api::{Api, StreamConfig};
use crate::connect::client::{Connection, Reconnect};
use crate::options::NatsOptions;

const NAME: &str = "refill";

/// Returns a warning for each such setting of a stream, and of the streams that copy from it.
pub fn check_for_refill<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let connection = Connection::open(nats, &[], Reconnect::Once).await?;
        let api = Api::new(&connection, nats, nats.connect_timeout);
        let mut checks = Vec::from_iter(denied(&api.state(stream).await?.config, stream));
        // A user who may not see other streams learns nothing about them.
        for other in api.streams().await.unwrap_or_default().iter().filter(|other| *other != stream) {
            if api.stream_info(other).await.is_ok_and(|info| has_source(&info.config, stream)) {
                checks.push(copied_again(other, stream));
            }
        }
        Ok(checks)
    })
}

fn denied(config: &StreamConfig, stream: &str) -> Option<Check> {
    let settings = match (config.deny_purge, config.deny_delete) {
        (true, true) => "deny_purge and deny_delete",
        (true, false) => "deny_purge",
        (false, true) => "deny_delete",
        (false, false) => return None,
    };
    let what = format!(
        "stream {stream:?} has {settings}: a refill fails if it has to leave sequences empty, such as those of \
         expired events"
    );
    let hint = hint!("after a loss, let {} create the stream, which then gets {settings} only after the refill", Init);
    Some(Check::warning(NAME, what, hint))
}

fn has_source(config: &StreamConfig, stream: &str) -> bool {
    let mut sources = config.sources.iter().filter_map(Value::as_array).flatten();
    sources.any(|source| source["name"] == stream && source["external"].is_null())
}

fn copied_again(other: &str, stream: &str) -> Check {
    let what = format!(
        "stream {other:?} has {stream:?} as a source: if that is created again and refilled, NATS may copy all its \
         events a second time"
    );
    let hint = format!(
        "let its readers skip the ids that they know, or replace it by a mirror; nats consumer ls {} lists them",
        shell_word(other)
    );
    Check::warning(NAME, what, hint)
}

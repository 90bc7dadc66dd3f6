//! Checks for NATS settings that would break a refill (republishing lost events at their original sequences), or make
//! it cause duplicates downstream.

use futures_util::future::BoxFuture;
use waljet_event::headers::FIRST_STORED;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint, shell_word};

use crate::connect::api::{JetStreamApi, StreamConfig, StreamInfo};
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::NatsOptions;
use crate::publish::encode::FENCING_HEADER_LEN;
use crate::setup::copiers::{self, Copier};

const CHECK_NAME: &str = "refill";

/// How many bytes a refill can add to a message: the time of its first storage, and the sequence that it expects.
const REFILL_HEADER_BYTES: u64 =
    (FIRST_STORED.len() + ": 2000-01-01T00:00:00.000000Z\r\n".len() + FENCING_HEADER_LEN) as u64;

/// Returns a warning for each setting that affects a refill, on the stream itself and on the streams that copy from it.
pub fn check_for_refill<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
        let info = api.state(stream).await?;
        let mut checks = Vec::from_iter(denied(&info.config, stream));
        checks.extend(lacks_capacity(&info, stream));
        let copiers = copiers::find(&api, stream, &">".into(), info.config.republish.as_ref()).await;
        checks.extend(copiers.iter().map(|copier| copied_again(copier, stream)));
        Ok(checks)
    })
}

/// Returns only the warning that a refill of the stream's messages would not fit into its limit.
pub fn check_capacity_for_refill<'a>(
    nats: &'a NatsOptions,
    stream: &'a str,
) -> BoxFuture<'a, Result<Option<Check>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        Ok(lacks_capacity(&JetStreamApi::new(&connection, nats, nats.connect_timeout).state(stream).await?, stream))
    })
}

/// Warns if the stream forbids the purges or deletions with which a refill skips sequences.
fn denied(config: &StreamConfig, stream: &str) -> Option<Check> {
    let settings = match (config.deny_purge, config.deny_delete) {
        (true, true) => "deny_purge and deny_delete",
        (true, false) => "deny_purge",
        (false, true) => "deny_delete",
        (false, false) => return None,
    };
    let what = format!(
        "stream {stream:?} has {settings}: restoring lost events (a refill) fails if it has to skip sequences, such \
         as those of expired events"
    );
    let hint = hint!("after a loss, let {} create the stream, which then gets {settings} only after the refill", Init);
    Some(Check::warning(CHECK_NAME, what, hint))
}

/// Warns if the stream's messages would exceed `max_bytes` with the headers that a refill adds.
fn lacks_capacity(StreamInfo { config, state, .. }: &StreamInfo, stream: &str) -> Option<Check> {
    let needed = state.bytes + state.messages * REFILL_HEADER_BYTES;
    let limit = u64::try_from(config.max_bytes).ok().filter(|limit| (1..needed).contains(limit))?;
    let result = if config.discard == "new" { "stop before the newest events" } else { "push out the oldest events" };
    let what = format!(
        "stream {stream:?} is limited to {limit} bytes, but restoring lost events (a refill) adds headers and needs \
         up to {needed}: it would {result}"
    );
    // Suggest a quarter more, because the stream may grow until the command is run.
    let hint = format!("nats stream edit {} --max-bytes={}", shell_word(stream), needed + needed / 4);
    Some(Check::warning(CHECK_NAME, what, hint))
}

/// Reports what a replay or a refill means for a destination that copies the stream's messages.
fn copied_again(copier: &Copier, stream: &str) -> Check {
    match copier {
        Copier::Source(other) => {
            let what = format!(
                "stream {other:?} has {stream:?} as a source: it gets the copies of a replay, and if {stream:?} is \
                 created again and refilled, NATS may copy all its events a second time"
            );
            let hint = format!(
                "make its consumers deduplicate by id, or replace it with a mirror; nats consumer ls {} lists them",
                shell_word(other)
            );
            Check::warning(CHECK_NAME, what, hint)
        }
        Copier::Republish(subjects) => {
            let what = format!(
                "stream {stream:?} republishes to {subjects:?}: the subscribers get the events of each replay and \
                 each refill a second time"
            );
            Check::warning(
                CHECK_NAME,
                what,
                "make the subscribers deduplicate by id, or stop them before events are replayed or restored",
            )
        }
        Copier::Mirror(_) | Copier::Unknown => Check::good("replay", format!("its copies also reach {copier}")),
    }
}

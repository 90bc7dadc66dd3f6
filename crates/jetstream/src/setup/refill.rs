//! Checks the settings in NATS that make a refill fail, or repeat its events elsewhere.

use futures_util::future::BoxFuture;
use waljet_event::headers::FIRST_STORED;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint, shell_word};

use crate::connect::api::{Api, StreamConfig, StreamInfo};
use crate::connect::client::{Connection, Reconnect};
use crate::options::NatsOptions;
use crate::publish::encode::EXPECTED_ROOM;
use crate::setup::copiers::{self, Copier};

const NAME: &str = "refill";

/// How many bytes a refill can add to a message: the time of its first storage, and the sequence that it expects.
const ADDED: u64 = (FIRST_STORED.len() + ": 2000-01-01T00:00:00.000000Z\r\n".len() + EXPECTED_ROOM) as u64;

/// Returns a warning for each such setting of a stream, and of the streams that copy from it.
pub fn check_for_refill<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let connection = Connection::open(nats, &[], Reconnect::Once).await?;
        let api = Api::new(&connection, nats, nats.connect_timeout);
        let info = api.state(stream).await?;
        let mut checks = Vec::from_iter(denied(&info.config, stream));
        checks.extend(lacks_room(&info, stream));
        let copiers = copiers::find(&api, stream, &">".into(), info.config.republish.as_ref()).await;
        checks.extend(copiers.iter().map(|copier| copied_again(copier, stream)));
        Ok(checks)
    })
}

/// Returns only the warning that a refill of the stream's messages would not fit into its limit.
pub fn check_room_for_refill<'a>(
    nats: &'a NatsOptions,
    stream: &'a str,
) -> BoxFuture<'a, Result<Option<Check>, Fault>> {
    Box::pin(async move {
        let connection = Connection::open(nats, &[], Reconnect::Once).await?;
        Ok(lacks_room(&Api::new(&connection, nats, nats.connect_timeout).state(stream).await?, stream))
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

fn lacks_room(StreamInfo { config, state, .. }: &StreamInfo, stream: &str) -> Option<Check> {
    let needed = state.bytes + state.messages * ADDED;
    let limit = u64::try_from(config.max_bytes).ok().filter(|limit| (1..needed).contains(limit))?;
    let result = if config.discard == "new" { "stop before the newest events" } else { "push out the oldest events" };
    let what = format!(
        "stream {stream:?} takes {limit} bytes, but a refill adds headers and needs up to {needed}: it would {result}"
    );
    // The stream may grow until the command is run.
    let hint = format!("nats stream edit {} --max-bytes={}", shell_word(stream), needed + needed / 4);
    Some(Check::warning(NAME, what, hint))
}

fn copied_again(copier: &Copier, stream: &str) -> Check {
    match copier {
        Copier::Source(other) => {
            let what = format!(
                "stream {other:?} has {stream:?} as a source: it gets the copies of a replay, and if {stream:?} is \
                 created again and refilled, NATS may copy all its events a second time"
            );
            let hint = format!(
                "let its readers skip the ids that they know, or replace it by a mirror; nats consumer ls {} lists them",
                shell_word(other)
            );
            Check::warning(NAME, what, hint)
        }
        Copier::Republish(subjects) => {
            let what = format!(
                "stream {stream:?} republishes to {subjects:?}: the subscribers get the events of each replay and \
                 each refill a second time"
            );
            Check::warning(NAME, what, "let them skip the ids that they know, or stop them before a replay or a refill")
        }
        Copier::Mirror(_) | Copier::Unknown => Check::good("replay", format!("its copies also reach {copier}")),
    }
}

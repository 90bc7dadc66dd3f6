//! Checks for NATS settings that would break a refill (republishing lost events at their original sequences), or make
//! it cause duplicates downstream.

use futures_util::future::BoxFuture;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint, shell_word};

use crate::connect::api::{JetStreamApi, StreamConfig};
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::NatsOptions;
use crate::setup::copiers::{self, Copier};

const CHECK_NAME: &str = "refill";

/// Returns a warning for each setting that affects a refill, on the stream itself and on the streams that copy from it.
pub fn check_for_refill<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
        let info = api.state(stream).await?;
        let mut checks = Vec::from_iter(denied(&info.config, stream));
        let copiers = copiers::find(&api, stream, &">".into(), info.config.republish.as_ref()).await;
        checks.extend(copiers.iter().map(|copier| copied_again(copier, stream)));
        Ok(checks)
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

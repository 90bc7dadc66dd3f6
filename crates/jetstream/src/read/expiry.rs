//! Reads a stream's retention settings, so that `waljet verify`, which compares the stream with the outbox, can tell
//! expired events from missing ones.

use std::time::Duration;

use async_nats::Client;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};

/// How far below `max_bytes` a stream may be and still count as full: it has just removed a whole message to make room.
const FULLNESS_MARGIN: u64 = 8 << 20;

/// Which messages a stream may have removed or changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// Messages older than this may have expired.
    pub max_age: Option<Duration>,
    /// Events committed up to this time may have been removed by a size limit.
    pub up_to: Option<Timestamp>,
    /// Only this many of the newest messages of each subject are kept.
    pub per_subject: Option<u64>,
    /// Whether it removes consumed messages.
    pub is_queue: bool,
    /// Whether it has a subject transform.
    pub changes_subjects: bool,
}

/// Returns for how long a stream drops a message whose id it has already stored.
pub async fn duplicate_window(client: &Client, nats: &NatsOptions, stream: &str) -> Result<Duration, Fault> {
    let info = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT).state(stream).await?;
    Ok(Duration::from_nanos(u64::try_from(info.config.duplicate_window).unwrap_or(0)))
}

/// Finds out which messages a stream may have removed or changed until now.
pub async fn expiry(client: &Client, nats: &NatsOptions, stream: &str) -> Result<Expiry, Fault> {
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let info @ StreamInfo { config, state, .. } = &api.state(stream).await?;
    let has_removed_oldest = state.first_seq > config.first_seq.max(1);
    // A limit matters only if it is set, and the stream has removed its oldest messages.
    let limit = |limit: i64| u64::try_from(limit).ok().filter(|limit| has_removed_oldest && *limit > 0);
    // A stream that is below its limits lost its first messages for another reason.
    let sequences = (state.last_seq + 1).saturating_sub(state.first_seq);
    let is_full = limit(config.max_msgs).is_some_and(|max| sequences >= max)
        || limit(config.max_bytes).is_some_and(|max| state.bytes + FULLNESS_MARGIN.min(max / 2) >= max);
    let mut up_to = None;
    // A full stream removes its oldest messages, unless `discard: new` makes it reject new ones instead.
    if is_full && config.discard != "new" {
        let first = api.next_head(stream, ">", state.first_seq).await;
        if let Some(first) = first.map_err(|error| error.fault("read the stream", stream))? {
            // The removed events are no newer than the first remaining one. Take the later of its storage time and its
            // commit time, because the database's clock may be ahead of the server's.
            up_to = headers::parse_commit_time(&first.time).max(first.stored_headers().commit_time);
        }
    }
    let replaces_oldest_per_subject = config.max_msgs_per_subject > 0 && !config.discard_new_per_subject;
    let per_subject = u64::try_from(config.max_msgs_per_subject).ok().filter(|_| replaces_oldest_per_subject);
    let (is_queue, changes_subjects) = (info.removes_consumed(), config.subject_transform.is_some());
    Ok(Expiry {
        max_age: limit(config.max_age).map(Duration::from_nanos),
        up_to,
        per_subject,
        is_queue,
        changes_subjects,
    })
}

//! Finds out whether the stream has removed messages that a read-back needs. A read-back collects the stored events
//! from `from`, the WAL position where publishing resumes, so that the relay does not publish them again.
//!
//! ```text
//!   removed   kept, before `from`   kept, past `from`
//!   ········  ────────────────────  ─────·──────·────   a message that was removed after the last event before `from`
//!                                        ▲      ▲       may have been an event past it
//! ```

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use async_nats::{Client, ServerInfo};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_fault::Fault;
use waljet_pipeline::recovery::RetainedRange;
use waljet_pipeline::{IdDigest, Missing};

use crate::connect::api::{JetStreamApi, StreamInfo, nanos};
use crate::connect::stored::StoredHeaders;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions, StreamOptions};
use crate::read::readback::IdCollector;
use crate::read::scan::HeaderScan;

/// The maximum number of deleted sequences that are requested. The server lists all of them in one response.
const MAX_LISTED: u64 = 100_000;

impl IdCollector {
    /// Returns why the read-back is incomplete, if an event past `from` may have been stored and then removed.
    ///
    /// The collector holds what the read-back has found: `before` is the sequence of the last event before `from`, and
    /// `first` is the position of the first event past it.
    pub(crate) async fn missing(
        &self,
        api: &JetStreamApi,
        stream: &str,
        info: &StreamInfo,
    ) -> Result<Option<Missing>, Fault> {
        // The collector has reached its memory limit, and has forgotten ids of messages without a readable position.
        if self.dropped_relay_ids {
            return Ok(Some(Missing::Unplaced));
        }
        // No earlier event is left in the stream, so the removed oldest messages may have included wanted events.
        if self.before.is_none() && front_removed(info) {
            return Ok(Some(self.first.map_or(Missing::Everything, Missing::Before)));
        }
        let last_event_before = self.before.unwrap_or(0);
        let is_removed_in_between = match info.state.num_deleted {
            0 => false,
            1..=MAX_LISTED => last_removed(api, stream).await? > last_event_before,
            // Too many deletions to list. Only the stream's own retention policy removes that many individual messages.
            _ => info.removes_consumed() || info.config.max_msgs_per_subject > 0,
        };
        let has_no_events = self.before.is_none() && self.first.is_none();
        Ok(is_removed_in_between.then_some(if has_no_events { Missing::Everything } else { Missing::Between }))
    }
}

/// Returns the highest sequence that was deleted from the middle of the stream, or 0.
async fn last_removed(api: &JetStreamApi, stream: &str) -> Result<u64, Fault> {
    let listed = api.removed(stream).await.map_err(|error| error.fault("read which messages were removed", stream))?;
    Ok(listed.into_iter().max().unwrap_or(0))
}

/// Reads the ids of the events in the retained range, which follows the last message that the stream removed.
/// `published` maps the ids of retried dead letters to their sequences; those missing from the range are reported as
/// lost.
#[allow(clippy::implicit_hasher, reason = "there is one caller")]
pub fn read_retained_range<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    options: &'a StreamOptions,
    mut published: HashMap<IdDigest, u64>,
) -> BoxFuture<'a, Result<RetainedRange, Fault>> {
    Box::pin(async move {
        let StreamOptions { stream, subject_space: space, .. } = options;
        let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        let info = api.state(stream).await?;
        let removed = match info.state.num_deleted {
            0 => 0,
            1..=MAX_LISTED => last_removed(&api, stream).await?,
            // Too many deletions to list, so assume that they reach up to the end of the stream.
            _ => info.state.last_seq,
        };
        let first = info.state.first_seq.max(removed + 1);
        published.retain(|_, sequence| *sequence >= first);
        let mut events = Vec::new();
        let mut on_message = |message: &StoredHeaders| {
            if let Some(id) = message.id {
                published.remove(&id);
                if message.position.is_some() {
                    events.push(id);
                }
            }
            ControlFlow::Continue(())
        };
        HeaderScan::new(&api, stream, space, &info).read_from(first, &mut on_message).await?;
        Ok(RetainedRange { events, lost_dead_letters: published.into_keys().collect() })
    })
}

/// Tracks for how long the stream's server has been deduplicating without a restart.
///
/// A restart makes the server forget the ids of removed messages, and the relay cannot tell when it last restarted. So
/// deduplication is guaranteed only for messages stored since the relay first connected to that server process.
#[derive(Debug, Default)]
pub(crate) struct DedupTracker {
    /// The server's id, which changes with every restart, and when the relay first saw that id.
    first_seen: Option<(String, Instant)>,
}

impl DedupTracker {
    /// Returns how far back deduplication is guaranteed to cover removed messages. `server` is the connected server.
    pub(crate) fn guaranteed_window(&mut self, server: &ServerInfo, info: &StreamInfo, now: Instant) -> Duration {
        let leader = info.cluster.as_ref().and_then(|cluster| cluster.leader.as_ref());
        // If another server leads the stream, the relay cannot see its restarts, so nothing is guaranteed.
        if leader.is_some_and(|leader| *leader != server.server_name) {
            self.first_seen = None;
            return Duration::ZERO;
        }
        if self.first_seen.as_ref().is_none_or(|(known, _)| *known != server.server_id) {
            self.first_seen = Some((server.server_id.clone(), now));
        }
        let window = nanos(info.config.duplicate_window);
        self.first_seen.as_ref().map_or(Duration::ZERO, |(_, since)| now.duration_since(*since)).min(window)
    }
}

/// Returns whether the stream had messages before its present first one.
pub(crate) fn front_removed(info: &StreamInfo) -> bool {
    let begin = info.config.first_seq.max(1);
    let state = &info.state;
    state.first_seq > begin || (state.messages == 0 && state.last_seq >= begin)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::{ClusterInfo, StreamConfig, StreamCounters};

    fn removed(begin: u64, first_seq: u64, last_seq: u64) -> bool {
        let messages = (last_seq + 1).saturating_sub(first_seq.max(1));
        front_removed(&StreamInfo {
            config: StreamConfig { first_seq: begin, ..StreamConfig::default() },
            state: StreamCounters { messages, first_seq, last_seq, ..StreamCounters::default() },
            ..StreamInfo::default()
        })
    }

    #[test]
    fn a_new_stream_lacks_nothing_and_a_purged_one_does() {
        assert!(!removed(0, 0, 0));
        assert!(!removed(0, 1, 0));
        assert!(!removed(0, 1, 9));
        assert!(removed(0, 2, 9));
        assert!(removed(0, 10, 9));
        // It was created to start with sequence 100, so it had no earlier messages.
        assert!(!removed(100, 100, 99));
        assert!(!removed(100, 100, 105));
        assert!(removed(100, 106, 105));
    }

    #[test]
    fn a_server_remembers_messages_removed_since_the_first_connection() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let server = |id: &str| ServerInfo { server_id: id.into(), server_name: "a".into(), ..ServerInfo::default() };
        let config = StreamConfig { duplicate_window: 10_000_000_000, ..StreamConfig::default() };
        let info = StreamInfo { config, ..StreamInfo::default() };
        let mut dedup = DedupTracker::default();
        assert_eq!(dedup.guaranteed_window(&server("1"), &info, now), Duration::ZERO);
        assert_eq!(dedup.guaranteed_window(&server("1"), &info, now + second), second);
        assert_eq!(dedup.guaranteed_window(&server("1"), &info, now + second * 20), second * 10);
        // It was restarted.
        assert_eq!(dedup.guaranteed_window(&server("2"), &info, now + second * 30), Duration::ZERO);
        assert_eq!(dedup.guaranteed_window(&server("2"), &info, now + second * 31), second);
        let elsewhere =
            StreamInfo { cluster: Some(ClusterInfo { leader: Some("b".into()), ..ClusterInfo::default() }), ..info };
        assert_eq!(dedup.guaranteed_window(&server("2"), &elsewhere, now + second * 32), Duration::ZERO);
    }
}

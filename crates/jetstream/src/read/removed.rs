//! Finds out what is known about the messages that a stream has removed: which range follows the last of them, and for
//! how long the server still knows their ids.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use async_nats::{Client, ServerInfo};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_fault::Fault;
use waljet_pipeline::IdDigest;
use waljet_pipeline::read_back::HeaderReader;
use waljet_pipeline::restore::catch_up::{RetainedEvents, RetainedRange};

use crate::connect::api::{JetStreamApi, StreamInfo, nanos};
use crate::connect::stored::StoredHeaders;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions, StreamOptions};
use crate::read::scan::{HeaderScan, MAX_LISTED};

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
        let mut scan = HeaderScan::new(&api, stream, space, &info);
        // If there are too many deletions to list, assume that they reach up to the end of the stream.
        let removed =
            if info.state.num_deleted > MAX_LISTED { info.state.last_seq } else { scan.last_deleted().await? };
        let first = info.state.first_seq.max(removed + 1);
        published.retain(|_, sequence| *sequence >= first);
        let mut events = RetainedEvents::default();
        let mut on_message = |message: &StoredHeaders| {
            if let Some(id) = message.id {
                published.remove(&id);
                if message.position.is_some() {
                    events.push(id);
                }
            }
            ControlFlow::Continue(())
        };
        scan.read_from(first, &mut on_message).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::scan::front_removed;
    use waljet_stream::info::{ClusterInfo, StreamConfig, StreamCounters};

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

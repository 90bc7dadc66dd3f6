//! Reads back streams of a real server, whose messages the tests have written themselves.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;

use async_nats::{Client, HeaderMap, jetstream};
use waljet_event::{History, Lsn, Position, Timestamp, headers};
use waljet_pipeline::read_back::{
    HeaderReader, MAX_REORDERING, ReadBackScope, find_after, find_dead_letters, find_recent, read_back, read_copies,
};
use waljet_pipeline::testing::letter_search;
use waljet_pipeline::{IdDigest, LowWatermark, Missing, ReadBack, StoredIds};
use waljet_testbed::{Nats, NatsOptions as ServerOptions, Pair};

use super::removed::read_retained_range;
use super::scan::HeaderScan;
use super::tail::info_and_tail;
use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, Matching, NatsOptions, StreamOptions};

const STREAM: &str = "OUTBOX";
const SPACE: &str = "outbox.>";

fn position(event: u64) -> Position {
    Position { history: History { system_id: 7, timeline: 1 }, commit_lsn: Lsn(8 * event), ordinal: 0 }
}

fn id(event: u64) -> IdDigest {
    IdDigest::of(&event.to_string())
}

/// Returns the digests by which `Matching::Position` knows these events: each id combined with its commit LSN.
fn placed(events: impl IntoIterator<Item = u64>) -> HashSet<IdDigest> {
    events.into_iter().map(|event| id(event).at(position(event).commit_lsn)).collect()
}

struct ServerFixture {
    _nats: Nats,
    options: NatsOptions,
    client: Client,
    api: JetStreamApi,
    stream: jetstream::stream::Stream,
    /// The low watermark for read-backs.
    watermark: Option<u64>,
}

impl ServerFixture {
    async fn with(events: impl IntoIterator<Item = u64>) -> Self {
        let nats = Nats::start(ServerOptions::new(&Pair::newest().unwrap())).await.unwrap();
        let options = NatsOptions { servers: vec![nats.url()], ..NatsOptions::default() };
        let client = async_nats::ConnectOptions::new().request_timeout(None).connect(nats.url()).await.unwrap();
        let config =
            jetstream::stream::Config { name: STREAM.into(), subjects: vec![SPACE.into()], ..Default::default() };
        let mut context = jetstream::new(client.clone());
        context.set_timeout(DEFAULT_CONNECT_TIMEOUT * 10);
        let stream = context.create_stream(config).await.unwrap();
        let api = JetStreamApi::on_client(&client, &options, DEFAULT_CONNECT_TIMEOUT * 10);
        let server = Self { _nats: nats, options, client, api, stream, watermark: None };
        server.publish(events, None).await;
        server
    }

    /// Publishes events, perhaps with a further header, and waits until the last one is stored.
    async fn publish(&self, events: impl IntoIterator<Item = u64>, mark: Option<&str>) {
        let mut events = events.into_iter().peekable();
        while let Some(event) = events.next() {
            let mut all = HeaderMap::new();
            all.insert(headers::MSG_ID, event.to_string());
            all.insert(headers::POSITION, position(event).to_string());
            all.insert(headers::COMMIT_TIME, headers::commit_time(Timestamp(0)).unwrap());
            mark.into_iter().for_each(|mark| all.insert(mark, "x"));
            if events.peek().is_some() {
                self.client.publish_with_headers("outbox.a", all, "".into()).await.unwrap();
            } else {
                self.client.request_with_headers("outbox.a", all, "".into()).await.unwrap();
            }
        }
    }

    fn scan<'a>(&'a self, info: &'a StreamInfo) -> HeaderScan<'a> {
        HeaderScan::new(&self.api, STREAM, &SPACE.into(), info)
    }

    async fn read(&self, from: u64, matching: Matching) -> (StoredIds, ReadBack) {
        let (info, tail) = info_and_tail(&self.api, STREAM, &SPACE.into()).await.unwrap();
        let low_watermark = self.watermark.map(|sequence| LowWatermark { from: position(from), sequence });
        let scope = ReadBackScope { from: position(from), matching, low_watermark, ..tail.scope() };
        read_back(&mut self.scan(&info), scope).await.unwrap()
    }

    /// Reads back from event `from`. Returns the stored ids, and what the stream may have removed.
    async fn read_back(&self, from: u64, matching: Matching) -> (HashSet<IdDigest>, Option<Missing>) {
        let (stored, report) = self.read(from, matching).await;
        assert_eq!((report.found, stored.through), (stored.ids.len() as u64, None));
        (stored.ids.iter().collect(), report.missing)
    }

    /// Returns how many messages a read-back needs after it has found the tail.
    async fn cost(&self, from: u64) -> u64 {
        self.read(from, Matching::Position).await.1.messages
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_read_back_finds_later_events_and_dead_letters_and_no_copies() {
    let mut server = ServerFixture::with(1..=4).await;
    assert_eq!(server.read_back(3, Matching::Position).await, (placed(3..=4), None));
    assert_eq!(server.read_back(3, Matching::Id).await, ([id(3), id(4)].into(), None));
    assert_eq!(server.cost(5).await, 4);
    server.watermark = Some(4);
    assert_eq!(server.cost(5).await, 0);
    server.publish([0], Some(headers::DEAD_LETTER)).await;
    assert_eq!((server.read_back(5, Matching::Position).await, server.cost(5).await), (([id(0)].into(), None), 1));

    server.publish(6..=8, Some(headers::REPLAY)).await;
    assert_eq!(server.read_back(5, Matching::Id).await, ([id(0)].into(), None));
    let info = server.api.state(STREAM).await.unwrap();
    let (copies, report) = read_copies(&mut server.scan(&info), 6).await.unwrap();
    assert_eq!((copies.ids, report.found, report.messages), ([id(7), id(8)].into_iter().collect(), 2, 2));
    assert!(!report.took.is_zero());
    let found = find_after(&mut server.scan(&info), &[id(1), id(3), id(0)].into(), 1).await;
    assert_eq!(found.unwrap(), HashMap::from([(id(3), 3), (id(0), 5)]));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn the_search_for_the_tail_behind_many_copies_reads_few_of_the_events() {
    let server = ServerFixture::with([]).await;
    // The server drops messages if too many are waiting to be stored.
    for first in (0..32_000).step_by(1000) {
        server.publish(first + 1..=first + 1000, (first >= 21_000).then_some(headers::REPLAY)).await;
    }
    let (_, tail) = info_and_tail(&server.api, STREAM, &SPACE.into()).await.unwrap();
    assert_eq!((tail.sequence, tail.position), (21_000, Some(position(21_000))));
    assert!(tail.messages_read < 11_000 + 10_000, "{} messages were read", tail.messages_read);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn only_an_event_on_the_same_timeline_can_have_overtaken_the_tail() {
    let server = ServerFixture::with([]).await;
    let lost_in_a_restore = Position { history: History { system_id: 7, timeline: 2 }, ..position(5) };
    let mut all = HeaderMap::new();
    all.insert(headers::MSG_ID, "5");
    all.insert(headers::POSITION, lost_in_a_restore.to_string());
    server.client.request_with_headers("outbox.a", all, "".into()).await.unwrap();
    server.publish([1, 4, 2], None).await;

    let (info, tail) = info_and_tail(&server.api, STREAM, &SPACE.into()).await.unwrap();
    let scope = ReadBackScope { from: position(3), matching: Matching::Id, ..tail.scope() };
    let (stored, _) = read_back(&mut server.scan(&info), scope).await.unwrap();
    assert_eq!(stored.ids, [id(4)].into_iter().collect());
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_removed_message_matters_unless_an_event_before_the_position_follows_it() {
    let server = ServerFixture::with(1..=6).await;
    let missing = async |from| server.read_back(from, Matching::Position).await.1;
    server.stream.delete_message(1).await.unwrap();
    assert_eq!(
        [missing(1).await, missing(2).await, missing(7).await],
        [Some(Missing::Before(position(2))), None, None]
    );
    server.stream.delete_message(4).await.unwrap();
    assert_eq!([missing(3).await, missing(5).await, missing(7).await], [Some(Missing::Between), None, None]);

    let published = [(id(4), 4), (id(5), 5), (id(9), 5)].into();
    let left =
        read_retained_range(&server.client, &server.options, &StreamOptions::default(), published).await.unwrap();
    assert_eq!(
        (left.events.count(), [5, 6].map(|event| left.events.places(&id(event)))),
        (2, [Some([0; 2]), Some([1; 2])])
    );
    assert_eq!(Vec::from_iter(left.lost_dead_letters), [id(9)]);
    server.stream.purge().await.unwrap();
    assert_eq!(missing(7).await, Some(Missing::Everything));

    // More deletions than the server can list count only if the stream removes messages by itself.
    for (limit, deleted, expected) in [(0, 1 << 20, 0), (1, 1 << 20, u64::MAX), (1, 0, 0)] {
        let mut info = StreamInfo::default();
        (info.state.num_deleted, info.config.max_msgs_per_subject) = (deleted, limit);
        assert_eq!(server.scan(&info).last_deleted().await.unwrap(), expected);
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn with_a_watermark_exactly_the_later_messages_matter_in_whichever_order_they_are() {
    let mut server = ServerFixture::with([1, 2, 5, 3]).await;
    server.watermark = Some(2);
    assert_eq!((server.read_back(4, Matching::Position).await, server.cost(4).await), ((placed([5]), None), 2));
    server.stream.purge().sequence(3).await.unwrap();
    assert_eq!(server.read_back(4, Matching::Position).await.1, None);
    server.stream.purge().sequence(4).await.unwrap();
    assert_eq!(server.read_back(4, Matching::Position).await.1, Some(Missing::Between));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn events_far_before_the_end_are_found() {
    let last = MAX_REORDERING as u64 + 1500;
    let server = ServerFixture::with(1..=last).await;
    assert!(server.read_back(2, Matching::Position).await == (placed(2..=last), None));
    assert!(server.cost(last).await < last, "the search for a late position does not read the whole stream");
    let info = server.api.state(STREAM).await.unwrap();
    let search = letter_search(&[2, last, last + 1].map(|event| (position(event).commit_lsn, 0, Timestamp(0))));
    assert_eq!(find_dead_letters(&mut server.scan(&info), &search).await.unwrap(), [(1, 2), (2, last)]);
    let received = || server.client.statistics().in_messages.load(Ordering::Relaxed);
    let before = received();
    find_recent(&mut server.scan(&info), &[id(last)].into()).await.unwrap();
    assert!((1..last / 2).contains(&(received() - before)), "a recent event needs only a short search");
    let (before, search) = (received(), letter_search(&[(position(last).commit_lsn, 0, Timestamp(0))]));
    find_dead_letters(&mut server.scan(&info), &search).await.unwrap();
    assert!(received() - before < last, "a dead letter is not stored long before its position");
    let found = find_recent(&mut server.scan(&info), &[id(1), id(last)].into()).await;
    assert_eq!(found.unwrap(), HashMap::from([1, last].map(|event| (id(event), position(event)))));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn all_events_remain_until_a_purge_and_a_dead_letter_proves_nothing_about_them() {
    let server = ServerFixture::with(1..=2).await;
    let left =
        read_retained_range(&server.client, &server.options, &StreamOptions::default(), HashMap::new()).await.unwrap();
    assert_eq!(
        (left.events.count(), [1, 2].map(|event| left.events.places(&id(event)))),
        (2, [Some([0; 2]), Some([1; 2])])
    );
    // Only a dead letter remains, so nothing shows where the removed events were.
    server.publish([0], Some(headers::DEAD_LETTER)).await;
    server.stream.purge().sequence(3).await.unwrap();
    assert_eq!(server.read_back(3, Matching::Position).await, ([id(0)].into(), Some(Missing::Everything)));
}

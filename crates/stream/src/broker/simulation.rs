//! Runs the real reader against a store that evicts between any two requests, and an archive that lags behind.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod commands;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use waljet_event::filter::covers;
use waljet_event::headers::{FIRST_STORED, MSG_ID, POSITION};
use waljet_fault::Fault;

use super::Broker;
use super::store::{StoreFuture, StreamStore};
use crate::archive::SharedArchive;
use crate::gap::Gap;
use crate::info::{StreamConfig, StreamCounters, StreamInfo};
use crate::reader::Stream;
use crate::{
    Absences, Archive, BROKER, Copies, Excerpt, Extent, Message, PackedHeaders, Refused, Selection, StreamPosition,
};

const CREATED: &str = "2026-01-01T00:00:00Z";
const MESSAGES: u64 = 200;
const WANTED: &str = "wanted";

/// Which data a simulation run loses permanently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Losses {
    None,
    /// Individual messages and outbox rows are deleted.
    Single,
    /// The floor rises, even past events that a reader still needs.
    Oldest,
}

/// The combined state of NATS (the store) and PostgreSQL (the journal and the outbox).
#[derive(Debug, Default)]
struct SimulatedServers {
    random: fastrand::Rng,
    /// Whether each message is for the reader.
    wanted: Vec<bool>,
    /// The first sequence that the archive retains.
    floor: u64,
    /// The first sequence that NATS still holds.
    store_first: u64,
    /// The last sequence that the journal has recorded.
    journal_end: u64,
    /// Messages that were deleted from the middle of the stream.
    deleted: BTreeSet<u64>,
    /// Events whose outbox rows were deleted.
    rowless: BTreeSet<u64>,
    /// Messages that a replay published, which the reader does not want.
    copies: BTreeSet<u64>,
    /// Whether one in a hundred requests fails.
    fails: bool,
    archive_requests: usize,
    rows_read: usize,
}

impl SimulatedServers {
    fn last(&self) -> u64 {
        self.wanted.len() as u64
    }

    fn is_wanted(&self, sequence: u64) -> bool {
        self.wanted[sequence as usize - 1]
    }

    fn is_gone(&self, sequence: u64) -> bool {
        self.deleted.contains(&sequence) || self.rowless.contains(&sequence)
    }

    /// Builds the message at a sequence. NATS stores it at the time `10 * sequence`, and the archive reports one more.
    fn message(&self, sequence: u64, is_archived: bool) -> Message {
        let id = sequence.to_string();
        let mut headers = vec![(MSG_ID, &*id), (POSITION, &*id)];
        headers.extend(is_archived.then_some((FIRST_STORED, "")));
        let position = StreamPosition::new(sequence, 10 * sequence.cast_signed() + i64::from(is_archived));
        let subject = if self.is_wanted(sequence) { WANTED } else { "other" };
        Message::new(position, subject.to_owned(), PackedHeaders::new(&headers), Bytes::new())
    }

    /// Answers a query of the archive with a random number of sequences from the start of `range`.
    fn excerpt(&mut self, range: &RangeInclusive<u64>, needs_rows: bool) -> Excerpt {
        let first = self.floor.max(*range.start());
        let last = self.journal_end.min(*range.end()).min(first + self.random.u64(..12));
        let kept = (first..=last).filter(|at| !self.deleted.contains(at) && !self.copies.contains(at));
        let (lost, found): (Vec<_>, Vec<_>) = kept.partition(|at| needs_rows && self.rowless.contains(at));
        self.rows_read += if needs_rows { found.len() } else { 0 };
        let messages = found.into_iter().map(|at| self.message(at, true)).collect();
        Excerpt { messages, lost: lost.into_iter().map(|at| (at, at)).collect(), last }
    }

    /// Makes one random change to the servers.
    fn step(&mut self, losses: Losses) {
        let last = self.last();
        match self.random.u8(..12) {
            // Publish a few messages: replay copies (`kind` 0), other subjects (1), or wanted events.
            0..3 => {
                let (kind, to) = (self.random.u8(..6), MESSAGES.min(last + self.random.u64(1..8)));
                self.wanted.resize(to as usize, kind > 1);
                self.copies.extend((last + 1..=to).filter(|_| kind == 0));
            }
            // The journal catches up.
            3..7 => self.journal_end = last,
            // NATS evicts messages, but only those that the journal has.
            7..10 => {
                self.store_first = self.store_first.max((self.journal_end + 1).saturating_sub(self.random.u64(..9)));
            }
            10 if losses == Losses::Single && self.store_first < last => {
                self.deleted.insert(self.random.u64(self.store_first + 1..=last));
            }
            11 if losses == Losses::Single => {
                self.rowless.insert(last.saturating_sub(self.random.u64(..10)));
            }
            11 if losses == Losses::Oldest => self.floor = self.random.u64(self.floor..=self.store_first),
            _ => {}
        }
    }
}

#[derive(Debug)]
struct Simulation(Mutex<SimulatedServers>);

impl Simulation {
    fn new(seed: u64) -> Arc<Self> {
        let servers = SimulatedServers {
            random: fastrand::Rng::with_seed(seed),
            floor: 1,
            store_first: 1,
            ..SimulatedServers::default()
        };
        Arc::new(Self(Mutex::new(servers)))
    }

    /// Creates a stream of 100 events. The journal has the first 90, and the store has the last 20.
    fn at_rest() -> Arc<Self> {
        let servers = SimulatedServers {
            wanted: vec![true; 100],
            floor: 1,
            store_first: 81,
            journal_end: 90,
            ..SimulatedServers::default()
        };
        Arc::new(Self(Mutex::new(servers)))
    }

    fn servers(&self) -> MutexGuard<'_, SimulatedServers> {
        self.0.lock().unwrap()
    }

    fn broker(self: &Arc<Self>) -> Broker {
        let broker = Broker::new(self.clone(), "S".to_owned(), vec![WANTED.to_owned()]);
        Broker { archive: Some(SharedArchive::new(self.clone())), ..broker }
    }

    fn is_one_in(&self, cases: u32) -> bool {
        self.servers().random.u32(..cases) == 0
    }

    /// Sleeps for a random time of up to `millis`, and occasionally much longer.
    async fn pause(&self, millis: u64) {
        let max_millis = if self.is_one_in(20) { 30 * millis } else { millis };
        let millis = self.servers().random.u64(..max_millis);
        sleep(Duration::from_millis(millis)).await;
    }

    async fn request<T>(&self, respond: impl FnOnce(&mut SimulatedServers) -> T) -> Result<T, Fault> {
        self.pause(20).await;
        let response = respond(&mut self.servers());
        self.pause(20).await;
        if self.is_one_in(100) && self.servers().fails { Err(Fault::new(BROKER, "no response")) } else { Ok(response) }
    }

    async fn ask_store<T>(&self, respond: impl FnOnce(&mut SimulatedServers) -> T) -> Result<T, Refused> {
        self.request(respond).await.map_err(|fault| Refused::failed(fault.summary()))
    }

    async fn ask_archive<T>(&self, respond: impl FnOnce(&mut SimulatedServers) -> T) -> Result<T, Fault> {
        self.servers().archive_requests += 1;
        self.request(respond).await
    }

    async fn publish_and_evict(self: Arc<Self>, losses: Losses) {
        loop {
            self.pause(100).await;
            self.servers().step(losses);
        }
    }
}

impl StreamStore for Simulation {
    fn info<'a>(&'a self, _stream: &'a str, _options: Value) -> StoreFuture<'a, StreamInfo> {
        Box::pin(self.ask_store(|servers| {
            let (first_seq, last_seq) = (servers.store_first, servers.last());
            let deleted: Vec<u64> = servers.deleted.range(first_seq..).copied().collect();
            let num_deleted = deleted.len() as u64;
            let messages = last_seq + 1 - first_seq - num_deleted;
            StreamInfo {
                created: CREATED.to_owned(),
                config: StreamConfig { metadata: json!({ "waljet.journal": "on" }), ..StreamConfig::default() },
                state: StreamCounters {
                    messages,
                    first_seq,
                    last_seq,
                    num_deleted,
                    deleted: Some(deleted),
                    ..StreamCounters::default()
                },
                ..StreamInfo::default()
            }
        }))
    }

    fn first<'a>(&'a self, Selection { filters, from, .. }: Selection<'a>) -> StoreFuture<'a, Option<Message>> {
        Box::pin(self.ask_store(move |servers| {
            let stored = (from.max(servers.store_first)..=servers.last()).filter(|at| !servers.deleted.contains(at));
            stored.map(|at| servers.message(at, false)).find(|message| covers(&filters[0], &message.subject))
        }))
    }
}

impl Archive for Simulation {
    fn stream(&self) -> &str {
        "S"
    }

    fn extent(&self) -> BoxFuture<'_, Result<Option<Extent>, Fault>> {
        Box::pin(self.ask_archive(|servers| {
            let deleted = servers.deleted.union(&servers.copies).map(|at| *at..=*at).collect();
            let copies = Copies::from([("again".to_owned(), servers.copies.iter().map(|at| *at..=*at).collect())]);
            let absences = Absences { floor: servers.floor, deleted, copies, holes: Vec::new() };
            Some(Extent { history: CREATED.to_owned(), end: servers.journal_end, absences })
        }))
    }

    fn read(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
        Box::pin(self.ask_archive(move |servers| servers.excerpt(&range, true)))
    }

    fn ids(&self, range: RangeInclusive<u64>) -> BoxFuture<'_, Result<Excerpt, Fault>> {
        Box::pin(self.ask_archive(move |servers| servers.excerpt(&range, false)))
    }
}

/// What a reader has got.
#[derive(Debug, Default)]
struct Received {
    /// The sequence of each event, and whether it came from the archive.
    events: Vec<(u64, bool)>,
    removed: Vec<(u64, u64)>,
    expired_to: u64,
}

/// Reads at an uneven pace, and begins again at its position now and then.
async fn read(simulation: &Simulation, stream: &Stream, mut position: StreamPosition, last: u64) -> Received {
    let (mut received, idle) = (Received::default(), Duration::from_millis(300));
    let mut pages = stream.pages(position, 1, idle).await;
    while position.sequence < last {
        match timeout(Duration::from_secs(600), pages.next()).await.expect("the reader moves on") {
            Ok(page) => {
                let events = page.events.iter().map(|(at, event)| (at.sequence, event.header(FIRST_STORED).is_some()));
                received.events.extend(events);
                received.removed.extend(page.removed);
                position = page.to;
            }
            Err(Gap::Expired { to, .. }) => (received.expired_to, position) = (to, StreamPosition::new(to, 0)),
            Err(gap) => unreachable!("{gap:?} after {position:?}"),
        }
        simulation.pause(100).await;
        if simulation.is_one_in(20) {
            pages = stream.pages(position, 1, idle).await;
        }
    }
    received
}

/// Runs one seed, and checks that each wanted event arrives in order or is reported, and that no false loss is
/// reported.
async fn run(seed: u64) -> Received {
    let (simulation, losses) =
        (Simulation::new(seed), [Losses::None, Losses::Single, Losses::Oldest][(seed % 3) as usize]);
    let stream = Stream::inspecting(simulation.broker()).await.unwrap().waiting_at_holes(&[]);
    simulation.servers().fails = true;
    let relay = tokio::spawn(Arc::clone(&simulation).publish_and_evict(losses));
    let received = read(&simulation, &stream, StreamPosition::default(), MESSAGES).await;
    relay.abort();

    let (servers, Received { events, removed, expired_to }) = (simulation.servers(), &received);
    assert!(events.is_sorted_by(|one, next| one.0 < next.0), "seed {seed}: {events:?}");
    assert!(*expired_to < servers.floor, "seed {seed}: {expired_to} has not expired");
    assert!(
        removed.iter().all(|(from, to)| servers.is_gone(*from) && servers.is_gone(*to)),
        "seed {seed}: {removed:?}"
    );
    for at in 1..=MESSAGES {
        let is_removed = servers.is_gone(at) && removed.iter().any(|(from, to)| (*from..=*to).contains(&at));
        let is_reported = is_removed || *expired_to > 0 && at < servers.floor;
        let has_come = events.binary_search_by_key(&at, |(sequence, _)| *sequence).is_ok();
        assert!(if servers.is_wanted(at) { has_come || is_reported } else { !has_come }, "seed {seed}: message {at}");
    }
    received
}

#[tokio::test(start_paused = true)]
async fn a_reader_changes_between_store_and_archive_and_reports_only_what_is_really_gone() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    if let Some(seed) = number("WALJET_SIM_SEED") {
        run(seed).await;
        return;
    }
    let (mut to_store, mut to_archive, mut removals, mut expiries) = (0, 0, 0, 0);
    let first = number("WALJET_SIM_FIRST_SEED").unwrap_or(0);
    for seed in first..first + number("WALJET_SIM_SEEDS").unwrap_or(0).max(30) {
        let Received { events, removed, expired_to } = run(seed).await;
        to_store += events.windows(2).filter(|pair| pair[0].1 && !pair[1].1).count();
        to_archive += events.windows(2).filter(|pair| !pair[0].1 && pair[1].1).count();
        (removals, expiries) = (removals + removed.len(), expiries + usize::from(expired_to > 0));
    }
    assert!(
        to_store.min(to_archive) > 30 && removals.min(expiries) > 0,
        "{to_store} {to_archive} {removals} {expiries}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_keeps_up_never_asks_the_archive() {
    let simulation = Simulation::at_rest();
    let stream = Stream::inspecting(simulation.broker()).await.unwrap();
    simulation.servers().archive_requests = 0;
    simulation.servers().wanted.push(false);
    let position = simulation.servers().message(85, false).position;
    // The reader starts after message 85, inside the store, so it gets events 86 to 100. Message 101 is unwanted.
    assert_eq!(read(&simulation, &stream, position, 101).await.events.len(), 15);
    assert_eq!(simulation.servers().archive_requests, 0);
}

#[tokio::test(start_paused = true)]
async fn events_are_found_by_sequence_and_by_time_also_without_a_store() {
    let simulation = Simulation::at_rest();
    simulation.servers().floor = 11;
    simulation.servers().rowless = [11, 12, 30].into();
    for (broker, last) in [(simulation.broker(), 100), (Broker::archived(simulation.clone(), vec![">".to_owned()]), 90)]
    {
        // Events 11 and 12 have no rows, so a new reader starts at 13. The last event without a row is 30.
        assert_eq!((broker.inspect_for_new_reader().await.unwrap().first, broker.end_of_loss(12).await), (13, 30));
        let stream = Stream::inspecting(broker).await.unwrap().waiting_at_holes(&[]);
        assert_eq!(stream.sequences().await.unwrap(), 11..last + 1);
        for (time, sequence) in [(5, 12), (405, 40), (805, 80), (855, 85), (5000, last)] {
            assert_eq!(stream.position_at(time).await.unwrap().sequence, sequence);
        }
        for (sequence, exists) in [(10, false), (30, false), (40, true), (85, true)] {
            let event = stream.event(StreamPosition::new(sequence, 10 * sequence.cast_signed())).await.unwrap();
            assert_eq!(event.map(|event| event.id().to_owned()), exists.then(|| sequence.to_string()));
        }
        let position = simulation.servers().message(40, false).position;
        for (position, gap) in [
            (position, None),
            (StreamPosition { fingerprint: 0, ..position }, None),
            (StreamPosition { fingerprint: 1, ..position }, Some(Gap::WentBack)),
            (StreamPosition::new(5, 50), Some(Gap::Expired { from: 6, to: 10 })),
        ] {
            assert_eq!(stream.gap(stream.created, position).await.unwrap(), gap);
        }
        assert_eq!(read(&simulation, &stream, position, last).await.events.len() as u64, last - 40);
    }
}

#[tokio::test(start_paused = true)]
async fn a_series_of_single_events_is_read_ahead_but_an_erased_one_does_not_stay() {
    let simulation = Simulation::at_rest();
    let stream = Stream::inspecting(simulation.broker()).await.unwrap();
    let id_at = async |sequence| stream.event_at(sequence).await.unwrap().map(|event| event.id().to_owned());
    assert!(id_at(1).await.is_some());
    assert_eq!(simulation.servers().rows_read, 1);
    for sequence in 2..=70 {
        assert_eq!(id_at(sequence).await, Some(sequence.to_string()));
    }
    assert!(simulation.servers().archive_requests < 70, "a request for the extent and one for the row would be 140");
    simulation.servers().rowless.extend(71..=80);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(id_at(71).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_ids_before_a_position_need_no_rows() {
    let (simulation, (sender, mut messages)) = (Simulation::at_rest(), tokio::sync::mpsc::channel(10));
    let (broker, created) = (simulation.broker().with_only_ids_to(70), crate::requests::micros(CREATED));
    tokio::spawn(broker.read(created, StreamPosition::default(), 0, sender, |message| message.position.sequence));
    for sequence in 1..=100 {
        assert_eq!(messages.recv().await, Some(Ok(sequence)));
    }
    // Only events 71 to 80 need rows: those up to 70 are read as ids, and those from 81 on are still in NATS.
    assert_eq!(simulation.servers().rows_read, 10);
}

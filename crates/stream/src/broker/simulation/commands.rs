//! One suite for the reader of commands: on the store alone, on the archive alone, and on both during eviction.

use std::sync::Arc;

use waljet_event::Timestamp;
use waljet_event::headers::FIRST_STORED;

use super::{MESSAGES, Simulation, WANTED};
use crate::Broker;
use crate::reader::{Absence, Absent, Detail, Record, Stream};

/// The first kept sequence, and one whose message was deleted.
const FIRST: u64 = 11;
const DELETED: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sources {
    StreamStore,
    Archive,
    Both,
}

/// Returns each combination of sources with eight seeds.
fn cases() -> impl Iterator<Item = (Sources, u64)> {
    [Sources::StreamStore, Sources::Archive, Sources::Both]
        .into_iter()
        .flat_map(|of| (0..8).map(move |seed| (of, seed)))
}

fn is_wanted(sequence: u64) -> bool {
    (FIRST..=MESSAGES).contains(&sequence) && sequence != DELETED && !sequence.is_multiple_of(3)
}

/// Opens a stream whose messages from `FIRST` on are in both NATS and the archive, reading only from `sources`.
async fn open((sources, seed): (Sources, u64)) -> (Arc<Simulation>, Stream) {
    let simulation = Simulation::new(seed);
    {
        let mut servers = simulation.servers();
        servers.wanted = (1..=MESSAGES).map(is_wanted).collect();
        (servers.floor, servers.store_first, servers.journal_end) = (FIRST, FIRST, MESSAGES);
        servers.deleted.insert(DELETED);
    }
    let broker = match sources {
        Sources::StreamStore => Broker { archive: None, ..simulation.broker() },
        Sources::Archive => Broker::archived(simulation.clone(), vec![WANTED.to_owned()]),
        Sources::Both => {
            tokio::spawn(evict(Arc::clone(&simulation)));
            simulation.broker()
        }
    };
    let mut stream = Stream::of(broker, 0);
    stream.measure(0).await.unwrap();
    (simulation, stream)
}

/// Evicts the oldest messages from NATS in random steps, until only a few are left.
async fn evict(simulation: Arc<Simulation>) {
    while simulation.servers().store_first < MESSAGES - 20 {
        simulation.pause(100).await;
        let mut servers = simulation.servers();
        servers.store_first += servers.random.u64(..16);
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_has_each_message_once_and_in_order_and_a_fault_is_no_absence() {
    let (mut faults, mut changes) = (0, 0);
    for (case, detail) in cases().flat_map(|case| [Detail::Ids, Detail::Headers, Detail::Whole].map(|of| (case, of))) {
        let (simulation, stream) = open(case).await;
        assert_eq!(stream.bounds.sequences(), FIRST..MESSAGES + 1, "{case:?}");
        simulation.servers().fails = true;
        // The range ends at a message with another subject.
        let (mut records, mut found, mut absences) = (stream.records(5..196, detail), Vec::new(), Vec::new());
        while let Some(record) = records.next().await.transpose() {
            match record {
                Ok(Record::Message(one)) => {
                    found.push((one.position.sequence, one.headers.get(FIRST_STORED).is_some()));
                }
                Ok(Record::Absent(absent)) => absences.push(absent),
                Err(_) => faults += 1,
            }
        }
        assert!(found.iter().map(|(at, _)| *at).eq((5..196).filter(|at| is_wanted(*at))), "{case:?}: {found:?}");
        assert_eq!(absences, [Absent { from: 5, to: FIRST - 1, reason: Absence::Expired }], "{case:?}");
        assert!(detail != Detail::Ids || simulation.servers().rows_read == 0, "{case:?}");
        changes += found.windows(2).filter(|pair| pair[0].1 != pair[1].1).count();
    }
    assert!(faults > 10 && changes > 10, "{faults} faults, {changes} changes of the source");
}

#[tokio::test(start_paused = true)]
async fn messages_are_found_by_sequence_and_by_time() {
    for case in cases() {
        let (_, stream) = open(case).await;
        for at in [0, FIRST - 1, FIRST, 12, DELETED, 100, MESSAGES, MESSAGES + 1] {
            let found = stream.message(at, Detail::Whole).await.unwrap().map(|message| message.position.sequence);
            assert_eq!(found, is_wanted(at).then_some(at), "{case:?}");
        }
        let stream = open(case).await.1.with_subjects(">");
        for (time, last) in [(0, FIRST - 1), (305, 30), (505, DELETED - 1), (1905, 190), (9000, MESSAGES)] {
            assert_eq!(stream.last_before(Timestamp(time)).await.unwrap(), last, "{case:?}");
        }
        for (from, next) in [(1, Some(FIRST)), (DELETED, Some(DELETED + 1)), (MESSAGES + 1, None)] {
            assert_eq!(stream.next(">", from).await.unwrap().map(|(at, _)| at), next, "{case:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_without_a_row_comes_from_the_store_or_is_reported() {
    for case in cases() {
        let ((simulation, stream), mut found) = (open(case).await, Vec::new());
        simulation.servers().rowless.extend([13, 100]);
        let mut take = |message: crate::Message| found.push(message.position.sequence);
        let absences = stream.read(stream.bounds.sequences(), &mut take).await.unwrap();
        for at in [13, 100] {
            let is_reported = absences.contains(&Absent { from: at, to: at, reason: Absence::RowsGone });
            assert_ne!(is_reported, found.contains(&at), "{case:?}");
            assert!(case.0 == Sources::Both || is_reported == (case.0 == Sources::Archive), "{case:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_read_gets_the_messages_that_arrive_later() {
    for case in cases() {
        let (simulation, stream) = open(case).await;
        let mut records = stream.follow(FIRST);
        let later = tokio::spawn(async move {
            tokio::time::sleep(std::time::Duration::from_secs(100)).await;
            let mut servers = simulation.servers();
            servers.wanted.push(true);
            servers.journal_end += 1;
        });
        for at in (FIRST..=MESSAGES).filter(|at| is_wanted(*at)).chain([MESSAGES + 1]) {
            assert_eq!(records.next_message().await.unwrap().unwrap().position.sequence, at, "{case:?}");
        }
        later.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn events_that_expire_after_the_stream_was_opened_are_reported() {
    let (simulation, stream) = open((Sources::Archive, 0)).await;
    simulation.servers().floor = 30;
    let absences = stream.read(stream.bounds.sequences(), &mut drop).await.unwrap();
    assert_eq!(absences, [Absent { from: FIRST, to: 29, reason: Absence::Expired }]);
}

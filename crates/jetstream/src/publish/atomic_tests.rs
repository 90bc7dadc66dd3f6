//! Tests with scripted responses to atomic batches.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use waljet_fault::Action;
use waljet_pipeline::testing::message;

use super::*;
use crate::connect::api::StreamConfig;

/// The stream's last sequence at the start of each test.
const BASE: u64 = 100;

/// Units with their messages.
struct AtomicFixture {
    units: AtomicUnits,
    messages: InFlightMessages,
}

fn units(shared: bool) -> AtomicFixture {
    tested(AtomicUnits::new(AtomicOptions { id: "id".into(), shared, singly: None }, BASE))
}

fn tested(units: AtomicUnits) -> AtomicFixture {
    AtomicFixture { units, messages: InFlightMessages::default() }
}

fn position(commit: u64, ordinal: u64) -> Position {
    format!("1:1:0/{commit:X}:{ordinal}").parse().unwrap()
}

/// Adds `len` events of the transaction that commits at LSN `commit`. `whole` says that they are to be stored as an
/// entire transaction, and `complete` that the last one ends the unit.
fn push(units: &mut AtomicFixture, commit: u64, len: u64, whole: bool, complete: bool) {
    for ordinal in 0..len {
        let placement = Placement { first: ordinal == 0, last: complete && ordinal + 1 == len, whole };
        let message = message(position(commit, ordinal), &ordinal.to_string());
        units.units.push(&message, placement);
        units.messages.push(message.into());
    }
}

/// A sent message: reply subject, batch sequence, whether it commits, expected sequence, and whether it has the header
/// for a split transaction.
type SentMessage = (String, Option<String>, bool, Option<String>, bool);

/// Sends all units that are ready, and returns their messages.
fn begin(units: &mut AtomicFixture) -> Vec<SentMessage> {
    let mut all = Vec::new();
    units.units.send_ready(&units.messages, Instant::now(), |message| {
        let value = |name: &str| {
            let line = message.added.split("\r\n").find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            line.map(str::to_owned)
        };
        let (commits, split) = (value("Nats-Batch-Commit").is_some(), value("Waljet-Atomic").is_some());
        let reply = message.reply.1.to_owned();
        all.push((reply, value("Nats-Batch-Sequence"), commits, value("Nats-Expected-Last-Sequence"), split));
    });
    all
}

/// Passes a response to the units. `PublishResponse::Unknown` stands for an empty response.
fn take(units: &mut AtomicFixture, token: u64, response: &PublishResponse) -> AtomicOutcome {
    units.units.handle_response(token, response, *response == PublishResponse::Unknown, Instant::now())
}

/// The response to the commit of a batch of `count` messages that ends at `sequence`.
fn over(count: u64, sequence: u64) -> PublishResponse {
    PublishResponse::BatchEnd { count, sequence, duplicate: false }
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

#[test]
fn a_transaction_is_one_batch_with_an_expected_sequence_and_a_commit() {
    let mut units = units(false);
    push(&mut units, 10, 3, true, true);
    push(&mut units, 20, 1, true, true);
    let expected = [
        ("0".to_owned(), some("1"), false, some("100"), false),
        ("1".to_owned(), some("2"), false, None, false),
        ("2".to_owned(), some("3"), true, None, false),
        // One message needs no batch, and is sent without waiting.
        ("3".to_owned(), None, false, some("103"), false),
    ];
    assert_eq!(begin(&mut units), expected);
    assert!(matches!(take(&mut units, 0, &PublishResponse::Unknown), AtomicOutcome::Continue));
    assert!(matches!(take(&mut units, 2, &over(3, 103)), AtomicOutcome::Stored(Ack { token: 2, sequence: 103, .. })));
}

#[test]
fn an_incomplete_transaction_waits_and_so_do_later_ones() {
    let mut units = units(false);
    push(&mut units, 10, 3, true, false);
    assert_eq!(begin(&mut units), []);
}

#[test]
fn a_part_of_a_transaction_is_marked_as_split() {
    let mut units = units(false);
    push(&mut units, 10, 2, false, true);
    assert!(begin(&mut units).iter().all(|(_, _, _, _, split)| *split));
}

#[test]
fn at_most_four_batches_are_in_flight_and_one_with_another_publisher() {
    for (shared, max_batch) in [(false, 4), (true, 1)] {
        let mut units = units(shared);
        for commit in 1..=6 {
            push(&mut units, commit * 16, 2, true, true);
        }
        assert_eq!(begin(&mut units).len(), max_batch * 2);
        assert_eq!(begin(&mut units), []);
        units.units.acknowledged(1, Instant::now());
        units.units.reset_expected_sequence(BASE + 2);
        let next = begin(&mut units);
        let expected = (!shared).then(|| (BASE + max_batch as u64 * 2).to_string());
        assert_eq!((next.len(), &next[0].3), (2, &expected));
    }
}

#[test]
fn a_batch_refused_twice_because_of_its_ids_is_sent_message_by_message() {
    let mut memory = AtomicModeState::default();
    let duplicate = PublishResponse::Error { err_code: 10201, description: String::new() };
    for _ in 0..2 {
        assert_eq!(memory.singly(), None);
        let mut units = units(false);
        push(&mut units, 10, 2, true, true);
        begin(&mut units);
        assert!(matches!(take(&mut units, 1, &duplicate), AtomicOutcome::Unbatched));
        memory.note_generation_end(&units.units);
    }
    assert_eq!(memory.singly(), Some(position(10, 0)));
    let mut units =
        tested(AtomicUnits::new(AtomicOptions { id: "id".into(), shared: false, singly: memory.singly() }, BASE));
    push(&mut units, 10, 2, true, true);
    push(&mut units, 20, 2, true, true);
    assert_eq!(begin(&mut units), [("0".to_owned(), None, false, some("100"), true)]);
    // The first message is a duplicate, which uses no sequence, so the second one expects 100 again.
    units.units.acknowledged(0, Instant::now());
    units.units.reset_expected_sequence(BASE);
    assert_eq!(begin(&mut units), [("1".to_owned(), None, false, some("100"), true)]);
    units.units.acknowledged(1, Instant::now());
    units.units.reset_expected_sequence(BASE + 1);
    assert_eq!(begin(&mut units)[0].3, some("101"));
    assert_eq!(memory.count(units.units.take_stored().unwrap()), (0, 1));
}

#[test]
fn after_a_duplicate_a_batch_that_is_refused_because_of_its_ids_is_repeated_at_once() {
    let mut units = units(false);
    units.units.follows_duplicate = true;
    push(&mut units, 10, 2, true, true);
    begin(&mut units);
    let duplicate = PublishResponse::Error { err_code: 10201, description: String::new() };
    assert!(matches!(take(&mut units, 1, &duplicate), AtomicOutcome::Continue));
    assert_eq!(begin(&mut units), [("0".to_owned(), None, false, some("100"), true)]);
    units.units.acknowledged(0, Instant::now());
    units.units.reset_expected_sequence(BASE);
    assert_eq!(begin(&mut units), [("1".to_owned(), None, false, some("100"), true)]);
}

#[test]
fn the_maximum_batch_size_of_the_server_is_used() {
    for (description, max_batch) in [("atomic publish batch is too large: 50", 50), ("too large", 100)] {
        let mut memory = AtomicModeState::default();
        let mut units = units(false);
        push(&mut units, 10, 200, true, true);
        begin(&mut units);
        take(&mut units, 60, &PublishResponse::Error { err_code: 10199, description: description.into() });
        memory.note_generation_end(&units.units);
        assert_eq!(memory.max_batch, max_batch);
    }
}

#[test]
fn a_server_that_acknowledges_each_message_does_not_support_atomic_batches() {
    let mut units = units(false);
    push(&mut units, 10, 2, true, true);
    begin(&mut units);
    match take(&mut units, 0, &PublishResponse::Stored { sequence: 101, duplicate: false }) {
        AtomicOutcome::Failed(fault) => {
            assert_eq!((fault.code, fault.action), (error::STREAM_NOT_ATOMIC, Action::Retry));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn missing_support_for_atomic_batches_is_reported_with_its_remedy() {
    let info = |allow_atomic| StreamInfo {
        config: StreamConfig { allow_atomic, ..StreamConfig::default() },
        ..StreamInfo::default()
    };
    let missing = |server, allowed| unsupported(server, &info(allowed), "S").map(|(why, _)| why);
    assert_eq!(missing("2.12.1", true), None);
    assert!(missing("2.12.0", true).unwrap().contains("2.12.1"));
    assert!(missing("2.15.1", false).unwrap().contains("allow_atomic"));
}

//! Tests with scripted responses to batches. A reply subject such as `id-1.256.fail.3.2.$FI` means: batch 1, a progress
//! report every 256 messages, message 3, operation 2 (0 starts a batch, 1 appends, 2 commits, 4 asks for progress).

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use std::ops::{Deref, DerefMut};

use waljet_fault::{Action, Code};
use waljet_pipeline::testing::message;

use super::*;
use crate::connect::api::StreamConfig;

/// The stream's last sequence at the start of each test.
const BASE: u64 = 100;

/// Batches with their messages.
struct FastFixture {
    batches: FastBatches,
    messages: InFlightMessages,
}

impl FastFixture {
    fn continue_sending(&mut self, base: u64, now: Instant, send: impl FnMut(OutgoingMessage<'_>) -> bool) {
        self.batches.continue_sending(&self.messages, base, now, send);
    }

    fn is_full(&self) -> bool {
        self.batches.is_full(&self.messages)
    }
}

impl Deref for FastFixture {
    type Target = FastBatches;

    fn deref(&self) -> &FastBatches {
        &self.batches
    }
}

impl DerefMut for FastFixture {
    fn deref_mut(&mut self) -> &mut FastBatches {
        &mut self.batches
    }
}

fn batches(window: usize, replicated: bool) -> FastFixture {
    with_options(FastBatchOptions {
        id: "id".into(),
        window,
        replicated,
        shared: false,
        duplicate_window: SAFE_DUPLICATE_WINDOW,
    })
}

fn with_options(with_options: FastBatchOptions) -> FastFixture {
    FastFixture { batches: FastBatches::new(with_options), messages: InFlightMessages::default() }
}

fn position(ordinal: u64) -> Position {
    format!("1:1:0/10:{ordinal}").parse().unwrap()
}

/// Adds `count` messages.
fn push(batches: &mut FastFixture, count: u64) {
    let first = batches.messages.next_token();
    for ordinal in first..first + count {
        batches.messages.push(message(position(ordinal), &ordinal.to_string()).into());
    }
}

/// Starts a batch, and returns its reply subjects.
fn begin(batches: &mut FastFixture) -> Vec<String> {
    begin_with(batches).into_iter().map(|(reply, _)| reply).collect()
}

/// Starts a batch, and returns its reply subjects and the added headers.
fn begin_with(batches: &mut FastFixture) -> Vec<(String, String)> {
    let mut all = Vec::new();
    batches.continue_sending(BASE, Instant::now(), |message| {
        all.push((message.reply.1.to_owned(), message.added.to_owned()));
        true
    });
    all
}

/// Passes a response on the reply subject `reply` to the batches.
fn take(batches: &mut FastFixture, reply: &str, response: PublishResponse) -> FastOutcome {
    batches.handle_response(reply, response, Instant::now())
}

/// The response to the end of a complete batch.
fn batch_end(count: u64, sequence: u64) -> PublishResponse {
    PublishResponse::BatchEnd { count, sequence, duplicate: false }
}

/// Returns the token and the sequence of an outcome that must be an acknowledgement.
fn stored(outcome: FastOutcome) -> (u64, u64) {
    match outcome {
        FastOutcome::Stored(ack) => (ack.token, ack.sequence),
        other => panic!("{other:?}"),
    }
}

/// Returns the code of an outcome that must be a retryable failure.
fn failure(outcome: FastOutcome) -> Code {
    match outcome {
        FastOutcome::Failed(fault) => {
            assert_eq!(fault.action, Action::Retry);
            fault.code
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_batch_begins_continues_and_commits_with_its_last_message() {
    let mut batches = batches(1024, false);
    push(&mut batches, 3);
    let replies = begin(&mut batches);
    assert_eq!(replies, ["id-1.256.fail.1.0.$FI", "id-1.256.fail.2.1.$FI", "id-1.256.fail.3.2.$FI"]);
    assert!(replies.iter().all(|reply| reply.len() <= batches.reply_len()));
}

#[test]
fn a_batch_names_the_expected_sequence_once_or_in_every_message_if_ids_are_soon_forgotten() {
    let short = Duration::from_secs(1);
    for (shared, duplicate_window, named) in [
        (false, SAFE_DUPLICATE_WINDOW, [Some("100"), None, None]),
        (false, short, [Some("100"), Some("101"), Some("102")]),
        (true, short, [None; 3]),
    ] {
        let mut batches =
            with_options(FastBatchOptions { id: "id".into(), window: 16, replicated: false, shared, duplicate_window });
        push(&mut batches, 3);
        for ((_, added), named) in begin_with(&mut batches).into_iter().zip(named) {
            let named = named.map(|sequence| format!("Nats-Expected-Last-Sequence: {sequence}\r\n"));
            assert_eq!(added, named.unwrap_or_default());
        }
    }
}

#[test]
fn a_single_message_is_a_complete_batch() {
    let mut batches = batches(1024, false);
    push(&mut batches, 1);
    assert_eq!(begin(&mut batches), ["id-1.256.fail.1.2.$FI"]);
    assert_eq!(stored(take(&mut batches, "id-1.256.fail.1.2.$FI", batch_end(1, 101))), (0, 101));
}

#[test]
fn the_next_batch_waits_for_the_end_of_the_one_before() {
    let mut batches = batches(1024, false);
    push(&mut batches, 2);
    assert_eq!(begin(&mut batches).len(), 2);
    push(&mut batches, 3);
    assert!(begin(&mut batches).is_empty());
    assert!(matches!(
        take(&mut batches, "id-1.256.fail.1.0.$FI", PublishResponse::BatchProgress { count: 0 }),
        FastOutcome::Continue
    ));
    assert!(begin(&mut batches).is_empty());
    assert_eq!(stored(take(&mut batches, "id-1.256.fail.2.2.$FI", batch_end(2, 102))), (1, 102));
    assert_eq!(begin(&mut batches), ["id-2.256.fail.1.0.$FI", "id-2.256.fail.2.1.$FI", "id-2.256.fail.3.2.$FI"]);
    assert_eq!(stored(take(&mut batches, "id-2.256.fail.3.2.$FI", batch_end(3, 105))), (4, 105));
    assert!(begin(&mut batches).is_empty() && batches.deadline(Duration::ZERO).is_none());
}

#[test]
fn acknowledgements_within_a_batch_are_cumulative_if_one_server_stores_it() {
    let mut batches = batches(16, false);
    push(&mut batches, 16);
    begin(&mut batches);
    assert_eq!(stored(take(&mut batches, "id-1.4.fail.4.1.$FI", PublishResponse::BatchProgress { count: 4 })).0, 3);
    assert_eq!(stored(take(&mut batches, "id-1.4.fail.12.1.$FI", PublishResponse::BatchProgress { count: 12 })).0, 11);
    // If asked again, the server repeats the response.
    assert!(matches!(
        take(&mut batches, "id-1.4.fail.16.4.$FI", PublishResponse::BatchProgress { count: 12 }),
        FastOutcome::Continue
    ));
    assert_eq!(stored(take(&mut batches, "id-1.4.fail.16.2.$FI", batch_end(16, 116))).0, 15);
}

#[test]
fn with_replicas_only_a_complete_batch_is_confirmed_and_half_a_window_fills_it() {
    let mut batches = batches(8, true);
    push(&mut batches, 3);
    assert!(!batches.is_full());
    push(&mut batches, 3);
    assert!(batches.is_full());
    assert_eq!(begin(&mut batches).len(), 4);
    assert!(matches!(
        take(&mut batches, "id-1.2.fail.2.1.$FI", PublishResponse::BatchProgress { count: 2 }),
        FastOutcome::Continue
    ));
    assert_eq!(stored(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 104))), (3, 104));
    assert_eq!(begin(&mut batches), ["id-2.2.fail.1.0.$FI", "id-2.2.fail.2.2.$FI"]);
}

#[test]
fn a_batch_with_duplicates_is_confirmed_only_by_its_last_message() {
    // Four messages after sequence 100 end at 103, so one was a duplicate. The last message has the ordinal 3.
    let found =
        |ordinal| StoredHeaders { sequence: 103, position: Some(position(ordinal)), ..StoredHeaders::default() };
    for (found, verified) in [(Some(found(3)), true), (Some(found(2)), false), (None, false)] {
        let mut batches = batches(8, true);
        push(&mut batches, 4);
        begin(&mut batches);
        assert!(matches!(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 103)), FastOutcome::VerifyEnd(103)));
        assert!(begin(&mut batches).is_empty() && batches.next_progress_poll().is_none());
        let outcome = batches.verify_end(found.as_ref());
        if verified {
            assert_eq!(stored(outcome), (3, 103));
        } else {
            assert_eq!(failure(outcome), error::DUPLICATE_IN_PROCESS);
        }
    }
}

#[test]
fn copies_of_a_replay_are_confirmed_by_their_ids() {
    let copy = |id: &str| StoredHeaders { sequence: 103, copy: Some(IdDigest::of(id)), ..StoredHeaders::default() };
    for (found, verified) in [(copy("3"), true), (copy("2"), false)] {
        let mut batches = batches(8, true);
        push(&mut batches, 4);
        begin(&mut batches);
        assert!(matches!(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 103)), FastOutcome::VerifyEnd(103)));
        assert_eq!(matches!(batches.verify_end(Some(&found)), FastOutcome::Stored(_)), verified);
    }
}

#[test]
fn with_replicas_a_batch_of_only_duplicates_is_not_confirmed() {
    let mut batches = batches(8, true);
    push(&mut batches, 4);
    begin(&mut batches);
    assert_eq!(failure(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 0))), error::DUPLICATE_IN_PROCESS);
    let mut batches = self::batches(8, false);
    push(&mut batches, 4);
    begin(&mut batches);
    assert_eq!(stored(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 0))), (3, BASE));
}

#[test]
fn with_other_publishers_the_sequence_alone_confirms_nothing() {
    let mut batches = batches(8, true);
    push(&mut batches, 8);
    begin(&mut batches);
    // Four messages after sequence 100 end at 105, so someone else has published. From then on, even the expected end
    // must be verified.
    assert!(matches!(take(&mut batches, "id-1.2.fail.4.2.$FI", batch_end(4, 105)), FastOutcome::VerifyEnd(105)));
    assert!(batches.take_other_publisher() && !batches.take_other_publisher());
    batches.verify_end(Some(&StoredHeaders { sequence: 105, position: Some(position(3)), ..StoredHeaders::default() }));
    assert_eq!(begin(&mut batches).len(), 4);
    assert!(matches!(take(&mut batches, "id-2.2.fail.4.2.$FI", batch_end(4, BASE + 4)), FastOutcome::VerifyEnd(_)));
}

#[test]
fn a_batch_with_fewer_sequences_than_messages_had_duplicates() {
    let copies = |sequence| {
        let mut batches = batches(8, false);
        push(&mut batches, 3);
        let replies = begin(&mut batches);
        match take(&mut batches, &replies[2], batch_end(3, sequence)) {
            FastOutcome::Stored(ack) => ack.duplicate,
            other => panic!("{other:?}"),
        }
    };
    assert!(!copies(BASE + 3));
    assert!(copies(BASE + 2));
    assert!(copies(0));
}

#[test]
fn a_single_duplicate_is_acknowledged_as_a_duplicate() {
    let mut batches = batches(8, true);
    push(&mut batches, 1);
    begin(&mut batches);
    let response = PublishResponse::BatchEnd { count: 1, sequence: 77, duplicate: true };
    match take(&mut batches, "id-1.2.fail.1.2.$FI", response) {
        FastOutcome::Stored(ack) => assert_eq!(ack, Ack { token: 0, sequence: 77, duplicate: true }),
        other => panic!("{other:?}"),
    }
}

#[test]
fn whatever_ends_a_batch_early_ends_the_generation() {
    for response in [PublishResponse::BatchGap { expected: 3, found: 4 }, batch_end(2, 102), batch_end(0, 0)] {
        let mut batches = batches(16, false);
        push(&mut batches, 4);
        begin(&mut batches);
        assert_eq!(failure(take(&mut batches, "id-1.4.fail.4.2.$FI", response)), error::BATCH);
    }
}

#[test]
fn a_server_without_batches_is_detected() {
    let mut batches = batches(16, false);
    push(&mut batches, 4);
    begin(&mut batches);
    let response = PublishResponse::Stored { sequence: 101, duplicate: false };
    assert_eq!(failure(take(&mut batches, "id-1.4.fail.1.0.$FI", response)), error::STREAM_NO_BATCHES);
}

#[test]
fn an_error_is_about_the_message_that_its_reply_subject_names() {
    let mut batches = batches(16, false);
    push(&mut batches, 2);
    begin(&mut batches);
    stored(take(&mut batches, "id-1.4.fail.2.2.$FI", batch_end(2, 102)));
    push(&mut batches, 5);
    begin(&mut batches);
    let error = PublishResponse::Error { err_code: 10054, description: "message size exceeds maximum allowed".into() };
    match take(&mut batches, "id-2.4.fail.3.1.$FI", error.clone()) {
        FastOutcome::Other(token, response) => assert_eq!((token, response), (Some(4), error)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn answers_without_a_batch_are_unknown_and_those_of_earlier_batches_are_ignored() {
    let mut batches = batches(16, false);
    push(&mut batches, 2);
    begin(&mut batches);
    stored(take(&mut batches, "id-1.4.fail.2.2.$FI", batch_end(2, 102)));
    let error = || PublishResponse::Error { err_code: 10208, description: "batch publish ID unknown".into() };
    assert!(matches!(take(&mut batches, "id-1.4.fail.2.4.$FI", error()), FastOutcome::Continue));
    push(&mut batches, 2);
    begin(&mut batches);
    assert!(matches!(take(&mut batches, "id-1.4.fail.2.4.$FI", error()), FastOutcome::Continue));
    for reply in ["id-2.4.fail.3.1.$FI", "id-3.4.fail.1.1.$FI", "id-2.4.fail.0.1.$FI", "xx-2.4.fail.1.1.$FI", "7", ""] {
        let outcome = take(&mut batches, reply, PublishResponse::BatchProgress { count: 1 });
        assert!(matches!(outcome, FastOutcome::Other(None, PublishResponse::Unknown)), "{reply}: {outcome:?}");
    }
    let outcome = take(&mut batches, "id-2.4.fail.2.2.$FI", batch_end(3, 105));
    assert!(matches!(outcome, FastOutcome::Other(_, PublishResponse::BatchEnd { .. })), "{outcome:?}");
}

#[test]
fn the_progress_of_a_silent_batch_is_requested_and_moves_its_deadline() {
    let start = Instant::now();
    let limit = Duration::from_secs(5);
    let mut batches = batches(16, false);
    assert!(batches.next_progress_poll().is_none() && batches.progress_request(start).is_none());
    push(&mut batches, 16);
    batches.continue_sending(BASE, start, |_| true);
    assert_eq!(
        (batches.next_progress_poll(), batches.deadline(limit)),
        (Some(start + PROGRESS_POLL_DELAY), Some(start + limit))
    );
    let (subject, reply) = batches.progress_request(start + PROGRESS_POLL_DELAY).unwrap();
    assert_eq!((subject.as_str(), reply.as_str()), ("outbox.order.created", "id-1.4.fail.16.4.$FI"));
    assert_eq!(batches.next_progress_poll(), Some(start + PROGRESS_POLL_DELAY * 2));
    let later = start + Duration::from_secs(3);
    batches.handle_response("id-1.4.fail.16.4.$FI", PublishResponse::BatchProgress { count: 0 }, later);
    assert_eq!(batches.deadline(limit), Some(start + limit));
    batches.handle_response("id-1.4.fail.4.1.$FI", PublishResponse::BatchProgress { count: 4 }, later);
    assert_eq!(batches.deadline(limit), Some(later + limit));
}

#[test]
fn batches_need_server_and_stream() {
    let info = |allow_batched| StreamInfo {
        config: StreamConfig { allow_batched, ..StreamConfig::default() },
        ..StreamInfo::default()
    };
    let missing =
        |server, allowed| unsupported(server, &info(allowed), "S").map(|(why, hint)| format!("{why}; {hint}"));
    assert_eq!(missing("2.14.0", true), None);
    assert_eq!(missing("2.15.1", true), None);
    assert!(missing("2.9.10", true).unwrap().contains("2.9.10"));
    assert!(missing("", true).is_some());
    assert!(missing("2.15.1", false).unwrap().contains("allow_batched"));
}

#[test]
fn a_stream_that_refuses_by_subject_is_sent_no_batches() {
    let of = |discard: &str, discard_new_per_subject, max_msgs_per_subject| {
        let discard = discard.to_owned();
        let more = StreamConfig { discard, discard_new_per_subject, max_msgs_per_subject, ..StreamConfig::default() };
        let config = StreamConfig { allow_batched: true, ..more };
        unsupported("2.15.1", &StreamInfo { config, ..StreamInfo::default() }, "S").is_some()
    };
    assert!(of("new", true, 2));
    assert!(!of("new", false, 2));
    assert!(!of("old", true, 2));
    assert!(!of("new", true, -1));
}

#[test]
fn a_batch_that_is_sent_slowly_does_not_time_out() {
    let (mut batches, start) = (batches(4, false), Instant::now());
    let second = |n: u64| start + Duration::from_secs(n);
    push(&mut batches, 4);
    for n in 0..4 {
        batches.continue_sending(BASE, second(n), |_| false);
        assert_eq!(batches.deadline(Duration::from_secs(5)), Some(second(n + 5)));
    }
    batches.continue_sending(BASE, second(4), |_| false);
    assert_eq!(batches.deadline(Duration::from_secs(5)), Some(second(8)));
}

#[test]
fn a_batch_is_sent_as_far_as_there_is_space() {
    let mut batches = batches(4, false);
    push(&mut batches, 6);
    let continue_sending = |batches: &mut FastFixture| {
        let mut all = Vec::new();
        // There is space for two messages at a time.
        batches.continue_sending(BASE, Instant::now(), |message| {
            all.push(message.reply.1.to_owned());
            all.len() < 2
        });
        all
    };
    assert_eq!(continue_sending(&mut batches), ["id-1.1.fail.1.0.$FI", "id-1.1.fail.2.1.$FI"]);
    assert_eq!((batches.unsent(), batches.is_full()), (2, false));
    // A request in between reports the current progress.
    let asked = batches.progress_request(Instant::now()).unwrap().1;
    assert_eq!(asked, "id-1.1.fail.2.4.$FI");
    assert_eq!(continue_sending(&mut batches), ["id-1.1.fail.3.1.$FI", "id-1.1.fail.4.2.$FI"]);
    assert!(continue_sending(&mut batches).is_empty() && batches.unsent() == 0);
    assert_eq!(stored(take(&mut batches, "id-1.1.fail.4.2.$FI", batch_end(4, BASE + 4))), (3, BASE + 4));
    assert_eq!(continue_sending(&mut batches), ["id-2.1.fail.1.0.$FI", "id-2.1.fail.2.2.$FI"]);
}

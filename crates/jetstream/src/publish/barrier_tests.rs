//! Tests of the stream check barrier with scripted responses.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use waljet_fault::Code;

use super::*;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CREATED: &str = "2026-01-01T00:00:00.1Z";

fn barrier(now: Instant) -> StreamCheckBarrier {
    let options = BarrierOptions {
        stream: "S".into(),
        space: "outbox.>".into(),
        created: CREATED.into(),
        info_subject: "ask".into(),
        limit: CHECK_TIMEOUT,
        coalescing_window: ACK_COALESCING_WINDOW,
        copies: false,
    };
    StreamCheckBarrier::new(options, now)
}

fn ack(token: u64) -> Ack {
    Ack { token, sequence: token + 1, duplicate: false }
}

/// A response about a stream with this creation time, subject and last sequence.
fn response(created: &str, subject: &str, last: u64) -> InboxMessage {
    let text = format!(
        "{{\"config\":{{\"subjects\":[\"{subject}\"]}},\"created\":\"{created}\",\"state\":{{\"last_seq\":{last}}}}}"
    );
    InboxMessage { payload: text.into(), ..InboxMessage::default() }
}

/// Starts a check that must be due, while the last known sequence is 7. Returns its reply subject suffix.
fn request_check(barrier: &mut StreamCheckBarrier, now: Instant) -> String {
    let (subject, reply) = barrier.start_check_if_due(now, 7, None).unwrap().unwrap();
    assert_eq!(subject, "ask");
    reply
}

/// Takes all verified acknowledgements from the barrier, and returns their tokens.
fn verified(barrier: &mut StreamCheckBarrier) -> Vec<u64> {
    std::iter::from_fn(|| barrier.pop_verified()).map(|ack| ack.token).collect()
}

#[test]
fn an_acknowledgement_counts_after_a_later_check_found_the_same_stream() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    assert!(barrier.admit_ack(ack(0), false).is_none() && verified(&mut barrier).is_empty());
    let reply = request_check(&mut barrier, now + ACK_COALESCING_WINDOW);
    // This acknowledgement arrives after the request was sent, so the response cannot vouch for its stream.
    assert!(barrier.admit_ack(ack(1), false).is_none());
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, now + ACK_COALESCING_WINDOW).unwrap();
    assert_eq!(verified(&mut barrier), [0]);
    assert!(barrier.needs_check());
    let reply = request_check(&mut barrier, now + ACK_COALESCING_WINDOW * 2);
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, now + ACK_COALESCING_WINDOW * 2).unwrap();
    assert_eq!(verified(&mut barrier), [1]);
    assert!(!barrier.needs_check());
}

#[test]
fn acknowledgements_that_leave_during_a_check_do_not_make_it_confirm_later_ones() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    barrier.admit_ack(ack(0), false);
    let reply = request_check(&mut barrier, now + ACK_COALESCING_WINDOW);
    barrier.admit_ack(ack(1), false);
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, now + ACK_COALESCING_WINDOW).unwrap();
    let reply = request_check(&mut barrier, now + ACK_COALESCING_WINDOW * 2);
    assert_eq!(verified(&mut barrier), [0]);
    barrier.admit_ack(ack(2), false);
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, now + ACK_COALESCING_WINDOW * 2).unwrap();
    assert_eq!(verified(&mut barrier), [1]);
}

#[test]
fn messages_with_an_expected_sequence_are_only_checked_after_a_pause() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    barrier.will_send(true, now);
    assert_eq!(barrier.admit_ack(ack(0), true), Some(ack(0)));
    barrier.set_idle(now);
    barrier.will_send(true, now + IDLE_THRESHOLD);
    assert!(!barrier.blocks_sending());
    for token in [1, 2] {
        assert!(barrier.admit_ack(ack(token), true).is_none());
    }
    let reply = request_check(&mut barrier, now + IDLE_THRESHOLD);
    assert!(barrier.admit_ack(ack(3), true).is_none());
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), true, now + IDLE_THRESHOLD).unwrap();
    assert_eq!(verified(&mut barrier), [1, 2, 3]);
    assert_eq!(barrier.admit_ack(ack(4), true), Some(ack(4)));
}

#[test]
fn messages_without_an_expected_sequence_wait_after_a_pause() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    barrier.will_send(false, now + IDLE_THRESHOLD / 2);
    assert!(!barrier.blocks_sending());
    barrier.will_send(false, now + IDLE_THRESHOLD);
    assert!(barrier.blocks_sending());
    let reply = request_check(&mut barrier, now + IDLE_THRESHOLD);
    barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, now + IDLE_THRESHOLD).unwrap();
    assert!(!barrier.blocks_sending());
}

#[tokio::test(start_paused = true)]
async fn only_the_next_sequence_soon_after_a_verified_one_needs_no_check() {
    let (next, soon) = (Ack { token: 1, sequence: 2, duplicate: false }, RESTART_THRESHOLD / 2);
    let table = [
        (next, soon, true),
        (next, RESTART_THRESHOLD, false),
        (Ack { sequence: 3, ..next }, soon, false),
        (Ack { sequence: 1, ..next }, soon, false),
        (Ack { duplicate: true, ..next }, soon, false),
    ];
    for (second, pause, is_released) in table {
        let (mut barrier, checked_at) = (barrier(Instant::now()), Instant::now() + ACK_COALESCING_WINDOW);
        assert!(barrier.admit_ack(ack(0), false).is_none());
        let reply = request_check(&mut barrier, checked_at);
        barrier.handle_response(&reply, &response(CREATED, "outbox.>", 9), false, checked_at).unwrap();
        assert_eq!(verified(&mut barrier), [0]);
        tokio::time::advance(pause).await;
        assert_eq!(barrier.admit_ack(second, false).is_some(), is_released, "{second:?} after {pause:?}");
    }
}

#[test]
fn a_changed_stream_is_reported_with_the_change() {
    let now = Instant::now();
    let missing = InboxMessage {
        payload: r#"{"error":{"code":404,"err_code":10059,"description":"stream not found"}}"#.into(),
        ..InboxMessage::default()
    };
    let silent = InboxMessage { status: Some(503), ..InboxMessage::default() };
    let other = "2026-01-01T00:00:00.2Z";
    let table: [(InboxMessage, Code, &str); 5] = [
        (response(other, "outbox.>", 7), error::STREAM_WENT_BACK, "was recreated"),
        (response(CREATED, "outbox.>", 6), error::STREAM_WENT_BACK, "its last sequence was 7, now it is 6"),
        (response(CREATED, "no.>", 7), error::STREAM_SUBJECTS, "stores no.>, expected outbox.>"),
        (missing, error::STREAM_MISSING, "there is no stream \"S\""),
        (silent, error::JETSTREAM_UNAVAILABLE, "no responders"),
    ];
    for (response, code, text) in table {
        let mut barrier = barrier(now);
        assert!(barrier.admit_ack(ack(0), false).is_none());
        let reply = request_check(&mut barrier, now + CHECK_INTERVAL);
        let fault = barrier.handle_response(&reply, &response, false, now + CHECK_INTERVAL).unwrap_err();
        // The error is retryable, because the next generation decides what to do about the change.
        assert_eq!((fault.code, fault.action), (code, Action::Retry));
        assert!(fault.message.contains(text), "{}", fault.message);
        assert!(verified(&mut barrier).is_empty());
    }
}

#[test]
fn a_check_is_repeated_once_and_only_the_last_answer_counts() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    assert!(barrier.start_check_if_due(now + CHECK_INTERVAL / 2, 7, None).unwrap().is_none());
    let first = request_check(&mut barrier, now + CHECK_INTERVAL);
    assert!(barrier.admit_ack(ack(0), false).is_none());
    let second = request_check(&mut barrier, now + CHECK_INTERVAL + CHECK_TIMEOUT / 2);
    barrier
        .handle_response(&first, &response(CREATED, "outbox.>", 9), false, now + CHECK_INTERVAL + CHECK_TIMEOUT / 2)
        .unwrap();
    assert!(verified(&mut barrier).is_empty());
    assert_eq!(
        barrier.start_check_if_due(now + CHECK_INTERVAL + CHECK_TIMEOUT, 7, None).unwrap_err().code,
        error::TIMEOUT
    );
    barrier
        .handle_response(&second, &response(CREATED, "outbox.>", 9), false, now + CHECK_INTERVAL + CHECK_TIMEOUT)
        .unwrap();
    assert_eq!(verified(&mut barrier), [0]);
}

#[test]
fn the_last_event_is_read_only_if_the_stream_changed_and_its_server_could_have_restarted() {
    let start = Instant::now();
    let mut barrier = barrier(start);
    let event = Some(StoredEvent { sequence: 7, position: "1:1:0/10:0".parse().unwrap() });
    let text = |text: String| InboxMessage { payload: text.into(), ..InboxMessage::default() };
    // Runs a check at `start + after`. Returns a reply suffix if the barrier then wants to fetch the last event.
    let check = |barrier: &mut StreamCheckBarrier, after: Duration, last_time: &str| {
        barrier.will_send(false, start + after);
        let reply = barrier.start_check_if_due(start + after, 7, event).unwrap().unwrap().1;
        let state = serde_json::json!({ "last_seq": 7, "last_ts": last_time });
        let info = serde_json::json!({ "config": { "subjects": ["outbox.>"] }, "created": CREATED, "state": state });
        match barrier.handle_response(&reply, &text(info.to_string()), false, start + after).unwrap() {
            CheckOutcome::Read { sequence: 7, reply } => Some(reply),
            _ => None,
        }
    };
    // First too little time has passed for a restart, then the last message is unchanged, and then both apply.
    assert_eq!(check(&mut barrier, IDLE_THRESHOLD, "2026-01-01T00:00:01Z"), None);
    assert_eq!(check(&mut barrier, RESTART_THRESHOLD * 2, "2026-01-01T00:00:01Z"), None);
    assert!(check(&mut barrier, RESTART_THRESHOLD * 4, "2026-01-01T00:00:02Z").is_some() && barrier.blocks_sending());
    // The request for the event is lost, so the check is retried. An event that was merely removed is no data loss.
    let later = RESTART_THRESHOLD * 4 + CHECK_TIMEOUT / 2;
    let reply = check(&mut barrier, later, "2026-01-01T00:00:02Z").unwrap();
    let removed = text(r#"{"error":{"code":404,"err_code":10037,"description":"no message found"}}"#.into());
    barrier.handle_response(&reply, &removed, false, start + later).unwrap();
    assert!(!barrier.blocks_sending());
    // Now sequence 7 has a message that is not the event, which shows a loss.
    let reply = check(&mut barrier, later * 2, "2026-01-01T00:00:03Z").unwrap();
    let fault = barrier
        .handle_response(&reply, &text(r#"{"message":{"seq":7}}"#.into()), false, start + later * 2)
        .unwrap_err();
    assert_eq!((fault.code, fault.action), (error::STREAM_WENT_BACK, Action::Retry));
}

#[test]
fn a_relay_that_was_busy_does_not_blame_the_broker() {
    let now = Instant::now();
    let mut barrier = barrier(now);
    assert!(barrier.admit_ack(ack(0), false).is_none());
    request_check(&mut barrier, now + ACK_COALESCING_WINDOW);
    let later = now + 10 * CHECK_TIMEOUT;
    let second = request_check(&mut barrier, later);
    barrier.handle_response(&second, &response(CREATED, "outbox.>", 9), false, later).unwrap();
    assert_eq!(verified(&mut barrier), [0]);
}

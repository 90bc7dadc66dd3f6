//! Tests of a guard with scripted answers.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]

use waljet_fault::Code;

use super::*;

const LIMIT: Duration = Duration::from_secs(5);
const CREATED: &str = "2026-01-01T00:00:00.1Z";

fn guard(now: Instant) -> Guard {
    let rules = Rules {
        stream: "S".into(),
        space: "outbox.>".into(),
        created: CREATED.into(),
        info_subject: "ask".into(),
        limit: LIMIT,
        together: TOGETHER,
        copies: false,
    };
    Guard::new(rules, now)
}

fn ack(token: u64) -> Ack {
    Ack { token, sequence: token + 1, duplicate: false }
}

/// An answer about a stream with this creation time, subject and last sequence.
fn answer(created: &str, subject: &str, last: u64) -> Delivery {
    let text = format!(
        "{{\"config\":{{\"subjects\":[\"{subject}\"]}},\"created\":\"{created}\",\"state\":{{\"last_seq\":{last}}}}}"
    );
    Delivery { payload: text.into(), ..Delivery::default() }
}

fn request_check(guard: &mut Guard, now: Instant) -> String {
    let (subject, reply) = guard.check(now, 7, None).unwrap().unwrap();
    assert_eq!(subject, "ask");
    reply
}

fn proven(guard: &mut Guard) -> Vec<u64> {
    std::iter::from_fn(|| guard.proven()).map(|ack| ack.token).collect()
}

#[test]
fn an_acknowledgement_counts_after_a_later_check_found_the_same_stream() {
    let now = Instant::now();
    let mut guard = guard(now);
    assert!(guard.take(ack(0), false).is_none() && proven(&mut guard).is_empty());
    let reply = request_check(&mut guard, now + TOGETHER);
    // It arrived after the request was sent, and may be from another stream.
    assert!(guard.take(ack(1), false).is_none());
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), false, now + TOGETHER).unwrap();
    assert_eq!(proven(&mut guard), [0]);
    assert!(guard.wants());
    let reply = request_check(&mut guard, now + TOGETHER * 2);
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), false, now + TOGETHER * 2).unwrap();
    assert_eq!(proven(&mut guard), [1]);
    assert!(!guard.wants());
}

#[test]
fn acknowledgements_that_leave_during_a_check_do_not_make_it_confirm_later_ones() {
    let now = Instant::now();
    let mut guard = guard(now);
    guard.take(ack(0), false);
    let reply = request_check(&mut guard, now + TOGETHER);
    guard.take(ack(1), false);
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), false, now + TOGETHER).unwrap();
    let reply = request_check(&mut guard, now + TOGETHER * 2);
    assert_eq!(proven(&mut guard), [0]);
    guard.take(ack(2), false);
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), false, now + TOGETHER * 2).unwrap();
    assert_eq!(proven(&mut guard), [1]);
}

#[test]
fn messages_with_an_expected_sequence_are_only_checked_after_a_pause() {
    let now = Instant::now();
    let mut guard = guard(now);
    guard.will_send(true, now);
    assert_eq!(guard.take(ack(0), true), Some(ack(0)));
    guard.set_idle(now);
    guard.will_send(true, now + PAUSE);
    assert!(!guard.waits());
    for token in [1, 2] {
        assert!(guard.take(ack(token), true).is_none());
    }
    let reply = request_check(&mut guard, now + PAUSE);
    assert!(guard.take(ack(3), true).is_none());
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), true, now + PAUSE).unwrap();
    assert_eq!(proven(&mut guard), [1, 2, 3]);
    assert_eq!(guard.take(ack(4), true), Some(ack(4)));
}

#[test]
fn messages_without_an_expected_sequence_wait_after_a_pause() {
    let now = Instant::now();
    let mut guard = guard(now);
    guard.will_send(false, now + PAUSE / 2);
    assert!(!guard.waits());
    guard.will_send(false, now + PAUSE);
    assert!(guard.waits());
    let reply = request_check(&mut guard, now + PAUSE);
    guard.answered(&reply, &answer(CREATED, "outbox.>", 9), false, now + PAUSE).unwrap();
    assert!(!guard.waits());
}

#[test]
fn a_changed_stream_is_reported_with_the_change() {
    let now = Instant::now();
    let missing = Delivery {
        payload: r#"{"error":{"code":404,"err_code":10059,"description":"stream not found"}}"#.into(),
        ..Delivery::default()
    };
    let silent = Delivery { status: Some(503), ..Delivery::default() };
    let other = "2026-01-01T00:00:00.2Z";
    let table: [(Delivery, Code, &str); 5] = [
        (answer(other, "outbox.>", 7), error::STREAM_WENT_BACK, "was recreated"),
        (answer(CREATED, "outbox.>", 6), error::STREAM_WENT_BACK, "its last sequence was 7, now it is 6"),
        (answer(CREATED, "no.>", 7), error::STREAM_SUBJECTS, "stores no.>, expected outbox.>"),
        (missing, error::STREAM_MISSING, "there is no stream \"S\""),
        (silent, error::JETSTREAM_UNAVAILABLE, "nobody answers"),
    ];
    for (answer, code, text) in table {
        let mut guard = guard(now);
        assert!(guard.take(ack(0), false).is_none());
        let reply = request_check(&mut guard, now + EVERY);
        let fault = guard.answered(&reply, &answer, false, now + EVERY).unwrap_err();
        // The next opening decides about the consequence.
        assert_eq!((fault.code, fault.action), (code, Action::Retry));
        assert!(fault.message.contains(text), "{}", fault.message);
        assert!(proven(&mut guard).is_empty());
    }
}

#[test]
fn a_check_is_repeated_once_and_only_the_last_answer_counts() {
    let now = Instant::now();
    let mut guard = guard(now);
    assert!(guard.check(now + EVERY / 2, 7, None).unwrap().is_none());
    let first = request_check(&mut guard, now + EVERY);
    assert!(guard.take(ack(0), false).is_none());
    let second = request_check(&mut guard, now + EVERY + LIMIT / 2);
    guard.answered(&first, &answer(CREATED, "outbox.>", 9), false, now + EVERY + LIMIT / 2).unwrap();
    assert!(proven(&mut guard).is_empty());
    assert_eq!(guard.check(now + EVERY + LIMIT, 7, None).unwrap_err().code, error::TIMEOUT);
    guard.answered(&second, &answer(CREATED, "outbox.>", 9), false, now + EVERY + LIMIT).unwrap();
    assert_eq!(proven(&mut guard), [0]);
}

#[test]
fn the_last_event_is_read_only_if_the_stream_changed_and_its_server_could_have_restarted() {
    let start = Instant::now();
    let mut guard = guard(start);
    let event = Some(StoredEvent { sequence: 7, position: "1:1:0/10:0".parse().unwrap() });
    let text = |text: String| Delivery { payload: text.into(), ..Delivery::default() };
    let check = |guard: &mut Guard, after: Duration, last_time: &str| {
        guard.will_send(false, start + after);
        let reply = guard.check(start + after, 7, event).unwrap().unwrap().1;
        let state = serde_json::json!({ "last_seq": 7, "last_ts": last_time });
        let info = serde_json::json!({ "config": { "subjects": ["outbox.>"] }, "created": CREATED, "state": state });
        match guard.answered(&reply, &text(info.to_string()), false, start + after).unwrap() {
            CheckOutcome::Read { sequence: 7, reply } => Some(reply),
            _ => None,
        }
    };
    assert_eq!(check(&mut guard, PAUSE, "2026-01-01T00:00:01Z"), None);
    assert_eq!(check(&mut guard, RESTART * 2, "2026-01-01T00:00:01Z"), None);
    assert!(check(&mut guard, RESTART * 4, "2026-01-01T00:00:02Z").is_some() && guard.waits());
    // That request is lost.
    let later = RESTART * 4 + LIMIT / 2;
    let reply = check(&mut guard, later, "2026-01-01T00:00:02Z").unwrap();
    let removed = text(r#"{"error":{"code":404,"err_code":10037,"description":"no message found"}}"#.into());
    guard.answered(&reply, &removed, false, start + later).unwrap();
    assert!(!guard.waits());
    let reply = check(&mut guard, later * 2, "2026-01-01T00:00:03Z").unwrap();
    let fault = guard.answered(&reply, &text(r#"{"message":{"seq":7}}"#.into()), false, start + later * 2).unwrap_err();
    assert_eq!((fault.code, fault.action), (error::STREAM_WENT_BACK, Action::Retry));
}

#[test]
fn a_relay_that_was_busy_does_not_blame_the_broker() {
    let now = Instant::now();
    let mut guard = guard(now);
    assert!(guard.take(ack(0), false).is_none());
    request_check(&mut guard, now + TOGETHER);
    let later = now + 10 * LIMIT;
    let second = request_check(&mut guard, later);
    guard.answered(&second, &answer(CREATED, "outbox.>", 9), false, later).unwrap();
    assert_eq!(proven(&mut guard), [0]);
}

//! Tests of the status that a relay with default options reports before it has connected to any server.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use serde_json::{Value, json};
use waljet_event::Timestamp;
use waljet_job::now;
use waljet_pipeline::Paused;
use waljet_relay::RelayOptions;
use waljet_relay::assemble::{CatchingUp, Gap, assemble};
use waljet_relay::error::REPLAY;
use waljet_relay::process_state::ProcessState;
use waljet_relay::replay::routed;

fn options() -> RelayOptions {
    waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n").relay
}

#[tokio::test]
async fn a_relay_that_has_not_run_yet_is_not_ready_and_says_so_in_all_views() {
    let relay = assemble(&options(), Gap::Refuse, &ProcessState::default()).unwrap();
    let snapshot = relay.views.snapshot();
    assert_eq!(snapshot.dead(), None);
    assert_eq!(
        snapshot.not_ready().map(|reason| reason.plain()).as_deref(),
        Some("source: connecting to b:5432 and nats://127.0.0.1:4222 [connecting]")
    );
    assert_eq!(json!(snapshot)["ready"], false);
    assert_eq!(json!(snapshot)["nats"]["stream"], "OUTBOX");
    assert_eq!(json!(snapshot)["window"]["max_events"], 4096);
}

#[test]
fn a_catch_up_is_as_far_behind_as_the_last_position_before_it() {
    let relay = assemble(&options(), Gap::Refuse, &ProcessState::default()).unwrap();
    assert_eq!(json!(relay.views.snapshot())["lag_seconds"], Value::Null);
    let since = Some(Timestamp(now().0 - 60_000_000));
    relay.views.set_catching_up(CatchingUp { first: Some("looking"), bytes: Some(9), since });
    let snapshot = relay.views.snapshot();
    assert_eq!(snapshot.not_ready().map(|reason| reason.plain()).as_deref(), Some("source: looking"));
    assert_eq!(json!(snapshot)["lag_bytes"], 9);
    assert!(json!(snapshot)["lag_seconds"].as_f64().is_some_and(|seconds| seconds >= 60.0));
}

#[tokio::test]
async fn a_pause_is_the_reason_whatever_else_there_is() {
    let process = ProcessState::default();
    let relay = assemble(&options(), Gap::Refuse, &process).unwrap();
    let at = Timestamp::from_unix_micros(1_700_000_000_500_000);
    process.pause.begin(Paused { by: "anna".to_owned(), reason: Some("a test".to_owned()), at });
    let reason = relay.views.snapshot().not_ready().unwrap().plain();
    let expected = "relay: paused by anna since 2023-11-14T22:13:20Z: a test; 0 B of WAL is waiting; hint: ";
    assert!(reason.starts_with(expected), "{reason}");
    assert!(json!(relay.views.snapshot())["lag_seconds"].as_f64().unwrap() > 1000.0);
    process.pause.end();
    assert_eq!(
        relay.views.snapshot().not_ready().map(|reason| reason.plain()).as_deref(),
        Some("source: connecting to b:5432 and nats://127.0.0.1:4222 [connecting]")
    );
}

#[test]
fn metrics_that_are_known_at_once_are_reported_at_once() {
    let relay = assemble(&options(), Gap::Refuse, &ProcessState::default()).unwrap();
    relay.views.snapshot();
    let names: Vec<String> = relay.views.registry.gather().iter().map(|family| family.name().to_owned()).collect();
    for name in [
        "waljet_build_info",
        "waljet_commit_to_ack_seconds",
        "waljet_dead_letters",
        "waljet_ignored_total",
        "waljet_relay_info",
        "waljet_events_total",
        "waljet_in_flight_bytes",
        "waljet_in_flight_events",
        "waljet_oldest_unacked_seconds",
        "waljet_publish_to_ack_seconds",
        "waljet_ready",
        "waljet_reconnects_total",
    ] {
        assert!(names.iter().any(|found| found == name), "{name} is missing among {names:?}");
    }
}

#[test]
fn a_replay_may_have_its_own_subjects() {
    assert_eq!(routed(options(), "again.{event_type}").unwrap().stream.subject_space, "again.>".into());
    assert_eq!(routed(options(), "{event_type}").unwrap_err().code, REPLAY);
}

//! Answers that are slow, large, wrong, or lead elsewhere.

use std::time::Duration;

use anyhow::Result;
use waljet_testbed::Reply;

use super::world::{NO_RETRY, OK, World};

const DRIP: Duration = Duration::from_millis(20);

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_delays_the_whole_target_for_at_most_six_hours() -> Result<()> {
    let world = World::start(&[], &["seconds", "date", "nonsense"]).await?;
    world.reply(|request| {
        let value = match request.path() {
            "seconds" => "9999999999",
            "date" => "Fri, 31 Dec 9999 23:59:59 GMT",
            _ => "-5",
        };
        Reply::with(429, &format!("retry-after: {value}"), "")
    });
    for name in ["seconds", "date"] {
        world.commit(name, 1..=1, "n").await?;
        world.has(name, "next_request_at = last_failure_at + interval '6 h'").await?;
        world.commit(name, 2..=2, "n").await?;
    }
    world.commit("nonsense", 1..=1, "n").await?;
    world.has("nonsense", "failed_attempts > 5").await?;
    assert_eq!((world.requests("seconds").len(), world.requests("date").len()), (1, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_takes_longer_than_the_lease_is_sent_once() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    let _standby = world.rig.deliverer(&[("WALJET_DELIVER__LISTEN", "off")], &[])?;
    world.reply(|_| Reply::Late(Duration::from_secs(7)));
    world.commit("a", 1..=1, "n").await?;
    assert_eq!(world.delivered("a", 1).await?, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_answer_and_headers_that_drip_end_at_one_deadline() -> Result<()> {
    let world = World::start(&[("deliver.timeout", "300ms")], &["late", "drip"]).await?;
    world.reply(|request| match request.path() {
        "late" => Reply::Late(Duration::from_secs(3)),
        _ => Reply::Endless("HTTP/1.1 200 OK\r\nx: ", "x".into(), DRIP),
    });
    for name in ["late", "drip"] {
        world.commit(name, 1..=1, "n").await?;
        world.has(name, "state = 'unhealthy' AND last_reason = 'timeout' AND delivered = 0").await?;
    }
    world.logs("slower than its timeout").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_decides_whatever_the_body_is() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    let huge = "HTTP/1.1 200 OK\r\ncontent-encoding: gzip\r\ncontent-length: 10000000000\r\n\r\n";
    world.reply_first([
        Reply::Endless(huge, "\0".repeat(1 << 16), Duration::ZERO),
        Reply::Endless(huge, "x".into(), DRIP),
        Reply::with(200, "x: y", &"x".repeat(2 << 20)),
        Reply::Endless("HTTP/1.1 500 X\r\n\r\n", "\u{1b}[2J".repeat(1000), Duration::ZERO),
    ]);
    world.commit("a", 1..=4, "1").await?;
    world.has("a", "delivered = 3 AND failed_attempts = 1").await?;
    assert_eq!(world.attempts("a", 4).await?[3]["response"].as_str().map(str::len), Some(1024));
    assert!(!world.waljet("targets show a").await?.contains('\u{1b}'));
    assert_eq!(world.requests("a").len(), 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_is_a_failure_that_names_the_new_host() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    let location = format!("location: {}", world.receiver.url("elsewhere"));
    world.reply_first([301, 302, 303, 307, 308].map(|status| Reply::with(status, &location, &location)));
    world.commit("a", 1..=1, "n").await?;
    for attempt in &world.attempts("a", 6).await?[..5] {
        assert_eq!([&attempt["reason"], &attempt["response"]], ["redirect", "redirect to 127.0.0.1"]);
    }
    assert_eq!((world.accepted("a"), world.requests("elsewhere").len()), (vec![1], 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_repeated_at_once_only_if_a_reused_connection_closes() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.reply_first([OK, Reply::Close, OK, Reply::Close, Reply::Close]);
    world.commit("a", 1..=3, "1").await?;
    world.has("a", "last_reason = 'connection-closed' AND failed_attempts = 1 AND delivered = 2").await?;
    assert_eq!(world.requests("a").iter().map(|request| request.number("n")).collect::<Vec<_>>(), [1, 2, 2, 3, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_differs_is_reported() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.reply(|_| Reply::with(200, "date: Sat, 01 Jan 2000 00:00:00 GMT", ""));
    world.commit("a", 1..=3, "n").await?;
    world.delivered("a", 3).await?;
    assert_eq!(world.deliverer.log().matches("target-clock").count(), 1);
    Ok(())
}

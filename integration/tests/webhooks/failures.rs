//! Who waits for whom when requests fail.

use anyhow::Result;
use futures_util::TryStreamExt;
use waljet_integration::{LIMIT, broker};
use waljet_testbed::{Reply, STREAM};

use super::world::{NO_RETRY, OK, World, numbers};

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_never_answers_delays_nobody_and_its_events_stay_in_the_stream() -> Result<()> {
    let world = World::start(NO_RETRY, &["silent", "b"]).await?;
    world.reply(|request| if request.path() == "silent" { Reply::Never } else { OK });
    world.commit("silent", 1..=30_000, "n").await?;
    world.commit("b", 1..=3000, "1").await?;
    assert_eq!(world.delivered("b", 3000).await?, numbers(1..=3000));
    world.has("silent", "waiting = 30000").await?;
    world.until("(SELECT count(*) = 2 FROM waljet.target_event)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_hangs_delays_only_its_aggregate() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.reply(|request| if request.number("n") == 1 { Reply::Never } else { OK });
    world.commit("a", 1..=10, "n % 2").await?;
    world.has("a", "delivered = 5 AND waiting = 5").await?;
    assert_eq!(world.accepted("a"), [2, 4, 6, 8, 10]);
    world.update(r#""order" = 'none'"#).await?;
    world.has("a", "delivered = 9 AND waiting = 1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_wait_for_a_retry_occupy_nothing_in_the_broker() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.update("concurrency = 1").await?;
    world.reply(|request| if request.number("n") % 2 == 1 { Reply::Status(500) } else { OK });
    // More than the 1,000 unacknowledged messages at which a consumer stops by default.
    world.commit("a", 1..=2400, "n").await?;
    world.has("a", "delivered = 1200 AND waiting = 1200").await?;
    let consumers: Vec<_> = broker(&world.rig).await?.get_stream(STREAM).await?.consumers().try_collect().await?;
    assert!(
        !consumers.is_empty() && consumers.iter().all(|info| info.num_ack_pending == 0 && info.num_redelivered == 0)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_waits_for_the_retry_of_an_earlier_one() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.reply_first([Reply::Status(500)]);
    world.commit("a", 1..=2, "1").await?;
    assert_eq!(world.delivered("a", 2).await?, [1, 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_bad_event_becomes_one_dead_letter_even_without_the_log_of_attempts() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.commit("a", 1..=1, "n").await?;
    world.attempts("a", 1).await?;
    broker(&world.rig).await?.delete_stream("WALJET_ATTEMPTS").await?;
    world.reply(|request| if request.number("n") == 500 { Reply::Status(422) } else { OK });
    world.commit("a", 2..=1000, "n").await?;
    world.until_dead_letter("a").await?;
    world.has("a", "dead_letters = 1 AND waiting = 0 AND state IN ('healthy', 'failing')").await?;
    world.until("(SELECT count(*) = 1 FROM waljet.target_event WHERE counted = 5 AND status = 422)").await?;
    assert_eq!(world.accepted("a").iter().filter(|number| **number <= 1000).count(), 999);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_holds_back_nothing_else_and_a_failing_event_outlives_its_message() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.update("final_statuses = '{422}'").await?;
    world.reply(|request| match request.number("n") {
        1 => Reply::Status(500),
        2 => Reply::Status(422),
        3..=40 => Reply::Status(400),
        _ => OK,
    });
    world.commit("a", 1..=41, "n").await?;
    world.has("a", "delivered = 1 AND dead_letters = 1 AND failed_attempts = 40").await?;
    world.until("(SELECT count(payload) = 40 FROM waljet.target_event)").await?;
    world.has("a", "waiting = 39 AND waiting_since IS NOT NULL").await?;
    world.rig.settle(LIMIT).await?;
    broker(&world.rig).await?.get_stream(STREAM).await?.purge().keep(1).await?;
    world.reply(|_| OK);
    // It is not paused, so this only means "try now".
    world.update("paused = false").await?;
    world.has("a", "delivered = 40 AND expired = 0").await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_order_pass_later_events_do_not_wait_for_a_dead_letter() -> Result<()> {
    let world = World::start(&[("dead_letter.order", "pass")], &["a"]).await?;
    world.reply(|request| if request.number("n") == 1 { Reply::Status(400) } else { OK });
    world.commit("a", 1..=2, "1").await?;
    world.until_dead_letter("a").await?;
    assert!(world.delivered("a", 1).await?.contains(&2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_makes_no_dead_letter_and_everything_arrives_in_order_afterwards() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.reply(|_| Reply::Status(404));
    world.commit("a", 1..=3000, "n % 50").await?;
    world.has("a", "state = 'unhealthy' AND failed_attempts > 12 AND waiting = 3000 AND dead_letters = 0").await?;
    world.reply(|_| OK);
    let (mut arrived, mut expected) = (world.delivered("a", 3000).await?, numbers(1..=3000));
    arrived.sort_by_key(|number| number % 50);
    expected.sort_by_key(|number| number % 50);
    assert_eq!(arrived, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_is_resumed_begins_anew() -> Result<()> {
    let world = World::start(&[("deliver.max_outage", "1s")], &["a"]).await?;
    world.reply(|_| Reply::Status(500));
    world.commit("a", 1..=3, "1").await?;
    world.has("a", "state = 'paused' AND pause_cause = 'outage'").await?;
    world.reply_first([Reply::Status(500)]);
    world.waljet("targets resume a").await?;
    assert_eq!(world.delivered("a", 3).await?, [1, 2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_410_pauses_at_once_is_reported_and_loses_nothing() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.reply_first([Reply::Status(410)]);
    world.commit("a", 1..=100, "1").await?;
    world.has("a", "state = 'paused' AND pause_cause = 'gone' AND waiting = 100").await?;
    world.logs("target-paused").await?;
    assert!(world.get("/metrics")?.body.contains("waljet_target_healthy{target=\"a\"} 0"));
    assert_eq!(world.requests("a").len(), 1);
    world.reply_first([Reply::Status(410)]);
    world.update("paused = false").await?;
    world.has("a", "state = 'paused' AND failed_attempts = 2").await?;
    world.update("url = url || '2'").await?;
    world.delivered("a", 100).await?;
    assert_eq!(world.accepted("a2"), numbers(1..=100));
    world.update("paused = true").await?;
    world.update("url = url || '3'").await?;
    world.until("(SELECT paused FROM waljet.target)").await?;
    Ok(())
}

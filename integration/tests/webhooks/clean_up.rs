//! Each state in which events wait for a target, with a short retention. Either the cleanup continues, or the status
//! names the target. In the end, the target gets its events in order, or the loss is reported.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, newest, run_cli};
use waljet_testbed::{Received, Reply, Rig, wait_for};

use super::world::{OK, World, numbers};

const IS_CLEAN: &str = "NOT EXISTS (SELECT FROM outbox)";

/// All targets share 100 copies. Beyond those, each gets 10.
async fn start(targets: &[&str]) -> Result<World> {
    start_on(newest().await?, targets).await
}

async fn start_on(mut rig: Rig, targets: &[&str]) -> Result<World> {
    rig.set_raw("retention.stream", "true")?;
    rig.set_raw("dead_letter.max_events", "100")?;
    let settings = [
        ("retention.mode", "delete"),
        ("retention.keep", "1s"),
        ("retention.interval", "500ms"),
        ("deliver.timeout", "5m"),
    ];
    let world = World::on(rig, &settings, targets).await?;
    world.update("final_statuses = '{422}', paused = name LIKE 'paused%'").await?;
    world.reply(by_name);
    Ok(world)
}

/// The first word of a target's name says how it answers.
fn by_name(request: &Received) -> Reply {
    match request.path().split('-').next() {
        Some("dead") => Reply::Status(422),
        Some("gone") => Reply::Status(410),
        Some("down") => Reply::Status(500),
        _ => OK,
    }
}

/// Lets all endpoints work, and ends all pauses.
async fn repair(world: &World, with_dead_letter: &str) -> Result<()> {
    world.reply(|_| OK);
    world.update("paused = false, rate = NULL").await?;
    world.waljet(&format!("dead-letters retry --all --yes --target {with_dead_letter}")).await.map(drop)
}

/// Waits until exactly these targets hold the cleanup back, and returns the metrics that say so.
async fn held_by(world: &World, names: &[&str]) -> Result<String> {
    let named = async || {
        let metrics = world.rig.get("/metrics").await?.body;
        let held: Vec<_> = metrics.lines().filter(|line| line.starts_with("waljet_cleanup_held_seconds")).collect();
        let has = |name: &&str| held.iter().any(|line| line.contains(&format!("name={name:?}")));
        ensure!(held.len() == names.len() && names.iter().all(has), "{held:?}");
        anyhow::Ok(Some(metrics))
    };
    wait_for(&format!("a hold by {names:?}"), LIMIT, named).await.with_context(|| world.rig.log())
}

async fn status_says(world: &World, texts: &[String]) -> Result<()> {
    let says = async || {
        let status = run_cli(&world.rig, &["status"]).await?.out.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(texts.iter().all(|text| status.contains(text)), "{status}");
        anyhow::Ok(true)
    };
    wait_for(&format!("{texts:?}"), LIMIT, says).await
}

pub(crate) async fn metrics_with_a_hold() -> Result<String> {
    let world = start(&["paused"]).await?;
    world.commit("paused", 1..=120, "1").await?;
    held_by(&world, &["paused"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_events_get_copies_and_only_those_of_a_dead_endpoint_expire() -> Result<()> {
    // The target, its events, and how many of them get a copy. The last two come when the shared room is used up.
    let cases = [
        ("dead", 5, 5),
        ("down", 5, 5),
        ("paused", 5, 5),
        ("gone", 5, 5),
        ("gone-with-many", 120, 77),
        ("paused-later", 5, 5),
        ("gone-later", 30, 10),
    ];
    let mut world = start(&cases.map(|(name, ..)| name)).await?;
    for (name, ..) in cases {
        world.commit(name, 1..=1, "1").await?;
    }
    world.until("(SELECT count(*) = 3 FROM waljet.target_state WHERE pause_cause = 'gone')").await?;
    world.until("(SELECT count(*) = 7 FROM waljet.target_event WHERE state <> 'sending' OR attempts > 0)").await?;
    for (name, events, copies) in cases {
        world.commit(name, 2..=events, "1").await?;
        let rows = format!("waljet.target_event JOIN waljet.target ON id = target WHERE name = '{name}'");
        world.until(&format!("(SELECT count(*) = {copies} FROM {rows})")).await?;
    }
    world.commit("dead", 6..=7, "1").await?;
    world.until(IS_CLEAN).await?;
    status_says(&world, &[43, 20].map(|count| format!("{count} events beyond the limit for copies"))).await?;

    // An erasure finds the copies by their aggregate, although the events have expired.
    let listed = world.json("dead-letters list --aggregate order/1 --target dead").await?;
    let listed: &Vec<Value> = listed.as_array().context("a list")?;
    assert_eq!(listed.len(), 7);
    let (sixth, seventh) = (&listed[5]["letter"], &listed[6]["letter"]);
    world.waljet(&format!("dead-letters discard {sixth} {seventh} --reason erasure --target dead")).await?;
    world.applied().await?;

    world.crash().await?;
    repair(&world, "dead").await?;
    for (name, events, copies) in cases {
        world.has(name, &format!("(delivered, waiting, expired) = ({copies}, 0, {})", events - copies)).await?;
        assert_eq!(world.accepted(name), numbers(1..=copies), "{name}");
    }
    world.accept_loss("target gone-with-many has lost 43 events").await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_other_targets_hold_the_clean_up_back_are_named_and_lose_nothing() -> Result<()> {
    // The one with the dead letter becomes blocked, and `own` leaves the configuration.
    let names = ["dead", "down", "paused", "slow", "own"];
    let mut world = start(&names[..4]).await?;
    let url = world.receiver.url("own");
    world.configure(&url, "concurrency = 1").await?;
    world.rig.set_raw("targets", "[]")?;
    world.logs("is not in [[targets]] any more").await?;
    world.update("rate = '1/h' WHERE name = 'slow'").await?;
    for name in names {
        world.commit(name, 1..=1, "1").await?;
    }
    world.has("dead", "dead_letters = 1").await?;
    world.has("down", "state = 'unhealthy'").await?;
    for name in names {
        world.commit(name, 2..=110, "1").await?;
    }
    world.has("dead", "state = 'blocked'").await?;
    world.until("NOT EXISTS (SELECT FROM waljet.target_event WHERE payload IS NULL)").await?;
    held_by(&world, &names).await?;
    status_says(&world, &names.map(|name| format!("target {name:?}"))).await?;

    world.configure(&url, "concurrency = 1").await?;
    repair(&world, "dead").await?;
    for name in names {
        assert_eq!(world.delivered(name, 110).await?, numbers(1..=110), "{name}");
    }
    world.until(IS_CLEAN).await?;
    held_by(&world, &[]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_is_down_beyond_the_longest_outage_counts_as_a_dead_endpoint() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("deliver.max_outage", "1s")?;
    let world = start_on(rig, &["down"]).await?;
    world.commit("down", 1..=1, "1").await?;
    world.has("down", "pause_cause = 'outage'").await?;
    world.commit("down", 2..=120, "1").await?;
    world.until(IS_CLEAN).await?;
    // The copies end just before the limit at which a target is blocked.
    status_says(&world, &["21 events beyond the limit for copies".to_owned()]).await?;

    world.reply(|_| OK);
    world.waljet("targets resume down").await?;
    assert_eq!(world.delivered("down", 99).await?, numbers(1..=99));
    world.accept_loss("target down has lost 21 events").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_is_paused_during_a_resend_is_named_and_loses_nothing() -> Result<()> {
    // The second target keeps the events from expiring until the resend has begun.
    let world = start(&["again", "paused"]).await?;
    world.commit("paused", 1..=120, "1").await?;
    world.commit("again", 1..=3, "1").await?;
    world.delivered("again", 3).await?;
    world.update("paused = true").await?;
    world.waljet("targets resend again --since 1h").await?;
    world.commit("again", 4..=5, "1").await?;
    world.has("again", "waiting = 5").await?;
    world.update("paused = false WHERE name = 'paused'").await?;
    world.delivered("paused", 120).await?;
    held_by(&world, &["again"]).await?;
    status_says(&world, &["target \"again\"".to_owned()]).await?;

    world.update("paused = false").await?;
    // New events do not wait for repeats, so each kind has its own order.
    let (repeated, new): (Vec<u64>, Vec<u64>) = world.delivered("again", 8).await?.iter().partition(|n| **n <= 3);
    assert_eq!((repeated, new), (vec![1, 2, 3, 1, 2, 3], vec![4, 5]));
    world.until(IS_CLEAN).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bytes_of_copies_have_a_limit_that_leaves_room_for_other_targets() -> Result<()> {
    let world = start(&["dead", "gone", "paused"]).await?;
    // Two targets get 512 MiB each. The value is compressed only once, and the deliverer ignores these rows.
    let ballast = "CREATE TEMP TABLE large AS SELECT convert_to(repeat('x', 4 << 20), 'UTF8') AS payload;
        INSERT INTO waljet.target_event (target, sequence, stored_at, key, event_id, event_type, state, attempts,
            counted, crashes, was_dead, head, payload)
        SELECT id, 0, now(), '', '', '', 'discarded', 0, 0, 0, false, '', payload
        FROM waljet.target, large, generate_series(1, 128) WHERE name <> 'paused'";
    world.sql(ballast).await?;
    world.commit("gone", 1..=1, "1").await?;
    world.until("EXISTS (SELECT FROM waljet.target_event WHERE status = 410 AND payload IS NOT NULL)").await?;
    world.commit("gone", 2..=5, "1").await?;
    world.commit("paused", 1..=5, "1").await?;
    world.until(IS_CLEAN).await?;
    status_says(&world, &["4 events beyond the limit for copies".to_owned()]).await?;
    world.commit("dead", 1..=5, "1").await?;
    world.has("dead", "dead_letters = 1").await?;
    held_by(&world, &["dead"]).await?;

    // With new room, the copies continue, and the events that have expired hold nothing back.
    world.sql("DELETE FROM waljet.target_event WHERE state = 'discarded'").await?;
    world.until(IS_CLEAN).await?;
    repair(&world, "dead").await?;
    for (name, kept) in [("dead", 5), ("gone", 1), ("paused", 5)] {
        world.has(name, &format!("(delivered, waiting, expired) = ({kept}, 0, {})", 5 - kept)).await?;
        assert_eq!(world.accepted(name), numbers(1..=kept), "{name}");
    }
    Ok(())
}

//! What an operator does about dead letters, and about events that a customer has lost.

use std::time::Duration;

use anyhow::Result;
use waljet_integration::{LIMIT, broker, found_warning, server_time};
use waljet_testbed::{Reply, STREAM, connect};

use super::world::{OK, World};

/// Event 1 is a dead letter, and event 2 waits for it. Returns the dead letter's number.
async fn with_dead_letter() -> Result<(World, String)> {
    let world = World::start(&[], &["a"]).await?;
    world.reply(|request| if request.number("n") == 1 { Reply::Status(422) } else { OK });
    world.commit("a", 1..=2, "1").await?;
    world.until_dead_letter("a").await?;
    world.rig.settle(LIMIT).await?;
    world.has("a", "waiting = 1").await?;
    let listed = world.json("dead-letters list --target a --aggregate order/1 --type created").await?;
    assert_eq!([&listed[0]["state"], &listed[1]["state"]], ["dead", "parked"]);
    Ok((world, listed[0]["letter"].to_string()))
}

async fn first_ones(world: &World) -> Result<Vec<u64>> {
    world.has("a", "waiting + dead_letters = 0").await?;
    Ok(world.accepted("a").into_iter().filter(|number| *number < 1000).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_that_is_retried_three_times_is_sent_once() -> Result<()> {
    let (world, number) = with_dead_letter().await?;
    // A try that fails again does not change since when it waits.
    let since = async || anyhow::Ok(world.json("dead-letters list --target a").await?[0]["set_aside_at"].to_string());
    world.sql("UPDATE waljet.target_event SET changed_at = changed_at - interval '1 h'").await?;
    let before = since().await?;
    world.waljet(&format!("dead-letters retry {number} --target a")).await?;
    world.has("a", "dead_letters = 1").await?;
    assert!(since().await? == before && before != "null", "{before}");
    world.reply(|_| Reply::Late(Duration::from_secs(1)));
    world.waljet(&format!("dead-letters retry {number} --target a")).await?;
    world.waljet("dead-letters retry --all --yes --target a").await?;
    first_ones(&world).await?;
    world.ends_with(2, &format!("dead-letters retry {number} --target a")).await?;
    assert_eq!(first_ones(&world).await?, [1, 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_outlives_its_message_and_can_be_edited() -> Result<()> {
    let (world, number) = with_dead_letter().await?;
    broker(&world.rig).await?.get_stream(STREAM).await?.delete_message(1).await?;
    assert!(world.waljet(&format!("dead-letters show {number} --target a")).await?.contains("status 422"));
    let retry = format!("dead-letters retry {number} --target a --wait 60s");
    assert!(world.ends_with(1, &retry).await?.0.contains("failed again"));
    std::fs::write(world.rig.config().with_file_name("fixed.json"), r#"{"n": 7}"#)?;
    world.waljet(&format!("dead-letters edit {number} --target a --payload fixed.json --reason typo")).await?;
    assert!(world.waljet(&retry).await?.contains("was delivered"));
    assert_eq!(first_ones(&world).await?, [7, 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_can_be_discarded_while_no_deliverer_runs() -> Result<()> {
    let (mut world, number) = with_dead_letter().await?;
    world.stop()?;
    found_warning(&world.rig, "target a: 1 dead letter", "waljet dead-letters list --target a").await?;
    found_warning(&world.rig, "no deliverer runs", "waljet run --with deliver").await?;
    world.waljet(&format!("dead-letters discard {number} --target a --reason obsolete --by operator")).await?;
    world.deliverer.start_again()?;
    assert_eq!(first_ones(&world).await?, [2]);
    assert!(world.waljet(&format!("dead-letters show {number} --target a")).await?.contains("obsolete"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn resend_repeats_the_events_of_one_target_since_a_time_with_their_ids() -> Result<()> {
    let world = World::start(&[], &["a", "b"]).await?;
    world.update("tenant_id = NULL, all_tenants = true").await?;
    world.commit("a", 1..=2, "1").await?;
    world.delivered("a", 2).await?;
    let since = server_time(&connect(&world.rig.postgres.url()).await?).await?;
    world.commit("a", 3..=4, "1").await?;
    world.delivered("a", 4).await?;
    world.waljet(&format!("targets resend a --since {since}")).await?;
    assert_eq!(
        (world.delivered("a", 6).await?, world.delivered("b", 4).await?),
        (vec![1, 2, 3, 4, 3, 4], vec![1, 2, 3, 4])
    );
    assert_eq!(world.requests("a")[2].header("webhook-id"), world.requests("a")[4].header("webhook-id"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_the_commands_name_what_fixes_a_mistake() -> Result<()> {
    let mut world = World::start(&[("nats.max_age", "2d")], &["own"]).await?;
    assert!(world.waljet("check").await?.contains("keeps them for 2d, and a target may fail for 7d: they can expire"));
    assert!(world.ends_with(1, "targets show nobody").await?.1.contains("waljet targets list"));
    world.stop()?;
    assert!(world.ends_with(0, "targets").await?.1.contains("no deliverer runs"));
    world.rig.set_raw("targets", &format!("[{{ name = 'own', url = '{}' }}]", world.receiver.url("own")))?;
    world.deliverer.start_again()?;
    world.logs("another name").await?;
    world.stop()?;
    world.sql(super::outdated::DROP_WEBHOOKS).await?;
    assert!(world.ends_with(3, "check").await?.0.contains("waljet init --deliver"));
    world.rig.set("deliver.master_key_file", "missing")?;
    assert!(world.ends_with(2, "deliver").await?.1.contains("openssl rand"));
    Ok(())
}

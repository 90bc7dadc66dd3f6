//! The sequences of a replay's copies stay empty. That stops only the readers that have accepted that replay.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, run_cli, sql_on, until_true};
use waljet_testbed::{Pair, STREAM, wait_for};

use super::losses::{cut_power, until_journaled};
use super::shop::{RUN, Shop};

/// Leaves workers and webhooks at sequence 5, before the five copies of the replay `again`.
async fn fall_behind(shop: &mut Shop, accepted: &str) -> Result<()> {
    shop.place(1..=5).await?;
    shop.check_effects(5).await?;
    until_journaled(&shop.rig, 5).await?;
    shop.restart(&["run"])?;
    shop.rig.ready().await?;
    sql_on(&shop.rig, &format!("UPDATE waljet.consumer_declaration SET replays = '{{{accepted}}}'")).await?;
    let replay = run_cli(&shop.rig, &["replay", "--since", "1h", "--run", "again", "--yes"]).await?;
    ensure!(replay.code == 0, "{}", replay.err);
    until_true(&shop.rig, "SELECT deleted = '{[6,10]}' FROM waljet.journal").await?;
    until_journaled(&shop.rig, 10).await
}

async fn continues(shop: &mut Shop) -> Result<()> {
    until_journaled(&shop.rig, 10).await?;
    let consumers = run_cli(&shop.rig, &["consumers", "--json"]).await?.out;
    ensure!(consumers.contains("billing") && !consumers.contains("events-expired"), "{consumers}");
    shop.restart(&RUN)?;
    shop.place(6..=7).await?;
    assert_eq!(shop.check_effects(7).await?, 0);
    ensure!(!shop.rig.log().contains("may have been for a target"), "{}", shop.rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_pass_lost_copies_although_the_relay_may_not_update_the_stream() -> Result<()> {
    let test = async |shop: &mut Shop| {
        fall_behind(shop, "another").await?;
        cut_power(&shop.rig.nats, 0.4).await?;
        continues(shop).await
    };
    Box::pin(Shop::open(&Pair::newest()?, false).await?.with_readers(test)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_stops_at_the_lost_copies_of_a_replay_that_it_has_accepted() -> Result<()> {
    let test = async |shop: &mut Shop| {
        fall_behind(shop, "again").await?;
        cut_power(&shop.rig.nats, 0.8).await?;
        shop.place(6..=6).await?;
        until_journaled(&shop.rig, 11).await?;
        shop.restart(&RUN)?;
        let stops = async || shop.rig.log().contains("has lost messages 6 to 10");
        wait_for("the gap", LIMIT, stops).await.with_context(|| shop.rig.log())
    };
    Box::pin(Shop::open(&Pair::newest()?, false).await?.with_readers(test)).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn readers_pass_the_copies_with_which_a_new_stream_begins_on_the_oldest_servers() -> Result<()> {
        let test = async |shop: &mut Shop| {
            fall_behind(shop, "").await?;
            let broker = broker(&shop.rig).await?;
            broker.get_stream(STREAM).await?.purge().sequence(6).await?;
            until_true(&shop.rig, "SELECT floor = 6 FROM waljet.journal").await?;
            broker.delete_stream(STREAM).await?;
            shop.init().await?;
            shop.restart(&["run"])?;
            until_true(&shop.rig, "SELECT floor = 11 FROM waljet.journal").await.with_context(|| shop.rig.log())?;
            continues(shop).await
        };
        Box::pin(Shop::open(&Pair::oldest()?, false).await?.with_readers(test)).await
    }
}

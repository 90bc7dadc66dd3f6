//! What `waljet consumers accept-gap` advises. Each test runs the commands that it prints.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, keep_streams, newest, run_cli, sql_on, stored, take_streams_back};
use waljet_testbed::{STREAM, connect};

use super::puppet::Puppet;
use super::shop::Shop;

const ONE: &str = "generate_series(1, 1)";

/// Opens a shop whose consumer has processed event 1.
async fn after_one_event(has_journal: &str) -> Result<(Shop, Puppet)> {
    let mut rig = newest().await?;
    rig.set_raw("checkpoint.journal", has_journal)?;
    let shop = Shop::open(rig).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", ONE, 1).await?;
    billing.work().await?;
    billing.asking(shop.until("(SELECT done_to = 1 FROM waljet.consumer_position)")).await?;
    Ok((shop, billing))
}

/// Lets events 1 to 4 expire, of which the consumer has read the first. Event 5 is in the stream.
async fn after_an_expiry() -> Result<(Shop, Puppet)> {
    let (mut shop, billing) = after_one_event("true").await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 3).await?;
    stored(&shop.rig, 4).await?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?;
    shop.publish("created", ONE, 1).await?;
    stored(&shop.rig, 1).await?;
    // Until the checkpoint covers them, the commands take the expired events for events that are still to come.
    shop.until("(SELECT stream_sequence = 5 FROM waljet.checkpoint)").await?;
    start_until_the_gap(&mut shop).await?;
    Ok((shop, billing))
}

/// Lets the stream lose event 2, which the consumer has processed, and event 3, which it has not. The relay is stopped.
async fn after_a_power_cut() -> Result<(Shop, Puppet)> {
    // With a journal, no gap would remain.
    let (mut shop, mut billing) = after_one_event("false").await?;
    let kept = keep_streams(&shop.rig).await?;
    shop.publish("created", ONE, 1).await?;
    billing.work().await?;
    billing.asking(shop.until("(SELECT done_to = 2 FROM waljet.consumer_position)")).await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 1).await?;
    shop.rig.settle(LIMIT).await?;
    shop.rig.relay()?.terminate(LIMIT)?;
    take_streams_back(&shop.rig, &kept).await?;
    start_until_the_gap(&mut shop).await?;
    // A new connection, so that no reply from before the loss is left.
    let billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    Ok((shop, billing))
}

async fn start_until_the_gap(shop: &mut Shop) -> Result<()> {
    shop.dispatcher.start_again()?;
    shop.until("(SELECT gap IS NOT NULL FROM waljet.consumer_dispatch)").await
}

/// Returns what the command says without `--yes`, and the commands that it prints.
async fn advice(shop: &Shop) -> Result<(String, Vec<String>)> {
    let said = run_cli(&shop.rig, &["consumers", "accept-gap", "billing"]).await?.err;
    let commands = said.lines().filter_map(|line| line.strip_prefix("  waljet ")).map(str::to_owned).collect();
    Ok((said, commands))
}

/// Runs printed commands, and returns the exit code of the last one with what it has said.
async fn follow(shop: &Shop, commands: &[String]) -> Result<(i32, String)> {
    let mut last = (0, String::new());
    for command in commands {
        ensure!(last.0 == 0, "{}", last.1);
        let output = run_cli(&shop.rig, &command.split(' ').collect::<Vec<_>>()).await?;
        last = (output.code, output.err);
    }
    Ok(last)
}

/// Commits a last event, and returns the events that the worker gets up to that one.
async fn rest(shop: &Shop, billing: &mut Puppet, last: i32) -> Result<Vec<i32>> {
    shop.publish("created", ONE, 1).await?;
    let mut numbers = Vec::new();
    while numbers.last() != Some(&last) {
        numbers.extend(tokio::time::timeout(LIMIT, billing.work()).await??.numbers);
    }
    Ok(numbers)
}

async fn given_up(shop: &Shop) -> Result<Value> {
    let status: Value = serde_json::from_str(&run_cli(&shop.rig, &["status", "--json"]).await?.out)?;
    Ok(status["given_up"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn at_a_hole_the_advice_is_a_repair_which_keeps_the_order() -> Result<()> {
    let (mut shop, _) = after_one_event("true").await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 3).await?;
    shop.until("(SELECT stream_sequence = 4 FROM waljet.checkpoint)").await?;
    shop.rig.relay()?.terminate(LIMIT)?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.purge().sequence(4).await?;
    shop.rig.nats.restart().await?;
    start_until_the_gap(&mut shop).await?;

    let (said, replay) = advice(&shop).await?;
    let repair = said.lines().next().and_then(|line| line.split_once("run: waljet ")?.1.split(';').next());
    ensure!(replay.is_empty() && repair == Some("repair --yes --replace-stream"), "{said}");
    shop.run(&repair.unwrap_or_default().split(' ').collect::<Vec<_>>()).await?;
    shop.rig.start_relay()?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    assert_eq!(rest(&shop, &mut billing, 5).await?, [2, 3, 4, 5]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_catch_up_no_replay_is_advised() -> Result<()> {
    let (mut shop, mut billing) = after_a_power_cut().await?;
    shop.publish("created", ONE, 2).await?;
    let (said, commands) = advice(&shop).await?;
    ensure!(commands.is_empty() && said.contains("waljet repair --yes"), "{said}");

    shop.rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&shop.rig, 5).await?;
    shop.until("(SELECT gap IS NULL FROM waljet.checkpoint)").await?;
    let (said, commands) = advice(&shop).await?;
    assert_eq!(commands, ["consumers accept-gap --yes billing"], "{said}");
    ensure!(said.contains("misses no event, and may repeat up to 1 event"), "{said}");
    assert_eq!(follow(&shop, &commands).await?.0, 0);
    assert_eq!(rest(&shop, &mut billing, 6).await?, [2, 3, 4, 5, 6]);
    assert_eq!(given_up(&shop).await?, json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_lets_a_consumer_pass_a_gap_that_no_dispatcher_has_seen_only_with_the_flag() -> Result<()> {
    let (mut shop, mut billing) = after_one_event("true").await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 4).await?;
    shop.until("(SELECT stream_sequence = 5 FROM waljet.checkpoint)").await?;
    let stream = broker(&shop.rig).await?.get_stream(STREAM).await?;
    stream.purge().sequence(3).await?;
    stream.delete_message(4).await?;
    let refused = waljet_integration::fails(&shop.rig, &["repair", "--yes"], 4, "consumer-events-expired").await?;
    refused.says(&["\"billing\""]).hints(&["waljet repair --yes --accept-gap"]);
    assert_eq!(given_up(&shop).await?, json!([]));

    waljet_integration::repair(&shop.rig, &["--accept-gap"]).await?;
    assert_eq!(run_cli(&shop.rig, &["repair"]).await?.code, 0);
    shop.dispatcher.start_again()?;
    assert_eq!(rest(&shop, &mut billing, 6).await?, [3, 5, 6]);
    assert_eq!(given_up(&shop).await?[0]["consumer"], "billing");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_catch_up_the_replay_has_only_the_lost_events() -> Result<()> {
    let (mut shop, mut billing) = after_a_power_cut().await?;
    shop.publish("created", ONE, 2).await?;
    shop.rig.start_relay_with(&["run", "--accept-gap"])?;
    stored(&shop.rig, 3).await?;
    shop.until("(SELECT gap IS NULL AND stream_sequence = 3 FROM waljet.checkpoint)").await?;

    let (said, commands) = advice(&shop).await?;
    ensure!(said.contains("the rows of 2 events") && said.contains("With their copies, the consumer misses no event"));
    let (code, said) = follow(&shop, &commands).await?;
    ensure!(code == 0 && said.contains("the stream has the copies of 2 events"), "{said}");
    assert_eq!(shop.rig.stored().await?, 5);
    assert_eq!(rest(&shop, &mut billing, 6).await?, [4, 5, 2, 3, 6]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_whose_rows_were_removed_is_not_reported_as_filled() -> Result<()> {
    let (shop, mut billing) = after_an_expiry().await?;
    let (said, _) = advice(&shop).await?;
    ensure!(said.contains("With their copies, the consumer misses no event, and may repeat up to 1 event"), "{said}");

    sql_on(&shop.rig, "DELETE FROM outbox WHERE payload::text::integer <= 3").await?;
    let (said, commands) = advice(&shop).await?;
    ensure!(said.contains("no replay brings back up to 2 events: cleanup"), "{said}");
    let early = run_cli(&shop.rig, &["consumers", "accept-gap", "billing", "--replay", "gap1"]).await?.err;
    ensure!(early.contains("not filled yet: no copy of 1 event"), "{early}");
    let (code, said) = follow(&shop, &commands).await?;
    ensure!(code == 3 && said.contains("misses up to 2 events"), "{code}: {said}");
    assert_eq!(rest(&shop, &mut billing, 6).await?, [5, 4, 6]);
    assert_eq!(given_up(&shop).await?[0]["events"], 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rows_of_a_relay_that_was_behind_are_found() -> Result<()> {
    let (shop, mut billing) = after_an_expiry().await?;
    sql_on(&shop.rig, "UPDATE outbox SET created_at = created_at - interval '10 min'").await?;
    let (said, commands) = advice(&shop).await?;
    ensure!(said.contains("With their copies, the consumer misses no event"), "{said}");
    assert_eq!(follow(&shop, &commands).await?.0, 0);
    let arrived = rest(&shop, &mut billing, 6).await?;
    ensure!([2, 3, 4].iter().all(|lost| arrived.contains(lost)), "{arrived:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_were_given_up_stay_visible() -> Result<()> {
    let (shop, mut billing) = after_an_expiry().await?;
    let said = shop.run(&["consumers", "accept-gap", "billing", "--yes"]).await?;
    ensure!(said.contains("misses up to 3 events, and may repeat no event"), "{said}");
    assert_eq!(rest(&shop, &mut billing, 6).await?, [5, 6]);

    let status = run_cli(&shop.rig, &["status"]).await?.out;
    let is_shown = |line: &str| line.starts_with("given up ") && line.ends_with("without up to 3 events");
    ensure!(status.lines().any(is_shown), "{status}");
    let database = connect(&shop.rig.postgres.url()).await?;
    for (number, is_given_up) in [("3", true), ("5", false)] {
        let row = database.query_one("SELECT id::text FROM outbox WHERE payload::text = $1", &[&number]).await?;
        let traced = run_cli(&shop.rig, &["trace", row.try_get(0)?]).await?.out;
        assert_eq!(traced.contains("it may have given this event up"), is_given_up, "{traced}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_stays_in_the_list_while_the_dispatcher_tries_again() -> Result<()> {
    let (mut shop, mut billing) = after_one_event("true").await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 2).await?;
    shop.until("(SELECT stream_sequence = 3 FROM waljet.checkpoint)").await?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.delete_message(2).await?;
    billing.asking(start_until_the_gap(&mut shop)).await?;
    shop.dispatcher.kill()?;
    // The tables as they are between a takeover and the next stop.
    let owner = connect(&shop.rig.postgres.url()).await?;
    let takeover = "UPDATE waljet.consumer_dispatch SET gap = coalesce(gap, 'earlier');
        UPDATE waljet.consumer_position SET backend = pg_backend_pid(), seen_at = now() + interval '1 h'";
    owner.batch_execute(takeover).await?;
    let listed = run_cli(&shop.rig, &["consumers"]).await?.out;
    ensure!(listed.contains("consumer-events-expired"), "{listed}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_row_of_a_long_transaction_is_in_doubt_and_the_printed_replay_includes_it() -> Result<()> {
        for has_expired in [true, false] {
            let (mut shop, mut billing) =
                if has_expired { after_an_expiry().await? } else { after_a_power_cut().await? };
            if !has_expired {
                shop.publish("created", ONE, 2).await?;
                shop.rig.start_relay_with(&["run", "--accept-gap"])?;
                // The checkpoint from before the loss has the same sequence, so it does not show that the relay has started.
                stored(&shop.rig, 3).await?;
                shop.until("(SELECT gap IS NULL AND stream_sequence = 3 FROM waljet.checkpoint)").await?;
            }
            sql_on(&shop.rig, "UPDATE outbox SET created_at = created_at - interval '9 min' WHERE payload = '3'")
                .await?;
            let (said, _) = advice(&shop).await?;
            ensure!(
                !said.contains("misses no event") && said.contains("unknown whether the consumer has received"),
                "{said}"
            );
            let (_, rest_of_line) = said.lines().find_map(|line| line.split_once(", run waljet ")).unwrap_or_default();
            let commands: Vec<_> = rest_of_line.split(", and then waljet ").map(str::to_owned).collect();
            let (code, said) = follow(&shop, &commands).await?;
            ensure!(code == 0 && said.contains("misses no event"), "{said}");
            ensure!(rest(&shop, &mut billing, 6).await?.contains(&3));
        }
        Ok(())
    }
}

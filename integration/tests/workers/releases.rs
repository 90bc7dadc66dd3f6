//! Types that come and go with releases: what the workers get, and what the commands say about it.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, fails, newest, run_cli, sql_on, stored};
use waljet_testbed::connect;

use super::puppet::Puppet;
use super::shop::Shop;

const ONE: &str = "generate_series(1, 1)";
const DROP: &str = "consumers drop-type billing order.paid --yes";
/// Declares a type that gets no automatic backfill, as after an operator has said that it is new.
const DECLARE: &str = "SELECT waljet.add_consumer('billing', '{order.paid}');
    UPDATE waljet.consumer_type SET unsure_until = '-infinity' WHERE pattern = 'order.paid'";
const DECLARE_FIRST: &str = "SELECT waljet.add_consumer('billing', '{order.paid}', 'first', 5, NULL, '{order.paid}')";
const NO_BACKFILL: &str = "NOT EXISTS (SELECT FROM waljet.consumer_type WHERE backfill IS NOT NULL)";
const NO_WORKER: &str = "(SELECT workers = 0 FROM waljet.consumer_dispatch)";

async fn old_release(shop: &Shop) -> Result<Puppet> {
    Puppet::new(shop, "billing", json!({ "types": ["order.created"] })).await
}

async fn new_release(shop: &Shop) -> Result<Puppet> {
    Puppet::new(shop, "billing", json!({ "types": ["order.created", "order.paid"] })).await
}

async fn run(shop: &Shop, command: &str) -> Result<String> {
    shop.run(&command.split(' ').collect::<Vec<_>>()).await
}

async fn report(shop: &Shop, command: &str) -> Result<Value> {
    let arguments: Vec<_> = command.split(' ').chain(["--json"]).collect();
    Ok(serde_json::from_str(&run_cli(&shop.rig, &arguments).await?.out)?)
}

/// Checks what `waljet trace` says about the event with this number.
async fn traces(shop: &Shop, number: u32, expected: &str) -> Result<()> {
    let query = format!("SELECT id::text FROM outbox WHERE payload = '{number}'");
    let row = connect(&shop.rig.postgres.url()).await?.query_one(&query, &[]).await?;
    let traced = run_cli(&shop.rig, &["trace", row.try_get(0)?]).await?.out;
    ensure!(traced.contains(expected), "event {number}: {traced}");
    Ok(())
}

async fn gets(worker: &mut Puppet, numbers: impl IntoIterator<Item = i32>) -> Result<()> {
    for number in numbers {
        assert_eq!(worker.work().await?.numbers, [number]);
    }
    Ok(())
}

async fn until_position(shop: &Shop, position: u32) -> Result<()> {
    shop.until(&format!("(SELECT done_to = {position} FROM waljet.consumer_position)")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_and_the_dry_runs_count_the_events_that_the_worker_gets() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    old_release(&shop).await?;
    until_position(&shop, 0).await?;
    shop.publish("paid", ONE, 20).await?;
    sql_on(&shop.rig, DECLARE).await?;
    shop.publish("paid", ONE, 5).await?;
    stored(&shop.rig, 25).await?;
    // A count that has run out of time says so.
    let listed = async || -> Result<Value> {
        loop {
            let count = report(&shop, "consumers").await?[0]["unprocessed"].take();
            if count["is_complete"] == true {
                return Ok(count["events"].clone());
            }
        }
    };
    assert_eq!(tokio::time::timeout(LIMIT, listed()).await??, 5);
    assert_eq!(report(&shop, "consumers skip billing order.paid").await?["events"], 5);
    assert_eq!(report(&shop, "consumers backfill billing order.paid").await?["events"], 20);
    gets(&mut new_release(&shop).await?, 21..=25).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_does_not_guess_what_became_of_the_events_of_a_dropped_type() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut new = new_release(&shop).await?;
    shop.publish("paid", ONE, 1).await?;
    gets(&mut new, [1]).await?;
    new.stop().await?;
    shop.until(NO_WORKER).await?;
    shop.publish("paid", ONE, 1).await?;
    shop.publish("created", ONE, 1).await?;
    run(&shop, DROP).await?;
    let mut old = old_release(&shop).await?;
    gets(&mut old, [3]).await?;
    old.asking(until_position(&shop, 3)).await?;
    old.stop().await?;
    traces(&shop, 1, "unknown: order.paid was dropped").await?;

    let mut new = new_release(&shop).await?;
    assert_eq!(report(&shop, "consumers backfill billing order.paid --yes").await?["events"], 0);
    new.asking(shop.until(NO_BACKFILL)).await?;
    shop.publish("paid", ONE, 1).await?;
    gets(&mut new, [4]).await?;
    traces(&shop, 2, "unknown: order.paid was dropped").await?;
    traces(&shop, 4, "done: processed").await
}

/// A release processes the first of three earlier events, rejects the second, and is withdrawn.
async fn after_a_withdrawal() -> Result<(Shop, Puppet)> {
    let shop = Shop::open(newest().await?).await?;
    let mut old = old_release(&shop).await?;
    shop.publish("paid", ONE, 3).await?;
    old.asking(until_position(&shop, 3)).await?;
    sql_on(&shop.rig, DECLARE_FIRST).await?;
    let mut new = new_release(&shop).await?;
    gets(&mut new, [1]).await?;
    let task = new.task().await?;
    new.answer(&task, "rejected").await?;
    new.asking(shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE dead)")).await?;
    new.stop().await?;
    shop.publish("created", ONE, 1).await?;
    gets(&mut old, [4]).await?;
    Ok((shop, old))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withdrawn_backfill_holds_nothing_back_until_its_handler_returns() -> Result<()> {
    let (mut shop, old) = after_a_withdrawal().await?;
    old.stop().await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("paid", ONE, 1).await?;
    run(&shop, "dead-letters retry --all --yes --consumer billing").await?;
    shop.dispatcher.start_again()?;
    gets(&mut new_release(&shop).await?, [2, 3, 5]).await
}

/// Waits until the dispatcher has shelved backfilled events, and returns their types.
async fn shelved_types(shop: &Shop, worker: &mut Puppet) -> Result<Vec<String>> {
    const SHELVED: &str = r"waljet.consumer_event WHERE key LIKE E'%\tbackfill'";
    worker.asking(shop.until(&format!("EXISTS (SELECT FROM {SHELVED}) AND {NO_BACKFILL}"))).await?;
    let query = format!("SELECT array_agg(convert_from(event_type, 'UTF8') ORDER BY number) FROM {SHELVED}");
    Ok(connect(&shop.rig.postgres.url()).await?.query_one(&query, &[]).await?.try_get(0)?)
}

/// Neither `order.paid` nor the later `order.*` has a handler. The payment predates `order.*`, but was not backfilled.
#[tokio::test(flavor = "multi_thread")]
async fn the_withdrawn_backfill_of_a_wider_pattern_keeps_the_order_of_an_earlier_type() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut old = old_release(&shop).await?;
    shop.publish("sent", ONE, 1).await?;
    old.asking(until_position(&shop, 1)).await?;
    sql_on(&shop.rig, DECLARE).await?;
    shop.publish("paid", ONE, 1).await?;
    shop.publish("created", ONE, 1).await?;
    old.asking(until_position(&shop, 3)).await?;

    sql_on(&shop.rig, &DECLARE_FIRST.replace("order.paid", "order.*")).await?;
    assert_eq!(shelved_types(&shop, &mut old).await?, ["order.sent"]);
    old.stop().await?;
    gets(&mut new_release(&shop).await?, [2, 3]).await
}

/// `order.*` replaces `order.sent` while an event of that type is waiting. Only `order.paid` has a backfill.
#[tokio::test(flavor = "multi_thread")]
async fn a_withdrawn_backfill_does_not_shelve_the_earlier_events_of_a_wider_pattern() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut old = old_release(&shop).await?;
    shop.publish("paid", ONE, 1).await?;
    old.asking(until_position(&shop, 1)).await?;
    sql_on(&shop.rig, &DECLARE.replace("order.paid", "order.sent")).await?;
    shop.publish("sent", ONE, 1).await?;
    old.asking(until_position(&shop, 2)).await?;
    sql_on(&shop.rig, &DECLARE.replace("order.paid", "order.*")).await?;
    old.asking(run(&shop, &DROP.replace("order.paid", "order.sent"))).await?;

    sql_on(&shop.rig, DECLARE_FIRST).await?;
    assert_eq!(shelved_types(&shop, &mut old).await?, ["order.paid"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_an_erasure_reach_the_rows_of_a_withdrawn_backfill() -> Result<()> {
    let (shop, mut old) = after_a_withdrawal().await?;
    let discard =
        "dead-letters discard --aggregate order/1 --include-retrying --reason erasure --yes --consumer billing";
    old.asking(run(&shop, discard)).await?;
    let (client, page) =
        (connect(&shop.rig.postgres.url()).await?, include_str!("../../../docs/reference/personal-data.md"));
    let mut deleted = Vec::new();
    for statement in page.split('`').filter(|code| code.starts_with("DELETE FROM waljet.consumer_")) {
        deleted.push(client.execute(&statement.replace("user/7", "order/1"), &[]).await?);
    }
    assert_eq!(deleted, [1, 1], "one row has only waited, and one was discarded");
    old.stop().await?;
    shop.publish("paid", ONE, 1).await?;
    gets(&mut new_release(&shop).await?, [5]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_drop_the_next_backfill_gives_exactly_the_unprocessed_events() -> Result<()> {
    let (shop, mut old) = after_a_withdrawal().await?;
    let listed = old.asking(run(&shop, "consumers")).await?;
    ensure!(listed.contains(DROP.trim_end_matches(" --yes")), "{listed}");
    ensure!(old.asking(run(&shop, DROP)).await?.contains("a later backfill delivers the unprocessed events"));
    old.asking(run(&shop, "wait")).await?;
    old.stop().await?;
    sql_on(&shop.rig, DECLARE).await?;
    traces(&shop, 3, "only after the event").await?;
    assert_eq!(report(&shop, "consumers backfill billing order.paid --yes").await?["events"], 2);
    let mut new = new_release(&shop).await?;
    gets(&mut new, [2, 3]).await?;
    new.asking(shop.until(NO_BACKFILL)).await?;
    traces(&shop, 3, "done: processed").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_also_takes_back_the_earlier_events_that_the_consumer_has_not_reached() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut old = old_release(&shop).await?;
    shop.publish("paid", ONE, 3).await?;
    stored(&shop.rig, 3).await?;
    sql_on(&shop.rig, DECLARE_FIRST).await?;
    shop.until(NO_BACKFILL).await?;
    run(&shop, DROP).await?;
    old.asking(until_position(&shop, 3)).await?;
    sql_on(&shop.rig, DECLARE_FIRST).await?;
    gets(&mut new_release(&shop).await?, 1..=3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_release_work_in_a_new_environment_and_when_they_are_repeated() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    let steps = [
        "rename billing invoicing",
        "skip invoicing order.lost --reason unwanted",
        "drop-type invoicing order.lost",
        "backfill invoicing order.paid",
        "remove reports",
    ];
    let environments = [
        "",
        "SELECT waljet.add_consumer('invoicing', '{order.paid}')",
        "DELETE FROM waljet.consumer_declaration;
        SELECT waljet.add_consumer('billing', '{order.lost,order.paid}'), waljet.add_consumer('reports', '{*}')",
        "",
    ];
    for environment in environments {
        sql_on(&shop.rig, &format!("{environment}; UPDATE waljet.consumer_declaration SET declared_at = 'epoch'"))
            .await?;
        for step in steps {
            run(&shop, &format!("consumers {step} --yes")).await?;
        }
    }
    shop.until("ARRAY(SELECT name || ' ' || pattern FROM waljet.consumer_type) = '{invoicing order.paid}'").await?;
    let mistyped = run(&shop, "consumers remove invoicin --yes").await?;
    ensure!(mistyped.contains("nothing was changed") && mistyped.contains("\"invoicing\""), "{mistyped}");
    // A dry run shows a wrong name. So does a step without which events would be missed, or come twice.
    for wrong in ["drop-type invoicing order.lost", "backfill invoicing order.sent --yes", "rename biling bills --yes"]
    {
        let arguments: Vec<_> = ["consumers"].into_iter().chain(wrong.split(' ')).collect();
        fails(&shop.rig, &arguments, 1, "consumer").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_in_the_future_moves_no_consumer() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    old_release(&shop).await?;
    until_position(&shop, 0).await?;
    shop.dispatcher.terminate(LIMIT)?;
    sql_on(&shop.rig, "CREATE TABLE before AS TABLE waljet.consumer").await?;
    let other = async_nats::jetstream::stream::Config::from("OTHER");
    waljet_integration::broker(&shop.rig).await?.create_stream(other).await?;
    let future = "--since=2999-01-01T00:00:00Z";
    ensure!(run(&shop, &format!("consumers rewind billing {future} --yes")).await?.contains("in the future"));
    fails(&shop.rig, &["consumers", "move", "billing", "--stream=OTHER", future, "--yes"], 1, "consumer").await?;
    shop.until("NOT EXISTS (TABLE waljet.consumer EXCEPT TABLE before)").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_drop_cancels_a_backfill_in_the_middle_of_its_search() -> Result<()> {
        let shop = Shop::open(newest().await?).await?;
        let mut old = old_release(&shop).await?;
        shop.publish("paid", "generate_series(1, 4000)", 1).await?;
        old.asking(until_position(&shop, 4000)).await?;
        // The wider pattern takes nothing from the first type of the consumer.
        sql_on(&shop.rig, &DECLARE_FIRST.replace("paid", "*")).await?;
        old.asking(shop.until("(SELECT count(*) > 1000 FROM waljet.consumer_event)")).await?;
        old.asking(run(&shop, &DROP.replace("paid", "*"))).await?;
        shop.until("(SELECT (former_types #>> '{0,cancelled,after}')::int < 4000 FROM waljet.consumer_declaration)")
            .await?;
        sql_on(&shop.rig, DECLARE).await?;
        assert_eq!(report(&shop, "consumers backfill billing order.paid").await?["events"], 4000);
        Ok(())
    }
}

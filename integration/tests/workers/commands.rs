//! What an operator sees of workers, and changes.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, fails, newest, run_cli, run_cli_with, sql_on, status, stored};
use waljet_testbed::{STREAM, wait_for};

use super::puppet::Puppet;
use super::shop::{Shop, url};

const ONE: &str = "generate_series(1, 1)";

/// Returns the metrics of a dispatcher with a consumer that has no worker.
pub(crate) async fn metrics_without_workers() -> Result<String> {
    let shop = Shop::open(newest().await?).await?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{order.*}')").await?;
    shop.until_status("billing", |billing| billing["state"] == "owner").await?;
    Ok(shop.get("/metrics")?.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn types_count_from_their_declaration_and_wait_for_a_worker_until_they_are_dropped() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    let mut old = Puppet::new(&shop, "billing", json!({ "types": ["order.created"] })).await?;
    shop.publish("paid", ONE, 1).await?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{order.paid,order.lost}')").await?;
    // As for a type whose earlier events an operator has declined, there is no automatic backfill.
    sql_on(&shop.rig, "UPDATE waljet.consumer_type SET unsure_until = '-infinity'").await?;
    for event_type in ["paid", "created", "lost", "created"] {
        shop.publish(event_type, ONE, 1).await?;
    }
    let listed = shop.run(&["consumers"]).await?;
    ensure!(listed.contains("billing") && listed.contains("waljet run --with dispatch"), "{listed}");
    shop.dispatcher.start_again()?;

    old.asking(shop.until("(SELECT count(*) = 4 FROM waljet.consumer_event)")).await?;
    // The status and the metrics show a copy of the owner's report, which is taken only about once a second.
    let is_reported = |billing: &Value| billing["unserved_types"].to_string().contains("order.paid");
    old.asking(shop.until_status("billing", is_reported)).await?;
    let metrics = shop.get("/metrics")?.body;
    ensure!(metrics.lines().any(|line| line.contains("type=\"order.paid\"") && line.ends_with(" 1")), "{metrics}");
    let listed: Value = serde_json::from_str(&old.asking(run_cli(&shop.rig, &["consumers", "--json"])).await?.out)?;
    assert_eq!(listed[0]["unserved_types"], json!(["order.lost", "order.paid"]), "{listed}");

    let mut new = Puppet::new(&shop, "billing", json!({ "types": ["order.created", "order.paid"] })).await?;
    old.stop().await?;
    assert_eq!((new.work().await?.numbers, new.work().await?.numbers), (vec![2], vec![3]));
    new.asking(shop.until("(SELECT unserved = '{order.lost}' FROM waljet.consumer_dispatch)")).await?;
    for refused in [
        &["consumers", "drop-type", "billing", "order.paid", "--yes"][..],
        &["consumers", "remove", "billing", "--yes"],
    ] {
        new.asking(fails(&shop.rig, refused, 1, "consumer-in-use")).await?;
    }
    new.asking(shop.run(&["consumers", "drop-type", "billing", "order.lost", "--yes"])).await?;
    assert_eq!(new.work().await?.numbers, [5]);

    new.stop().await?;
    shop.until("(SELECT workers = 0 FROM waljet.consumer_dispatch)").await?;
    // Without a worker, this event stays in the stream. The dry run must not say that nothing would be lost.
    // It has another aggregate, since the owner may not know yet that no event of the first one waits in the database.
    shop.publish("created", "generate_series(2, 2)", 1).await?;
    stored(&shop.rig, 6).await?;
    let warning = run_cli(&shop.rig, &["consumers", "remove", "billing"]).await?.err;
    ensure!(warning.contains("would not get 1 event from the stream"), "{warning}");
    shop.run(&["consumers", "remove", "billing", "--yes"]).await?;
    shop.until("NOT EXISTS (TABLE waljet.consumer_declaration) AND NOT EXISTS (TABLE waljet.consumer)").await?;

    // The events of a type that stays were wanted since the wider pattern was declared.
    sql_on(&shop.rig, "SELECT waljet.add_consumer('wide', '{a.*}'), waljet.add_consumer('wide', '{a.b,c}')").await?;
    shop.run(&["consumers", "drop-type", "wide", "a.*", "--yes"]).await?;
    shop.until("ARRAY(SELECT pattern FROM waljet.consumer_type WHERE name = 'wide' AND since IS NULL) = '{a.b}'").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_stops_only_its_consumer_until_it_is_accepted() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    let handler = || json!({ "types": ["order.*"] });
    let mut billing = Puppet::new(&shop, "billing", handler()).await?;
    shop.until_status("billing", |billing| billing["state"] == "owner").await?;
    fails(&shop.rig, &["consumers", "accept-gap", "billing", "--yes"], 1, "consumer-no-gap").await?;
    shop.dispatcher.kill()?;
    shop.publish("created", ONE, 2).await?;
    stored(&shop.rig, 2).await?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?;
    shop.publish("created", ONE, 1).await?;
    stored(&shop.rig, 1).await?;
    let mut audit = Puppet::new(&shop, "audit", handler()).await?;
    shop.dispatcher.start_again()?;

    assert_eq!(audit.work().await?.numbers, [3]);
    shop.until_status("billing", |billing| billing["problem"]["code"] == "consumer-events-expired").await?;
    let ready = shop.get("/readyz")?;
    ensure!(ready.status == 503 && ready.body.contains("waljet consumers accept-gap billing"), "{}", ready.body);
    assert_eq!(shop.get("/readyz?stopped=ok")?.status, 200);
    let warned = run_cli(&shop.rig, &["consumers", "accept-gap", "billing"]).await?;
    ensure!(format!("{}{}", warned.out, warned.err).contains("inbox"), "{}", warned.err);
    shop.until("(SELECT accepted_gaps = '{}' FROM waljet.consumer_declaration WHERE name = 'billing')").await?;
    shop.run(&["consumers", "accept-gap", "billing", "--yes"]).await?;
    assert_eq!(billing.work().await?.numbers, [3]);
    shop.until_status("billing", |billing| billing["state"] == "owner").await?;

    // A hole is shown before anybody reads up to it.
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("created", ONE, 3).await?;
    wait_for("the events", LIMIT, async || anyhow::Ok(shop.rig.stored().await? >= 4)).await?;
    let gap = async || -> Result<Value> {
        let listed: Value = serde_json::from_str(&run_cli(&shop.rig, &["consumers", "--json"]).await?.out)?;
        Ok(listed[0]["gap"].clone())
    };
    assert_eq!(gap().await?, Value::Null);
    broker(&shop.rig).await?.get_stream(STREAM).await?.delete_message(5).await?;
    assert_eq!(gap().await?, "consumer-events-expired");

    let env = [("WALJET_DISPATCH__DATABASES", &*url(&shop.rig, "dispatcher"))];
    let checked = run_cli_with(&shop.rig, &env, &["check"]).await?;
    ensure!(checked.code == 0 && checked.out.contains("may dispatch"), "{}", checked.out);
    sql_on(&shop.rig, "REVOKE pg_signal_backend FROM dispatcher").await?;
    let checked = run_cli_with(&shop.rig, &env, &["check"]).await?;
    ensure!(checked.out.contains("pg_signal_backend"), "{}", checked.out);
    sql_on(&shop.rig, "REVOKE EXECUTE ON FUNCTION waljet.claim FROM billing").await?;
    let checked = run_cli_with(&shop.rig, &env, &["check"]).await?;
    ensure!(!checked.out.contains("pg_signal_backend"), "no other role is a worker: {}", checked.out);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_fill_a_gap_and_repeat_no_event_of_the_stream() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.until_status("billing", |billing| billing["state"] == "owner").await?;
    shop.dispatcher.kill()?;
    shop.publish("created", ONE, 2).await?;
    stored(&shop.rig, 2).await?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?;
    shop.publish("created", ONE, 1).await?;
    stored(&shop.rig, 1).await?;
    shop.dispatcher.start_again()?;
    shop.until_status("billing", |billing| billing["problem"]["code"] == "consumer-events-expired").await?;

    let advice = run_cli(&shop.rig, &["consumers", "accept-gap", "billing"]).await?.err;
    let commands: Vec<_> = advice.lines().filter_map(|line| line.strip_prefix("  waljet ")).collect();
    ensure!(commands.len() == 2, "{advice}");
    // Those who name the run first are told the same replay.
    let run = commands[0].split(' ').nth(4).unwrap_or_default();
    let later = run_cli(&shop.rig, &["consumers", "accept-gap", "billing", "--replay", run]).await?.err;
    ensure!(later.contains(&format!("are published later: waljet {}", commands[0])), "{later}");
    for command in commands {
        shop.run(&command.split(' ').collect::<Vec<_>>()).await?;
    }
    shop.publish("created", ONE, 1).await?;
    for number in [3, 1, 2, 4] {
        assert_eq!(billing.work().await?.numbers, [number]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_process_runs_all_parts_and_continues_without_one_that_has_to_stop() -> Result<()> {
    let mut rig = newest().await?;
    // With a journal, a deliverer that is ahead of the stream waits for a refill.
    rig.set_raw("checkpoint.journal", "false")?;
    let mut shop = Shop::open(rig).await?;
    shop.dispatcher.kill()?;
    shop.rig.relay()?.terminate(LIMIT)?;
    shop.rig.allow_webhooks()?;
    shop.rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    let parts = async |shop: &Shop, wanted: [bool; 2]| {
        wait_for("the parts", LIMIT, async || {
            let parts = &status(&shop.rig).await?["parts"];
            ensure!([&parts[0]["ready"], &parts[1]["ready"]] == [wanted[0], wanted[1]], "{parts}");
            Ok(true)
        })
        .await
    };
    parts(&shop, [true, true]).await?;
    let metrics = shop.rig.get("/metrics").await?.body;
    ensure!(metrics.contains("waljet_deliver_active 1") && metrics.contains("waljet_dispatch_ready"), "{metrics}");

    // The deliverer finds a gap.
    let (ended, _) = shop.rig.relay()?.terminate(LIMIT)?;
    ensure!(ended.success(), "{}", shop.rig.log());
    sql_on(&shop.rig, "UPDATE waljet.delivery SET head = 1000").await?;
    shop.rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    wait_for("the deliverer to stop", LIMIT, async || shop.rig.log().contains("the deliverer has stopped")).await?;
    parts(&shop, [true, false]).await?;
    wait_for("the relay", LIMIT, async || anyhow::Ok(status(&shop.rig).await?["ready"] == true)).await?;
    let printed = shop.run(&["status"]).await?;
    ensure!(printed.contains("STUCK") && printed.contains("the deliverer beside the relay"), "{printed}");
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", ONE, 1).await?;
    worker.work().await?;
    shop.check().await?;
    ensure!(shop.rig.not_ready(LIMIT).await?.contains("the deliverer beside the relay"));

    // The consumer gets a gap, too. The flag of the relay lets both parts continue.
    shop.rig.relay()?.terminate(LIMIT)?;
    shop.rig.start_relay()?;
    shop.publish("created", ONE, 1).await?;
    stored(&shop.rig, 2).await?;
    shop.rig.relay()?.terminate(LIMIT)?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?;
    shop.rig.start_relay_with(&["run", "--with", "dispatch,deliver", "--accept-gap"])?;
    shop.publish("created", ONE, 1).await?;
    assert_eq!(tokio::time::timeout(LIMIT, worker.work()).await??.numbers, [3]);
    parts(&shop, [true, true]).await
}

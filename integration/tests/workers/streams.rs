//! Workers that name the stream of another service, or no stream although there are two.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, PrintedFault, broker, fails, newest, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Program, ProgramOptions, connect, wait_for};

use super::puppet::Puppet;
use super::shop::{Shop, dispatcher_with};

/// The settings of a second service, whose outbox is in the same database here.
const SHIPPING: [(&str, &str); 6] = [
    ("WALJET_NATS__STREAM", "SHIPPING"),
    ("WALJET_ROUTE__SUBJECT", "shipping.{aggregate_type}.{event_type}"),
    ("WALJET_OUTBOX__TABLE", "shipping.outbox"),
    ("WALJET_POSTGRES__SLOT", "shipping"),
    ("WALJET_POSTGRES__PUBLICATION", "shipping"),
    ("WALJET_ADMIN__LISTEN", "off"),
];

/// Starts the relay of the second service, whose stream gets the events 1 and 2 of one shipment.
async fn start_shipping(shop: &Shop) -> Result<Program> {
    let init = run_cli_with(&shop.rig, &SHIPPING, &["init"]).await?;
    ensure!(init.code == 0, "{}", init.err);
    let events = "INSERT INTO shipping.outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'shipment', '1', 'dispatched', to_jsonb(n) FROM generate_series(1, 2) n";
    sql_on(&shop.rig, events).await?;
    Program::start(ProgramOptions {
        env: SHIPPING.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        log: shop.rig.log_path().with_file_name("shipping.log"),
        ..shop.rig.program_options(&["run"])
    })
}

fn handler() -> Value {
    json!({ "types": ["shipment.*"] })
}

/// Returns what `waljet check --with dispatch` prints, with these `dispatch.streams`.
async fn checked(shop: &Shop, streams: Option<&str>) -> Result<String> {
    let env = Vec::from_iter(streams.map(|streams| ("WALJET_DISPATCH__STREAMS", streams)));
    Ok(run_cli_with(&shop.rig, &env, &["check", "--with", "dispatch"]).await?.out)
}

/// Waits until `waljet consumers` gives this as the first reason why a consumer's events wait, and returns its text.
async fn first_cause(shop: &Shop, name: &str, cause: &str) -> Result<String> {
    wait_for(cause, LIMIT, async || {
        let listed: Vec<Value> = serde_json::from_str(&run_cli(&shop.rig, &["consumers", "--json"]).await?.out)?;
        let found = &listed.iter().find(|consumer| consumer["name"] == name).context("the consumer")?["causes"][0];
        ensure!(found["cause"] == cause, "{found}");
        Ok(Some(found.to_string()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_reads_the_stream_that_it_names_and_is_a_problem_while_nobody_serves_that() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut tracking = Puppet::of_stream(&shop, "tracking", "SHIPPING", handler()).await?;
    tracking.declaring(first_cause(&shop, "tracking", "no stream")).await?;
    PrintedFault::find(&checked(&shop, Some("SHIPPING")).await?, "consumer-stream")?.says(&["SHIPPING", "not exist"]);
    let _shipping = start_shipping(&shop).await?;
    let unserved = PrintedFault::find(&checked(&shop, None).await?, "dispatch-stream")?;
    unserved.says(&["tracking", "SHIPPING"]).hints(&["dispatch.streams", "waljet consumers move"]);
    let served = checked(&shop, Some("SHIPPING")).await?;
    ensure!(served.contains("the dispatcher can read it") && !served.contains("[dispatch-stream]"), "{served}");
    let cause = tracking.declaring(first_cause(&shop, "tracking", "no dispatcher")).await?;
    ensure!(cause.contains("SHIPPING") && cause.contains("dispatch.streams"), "{cause}");
    tracking.asking(shop.until_status("tracking", |tracking| tracking["problem"]["code"] == "dispatch-stream")).await?;

    // A dispatcher of release 0.2.0 would do this.
    let add = "INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('tracking', 'OUTBOX', 0)";
    ensure!(format!("{:?}", sql_on(&shop.rig, add).await).contains("needs a dispatcher of waljet 0.3.0"));

    let _second = dispatcher_with(&shop.rig, "off", &[("WALJET_DISPATCH__STREAMS", "SHIPPING")])?;
    assert_eq!(tracking.work().await?.numbers, [1]);
    let task = tracking.task().await?;
    assert_eq!(task.numbers, [2]);
    tracking.answer(&task, "rejected").await?;
    tracking.asking(shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE dead)")).await?;
    let is_ready = async || anyhow::Ok(shop.get("/readyz")?.status == 200);
    tracking.asking(wait_for("the first dispatcher to leave the consumer alone", LIMIT, is_ready)).await?;
    Box::pin(trace_the_dead_letter(&shop)).await
}

/// Checks that a trace finds the dead letter of `tracking` in the other stream, and also when that has lost it.
async fn trace_the_dead_letter(shop: &Shop) -> Result<()> {
    let client = connect(&shop.rig.postgres.url()).await?;
    let id: String = client.query_one("SELECT event_id FROM waljet.consumer_event", &[]).await?.try_get(0)?;
    let hint = "waljet dead-letters list --consumer tracking";
    wait_for("the line in the log", LIMIT, async || shop.dispatcher.log().contains(hint)).await?;
    // A purge before its position would be a gap.
    shop.until("(SELECT done_to >= 2 FROM waljet.consumer_position)").await?;
    for state in ["stored", "missing"] {
        let trace: Value = serde_json::from_str(&run_cli(&shop.rig, &["trace", &id, "--json"]).await?.out)?;
        ensure!(trace["state"] == state && trace["stream"]["name"] == "SHIPPING", "{trace}");
        ensure!(trace["consumers"][0]["name"] == "tracking" && trace["consumers"][0]["letter"].is_u64(), "{trace}");
        broker(&shop.rig).await?.get_stream("SHIPPING").await?.purge().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_on_the_wrong_stream_is_a_problem_and_the_printed_command_moves_it() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let _shipping = start_shipping(&shop).await?;
    let mut unnamed = Puppet::new(&shop, "tracking", json!({ "types": ["shipment.*", "order.*"] })).await?;
    shop.publish("created", "generate_series(1, 1)", 3).await?;
    let task = unnamed.task().await?;
    unnamed.answer(&task, "rejected").await?;
    unnamed.asking(shop.until("(SELECT count(*) = 3 FROM waljet.consumer_event)")).await?;

    let second = dispatcher_with(&shop.rig, "off", &SHIPPING)?;
    ensure!(unnamed.asking(first_cause(&shop, "tracking", "unnamed stream")).await?.contains("SHIPPING"));
    wait_for("its log", LIMIT, async || second.log().contains("the dispatcher that first served it")).await?;

    let refused = Puppet::of_stream(&shop, "tracking", "SHIPPING", handler()).await.err().context("two streams")?;
    let refused = refused.downcast::<tokio_postgres::Error>()?;
    let hint = refused.as_db_error().and_then(|error| error.hint()).context("a hint")?;
    let command: Vec<_> = hint.split_once(": waljet ").context("a command")?.1.split(' ').collect();
    fails(&shop.rig, &["consumers", "move", "tracking", "--stream", "SHIPING", "--yes"], 1, "stream-missing").await?;
    fails(&shop.rig, &command, 2, "confirmation-missing").await?;
    unnamed.stop().await?;
    shop.run(&[&command[..], &["--yes"]].concat()).await?;

    let mut named = Puppet::of_stream(&shop, "tracking", "SHIPPING", handler()).await?;
    assert_eq!((named.work().await?.numbers, named.work().await?.numbers), (vec![1], vec![2]));
    shop.until("(SELECT count(*) = 3 AND count(*) FILTER (WHERE dead) = 1 FROM waljet.consumer_event)").await
}

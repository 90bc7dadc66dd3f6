//! What `waljet status` finds out from the servers alone, as on a machine that reaches no admin endpoint.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, insert, newest, rig, run_cli_with, sql_on, until_true};
use waljet_testbed::{Direction, Mode, Proxy, Rig, wait_for};

use super::printed;
use crate::common::shop::{Shop, dispatcher_with};

/// Waits until a role gets the wanted status, with this exit code.
async fn until_status(rig: &Rig, role: &str, code: i32, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    let env = [("WALJET_ADMIN__LISTEN", "off"), ("WALJET_POSTGRES__USER", role)];
    wait_for("the status", LIMIT, async || {
        let output = run_cli_with(rig, &env, &["status", "--json"]).await?;
        let status: Value = serde_json::from_str(&output.out)?;
        ensure!(output.code == code && is_wanted(&status), "{status}\n{}", output.err);
        anyhow::Ok(Some(status))
    })
    .await
}

fn mentions(status: &Value, member: &str, text: &str) -> bool {
    status[member].to_string().contains(text)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_or_the_lease_shows_whether_a_relay_runs() -> Result<()> {
    let is_fine = |status: &Value| status["ready"].is_null() && status["problems"][0].is_null();
    let is_stopped = |status: &Value| status["ready"] == false && mentions(status, "problems", "start it: waljet run");
    for polls in [false, true] {
        let mut rig = rig(|options| options.polls = polls).await?;
        ensure!(rig.waljet(&["init"]).await?.status.success());
        until_status(&rig, "postgres", 3, is_stopped).await.context("before the first start")?;
        for signal in [libc::SIGTERM, libc::SIGKILL] {
            rig.start_relay()?;
            rig.ready().await?;
            until_status(&rig, "postgres", 0, is_fine).await?;
            rig.relay()?.signal(signal)?;
            rig.relay()?.wait(LIMIT)?;
            until_status(&rig, "postgres", 3, is_stopped).await.with_context(|| format!("after signal {signal}"))?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_of_given_up_events_that_a_role_may_not_read_are_named_with_their_grant() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.journal_page)").await?;
    let note = r#"UPDATE waljet.journal SET given_up = '[{"gave_up": "holes", "at": 0, "events": 3}]'"#;
    sql_on(&rig, &format!("CREATE ROLE monitor LOGIN; {note}")).await?;

    let status = until_status(&rig, "monitor", 0, |status| mentions(status, "remarks", "waljet.journal TO")).await?;
    let mut remarks = status["remarks"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let remark = remarks.find(|remark| remark.starts_with("given-up events")).with_context(|| status.to_string())?;
    sql_on(&rig, printed(remark, "GRANT")?).await?;
    let is_listed = |status: &Value| status["given_up"][0]["events"] == 3 && !mentions(status, "remarks", "given-up");
    until_status(&rig, "monitor", 0, is_listed).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dispatcher_that_keeps_its_lease_without_nats_is_a_problem() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    let proxy = Proxy::start(shop.rig.nats.port())?;
    let url = format!("nats://127.0.0.1:{}", proxy.port());
    shop.dispatcher = dispatcher_with(&shop.rig, "off", &[("WALJET_NATS__URL", &url)])?;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{*}')").await?;
    let reports = |condition: &str| format!("EXISTS (SELECT FROM waljet.consumer_dispatch WHERE {condition})");
    shop.until(&reports("report IS NOT NULL")).await?;

    proxy.set(Mode::Stall(Direction::Both))?;
    shop.until(&reports("report ->> 'obstacle' IS NOT NULL")).await?;
    until_status(&shop.rig, "postgres", 3, |status| mentions(status, "problems", "cannot send events to the workers"))
        .await?;
    proxy.set(Mode::Pass)?;
    shop.until(&reports("report ->> 'obstacle' IS NULL")).await?;
    until_status(&shop.rig, "postgres", 3, |status| mentions(status, "problems", "it has no worker")).await.map(drop)
}

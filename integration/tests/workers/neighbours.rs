//! What other consumers, roles and NATS accounts can do to a consumer.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, fails, newest, options, rig, run_cli, sql_on, stored};
use waljet_testbed::{Nats, NatsOptions, Pair, PortLease, Rig, wait_for};

use super::puppet::Puppet;
use super::shop::Shop;

fn handler() -> Value {
    json!({ "types": ["order.*"] })
}

fn state_of(error: &tokio_postgres::Error) -> &str {
    error.code().map_or("", |code| code.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn forgotten_consumers_take_few_connections_and_wake_up_for_a_worker() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    let mut first = Puppet::new(&shop, "billing-0", handler()).await?;
    let forget = "SELECT waljet.add_consumer('billing-' || n, '{order.*}') FROM generate_series(1, 999) n;
        UPDATE waljet.consumer_declaration SET declared_at = declared_at - interval '1 hour'";
    sql_on(&shop.rig, forget).await?;
    let refused = first.database.execute("SELECT waljet.add_consumer('one more', '{a}')", &[]).await;
    assert_eq!(refused.as_ref().map_err(state_of), Err("WJ006"));
    sql_on(&shop.rig, "DELETE FROM waljet.consumer_declaration WHERE length(name) > length('billing-99')").await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    shop.dispatcher.start_again()?;

    shop.until_status("billing-99", |newest| newest["state"] == "owner").await?;
    shop.until_status("billing-0", |oldest| oldest["state"] == "idle").await?;
    shop.until("(SELECT count(*) <= 5 FROM pg_stat_activity WHERE usename = 'dispatcher')").await?;
    let listed: Vec<Value> = serde_json::from_str(&run_cli(&shop.rig, &["consumers", "--json"]).await?.out)?;
    let oldest = listed.iter().find(|consumer| consumer["name"] == "billing-0").context("the consumer")?;
    assert_eq!(oldest["causes"][0]["cause"], "no worker");
    assert_eq!(first.work().await?.numbers, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_of_its_role_declare_a_bound_consumer_and_claim_its_events() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "payments", handler()).await?;
    fails(&shop.rig, &["consumers", "bind", "payments", "Pay Team"], 1, "consumer").await?;
    sql_on(&shop.rig, "CREATE ROLE \"Pay Team\"").await?;
    shop.run(&["consumers", "bind", "payments", "Pay Team"]).await?;
    let declare = "SELECT waljet.add_consumer('payments', '{*}', 'first', 1)";
    assert_eq!(worker.database.execute(declare, &[]).await.as_ref().map_err(state_of), Err("WJ005"));

    shop.publish("created", "generate_series(1, 1)", 1).await?;
    let task = worker.task().await?;
    assert_eq!(worker.begin(&task).await.as_ref().map_err(state_of), Err("WJ005"));
    worker.database.batch_execute("ROLLBACK").await?;
    sql_on(&shop.rig, "GRANT \"Pay Team\" TO billing").await?;
    worker.begin(&task).await?;
    worker.commit(&task).await?;

    sql_on(&shop.rig, "DROP ROLE \"Pay Team\"").await?;
    assert_eq!(worker.database.execute(declare, &[]).await.as_ref().map_err(state_of), Err("WJ005"));
    shop.run(&["consumers", "bind", "payments", "--none"]).await?;
    worker.database.execute(declare, &[]).await?;
    shop.check().await
}

/// Commits an event of 20 KB for each of twelve aggregates, and lets a worker take them all at once.
async fn work_off_large_events(shop: &Shop, nats: &str) -> Result<()> {
    let events = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', n::text, 'created', jsonb_build_array(1, repeat('x', 20000)) FROM generate_series(1, 12) n";
    sql_on(&shop.rig, events).await?;
    stored(&shop.rig, 12).await?;
    let mut worker = Puppet::at(nats, shop, "billing", None, handler()).await?;
    worker.concurrency = 12;
    for _ in 0..12 {
        worker.work().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_are_packed_within_the_limit_of_the_account() -> Result<()> {
    let account = "accounts { SHOP { jetstream: enabled, users: [{user: shop, password: shop}], \
        limits { max_payload: 64KB } } }\nno_auth_user: shop";
    let shop = Shop::open(rig(|options| account.clone_into(&mut options.nats.extra)).await?).await?;
    work_off_large_events(&shop, &shop.rig.nats.url()).await?;
    ensure!(!shop.rig.nats.log().contains("maximum payload exceeded"), "{}", shop.rig.nats.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_in_another_account_is_told_why_it_gets_no_events() -> Result<()> {
    let accounts = r#"accounts {
        SHOP { jetstream: enabled, users: [{user: shop, password: shop}], exports: [{service: "_WALJET_WORK.>"}] }
        OTHER { users: [{user: other, password: other}], imports: [{service: {account: SHOP, subject: "_WALJET_WORK.>"}}] }
    }
    no_auth_user: shop"#;
    let shop = Shop::open(rig(|options| accounts.clone_into(&mut options.nats.extra)).await?).await?;
    let nats = async_nats::ConnectOptions::with_user_and_password("other".into(), "other".into());
    let mut worker = Puppet::on(nats.connect(shop.rig.nats.url()).await?, &shop, "billing", None, handler()).await?;
    let reply = tokio::time::timeout(LIMIT, worker.reply()).await??;
    ensure!(reply["error"].to_string().contains("another NATS account"), "{reply}");
    wait_for("the dispatcher's log", LIMIT, async || shop.dispatcher.log().contains("another NATS account")).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tasks_get_through_a_leaf_node_with_a_lower_limit() -> Result<()> {
        let (pair, port) = (Pair::newest()?, PortLease::take()?);
        let mut options = options(&pair)?;
        options.nats.extra = format!("leafnodes {{ listen: \"127.0.0.1:{}\" }}", port.port());
        let shop = Shop::open(Rig::start(options).await?).await?;
        let extra =
            format!("max_payload: 64KB\nleafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{}\" }}] }}", port.port());
        let leaf =
            Nats::start(NatsOptions { jetstream: None, extra, name: "leaf".into(), ..NatsOptions::new(&pair) }).await?;
        work_off_large_events(&shop, &leaf.url()).await?;
        ensure!(shop.dispatcher.log().contains("has a lower max_payload"), "{}", shop.dispatcher.log());
        Ok(())
    }
}

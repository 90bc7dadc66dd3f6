//! Which events a target gets, while it is added, changed and removed.

use anyhow::Result;
use waljet_integration::{LIMIT, broker, edit_stream, insert, newest, oldest, sql_on};
use waljet_testbed::{Reply, STREAM, connect, wait_for};

use super::world::{NO_RETRY, OK, World, numbers};

#[tokio::test(flavor = "multi_thread")]
async fn a_target_gets_exactly_what_is_committed_after_its_row_even_while_nothing_runs() -> Result<()> {
    let mut world = World::on(oldest().await?, &[], &[]).await?;
    world.stop()?;
    world.rig.relay()?.kill()?;
    let event = |n| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload) VALUES ('order', '1', 'paid', 'a', '{{\"n\": {n}}}');"
        )
    };
    let slow = connect(&world.rig.postgres.url()).await?;
    slow.batch_execute(&format!("BEGIN; {}", event(3))).await?;
    world.sql(&event(1)).await?;
    world
        .sql(&format!(
            "INSERT INTO waljet.target (name, url, events, tenant_id) VALUES ('a', '{}', '{{*.paid}}', 'a'); {}",
            world.receiver.url("a"),
            event(2)
        ))
        .await?;
    for (right, other) in [("'a'", "'b'"), ("'a'", "NULL"), ("paid", "created")] {
        world.sql(&event(9).replace(right, other)).await?;
    }
    slow.batch_execute("COMMIT").await?;
    world.rig.relay()?.start_again()?;
    world.deliverer.start_again()?;
    assert_eq!(world.delivered("a", 2).await?, [2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_target_gets_no_retry_and_leaves_no_row() -> Result<()> {
    let world = World::start(&[], &["a", "b"]).await?;
    world.reply(|request| if request.path() == "a" { Reply::Status(500) } else { OK });
    world.commit("a", 1..=20, "n").await?;
    world.has("a", "state = 'unhealthy' AND waiting = 20").await?;
    assert!(world.ends_with(2, "targets remove a").await?.1.contains("with 20 unfinished events"));
    world.sql("DELETE FROM waljet.target WHERE name = 'a'").await?;
    world.logs("\"dropped_events\":20").await?;
    world.until("NOT EXISTS (SELECT FROM waljet.target_event)").await?;
    world.commit("b", 1..=1, "n").await?;
    world.delivered("b", 1).await?;

    world.reply(|_| OK);
    world.add("a", &world.receiver.url("a")).await?;
    world.commit("a", 21..=21, "n").await?;
    assert_eq!(world.delivered("a", 1).await?, [21]);
    world.sql("TRUNCATE waljet.target RESTART IDENTITY").await?;
    world.until("NOT EXISTS (SELECT FROM waljet.target_state UNION ALL SELECT FROM waljet.target_recent)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrected_url_gets_the_waiting_events_at_once() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.reply_first([Reply::Status(404)]);
    world.commit("a", 1..=3, "1").await?;
    world.has("a", "state = 'failing'").await?;
    world.update("url = url || '2', rate = 100").await?;
    world.delivered("a", 3).await?;
    assert_eq!(world.accepted("a2"), [1, 2, 3]);
    for wrong in [
        "name = 'b'",
        "rate = 'fast'",
        "url = NULL",
        "url = 'file:///x'",
        "events = '{{a},{b}}'",
        "events = '{NULL}'",
        "concurrency = 0",
    ] {
        assert!(world.update(wrong).await.is_err(), "{wrong}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_the_service_that_stays_open_does_not_block_the_deliverer() -> Result<()> {
    let world = World::start(&[], &["a", "b"]).await?;
    let service = connect(&world.rig.postgres.url()).await?;
    service.batch_execute("BEGIN; DELETE FROM waljet.target").await?;
    world.reply_first([Reply::Status(410)]);
    world.commit("a", 1..=1, "n").await?;
    world.has("a", "pause_cause = 'gone'").await?;
    world.commit("b", 1..=1, "n").await?;
    world.delivered("b", 1).await?;
    service.batch_execute("ROLLBACK").await?;
    world.has("a", "state = 'paused' AND waiting = 1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_of_the_configuration_follows_its_files_and_its_events_wait_while_it_is_missing() -> Result<()> {
    let mut world = World::start(&[], &[]).await?;
    let (token, url, headers) = (
        world.rig.config().with_file_name("token"),
        world.receiver.url("own"),
        "headers = { Authorization = { file = 'token' } }",
    );
    std::fs::write(&token, "old")?;
    world.configure(&url, headers).await?;
    world.reply(|request| if request.header("authorization") == "new" { OK } else { Reply::Status(401) });
    world.commit("own", 1..=1, "1").await?;
    world.has("own", "last_status = 401").await?;
    std::fs::write(&token, "\u{feff}new\r\n")?;
    world.delivered("own", 1).await?;

    world.rig.set_raw("targets", "[{ name = 'own' }]")?;
    world.logs("the changed configuration is not used").await?;
    world.rig.set_raw("targets", "[]")?;
    world.logs("not in [[targets]] any more").await?;
    world.commit("other", 9..=9, "1").await?;
    world.commit("own", 2..=2, "1").await?;
    world.has("own", "waiting = 2").await?;
    world.configure(&url, headers).await?;
    assert_eq!(world.delivered("own", 2).await?, [1, 2]);
    world.has("own", "expired = 0").await
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_other_publishers_and_replays_are_not_delivered_unless_a_replay_is_named() -> Result<()> {
    let world = World::start(&[("deliver.replays", "wanted"), ("publisher.mode", "lanes")], &["a"]).await?;
    edit_stream(&world.rig.nats.url(), |config| config.subjects.push("other".into())).await?;
    world.update("tenant_id = NULL, all_tenants = true, paused = true").await?;
    for number in 1..=3 {
        world.commit("a", number..=number, "1").await?;
        broker(&world.rig).await?.publish("other", "{}".into()).await?.await?;
    }
    world.has("a", "waiting = 3").await?;
    for name in ["unwanted", "wanted"] {
        world.waljet(&format!("replay --since 1h --run {name} --yes")).await?;
    }
    broker(&world.rig).await?.publish("other", "{}".into()).await?.await?;
    world.until("(SELECT head = 13 FROM waljet.delivery)").await?;
    world.update("paused = false").await?;
    assert_eq!(world.delivered("a", 6).await?, [1, 2, 3, 1, 2, 3]);
    assert_eq!(world.requests("a")[0].header("webhook-id"), world.requests("a")[3].header("webhook-id"));
    world.until("(SELECT behind IS NULL FROM waljet.target_state)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_expire_during_a_pause_are_reported_and_the_others_arrive() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.waljet("targets pause a").await?;
    world.applied().await?;
    world.commit("a", 1..=30, "1").await?;
    world.has("a", "waiting = 30").await?;
    world.rig.settle(LIMIT).await?;
    broker(&world.rig).await?.get_stream(STREAM).await?.purge().keep(10).await?;
    world.waljet("targets resume a").await?;
    assert_eq!(world.delivered("a", 10).await?, numbers(21..=30));
    world.has("a", "expired = 20").await?;
    world.logs("target-events-expired").await?;
    world.accept_loss("target a has lost 20 events").await?;

    assert!(world.json("targets resend a --since 1h").await?["partial"] == true);
    broker(&world.rig).await?.get_stream(STREAM).await?.purge().await?;
    assert!(world.ends_with(3, "targets resend a --since 1h").await?.0.contains("partial"));
    assert!(world.json("targets resend a --since 0s").await?["partial"] == false);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_in_latin1_that_is_read_only_by_default_stores_any_event() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE DATABASE old ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0").await?;
    let url = format!("postgres://postgres@127.0.0.1:{}/old", rig.postgres.port());
    let client = connect(&url).await?;
    sql_on(
        &rig,
        "ALTER DATABASE old SET default_transaction_read_only = on;
        DO $$ BEGIN IF current_setting('server_version_num')::integer < 190000 THEN
            ALTER DATABASE old SET standard_conforming_strings = off; END IF; END $$",
    )
    .await?;
    rig.set("postgres.url", &url)?;
    let world = World::empty(rig, &[]).await?;
    client.batch_execute("INSERT INTO waljet.public_event_type VALUES ('order.Zo\u{eb}*')").await?;
    world.reply_first([Reply::with(500, "retry-after: 1", "\u{65e5}")]);
    let text = "Zo\u{eb}'\\\"";
    client
        .execute(
            "INSERT INTO waljet.target (name, url, tenant_id) VALUES ($1, $2, $1)",
            &[&text, &world.receiver.url("a")],
        )
        .await?;
    client
        .execute(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id) VALUES ('order', $1, $1, $1)",
            &[&text],
        )
        .await?;
    assert_eq!(world.attempts(text, 2).await?[1]["status"], 200);
    let saved = async || client.query_opt("SELECT FROM waljet.target_delivery WHERE state = 'delivered'", &[]).await;
    wait_for("the delivery to be saved", LIMIT, saved).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_corrected_row_nor_a_header_gives_a_target_the_events_of_another_tenant() -> Result<()> {
    let world = World::start(NO_RETRY, &["a"]).await?;
    world.update("tenant_id = NULL, all_tenants = true").await?;
    world.reply_first([Reply::Status(500)]);
    world.commit("b", 1..=3, "1").await?;
    world.has("a", "state = 'failing' AND waiting = 3").await?;
    world.update("tenant_id = 'a'").await?;
    world.sql(r#"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, headers) VALUES ('order', '2', 'paid', 'b', '{"Tenant-Id": "a"}')"#).await?;
    world.commit("a", 4..=4, "1").await?;
    world.waljet("targets resume a").await?;
    assert_eq!(world.delivered("a", 1).await?, [4]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_a_new_policy_hides_is_not_taken_for_removed() -> Result<()> {
    let mut world = World::start(&[], &["a"]).await?;
    world.stop()?;
    world.sql("CREATE ROLE deliverer LOGIN; CREATE TABLE other (); CREATE POLICY other ON other USING (true)").await?;
    world.waljet("init --deliver --grant-to deliverer").await?;
    let url = world.rig.postgres.url().replace("postgres@", "deliverer@");
    world.deliverer = world.rig.deliverer(&[("WALJET_POSTGRES__URL", &url)], &[])?;
    world.update("paused = true").await?;
    world.commit("a", 1..=3, "1").await?;
    world.has("a", "waiting = 3").await?;
    world.sql("ALTER TABLE waljet.target ENABLE ROW LEVEL SECURITY; UPDATE waljet.target SET paused = false").await?;
    world.logs("row-security").await?;
    world.sql("CREATE POLICY waljet ON waljet.target TO deliverer USING (true)").await?;
    assert_eq!(world.delivered("a", 3).await?, [1, 2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_expire_before_the_first_deliverer_starts_are_reported() -> Result<()> {
    let mut rig = newest().await?;
    rig.allow_webhooks()?;
    rig.up().await?;
    sql_on(&rig, "INSERT INTO waljet.target (private_types, all_tenants, name, url, paused) VALUES (true, true, 'a', 'http://127.0.0.1/', true)").await?;
    insert(&rig, 1..=5).await?;
    rig.settle(LIMIT).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().keep(2).await?;
    let deliverer = rig.deliverer(&[], &[])?;
    wait_for("the warning", LIMIT, async || deliverer.log().contains("target-events-expired")).await
}

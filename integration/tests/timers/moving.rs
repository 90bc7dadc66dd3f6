//! How the relay moves timers, and what it shows of those that are late.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, good, messages, newest, oldest, remedy, run_cli, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

use super::{header, metric, problems, published, set_up, until, url, value};

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const TOKEN: &str = "a-token-for-the-tests-of-timers";

#[tokio::test(flavor = "multi_thread")]
async fn timers_fire_in_order_beside_one_that_is_held_and_not_during_a_pause() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("admin.token", TOKEN)?;
    let shop = set_up(&mut rig, "--partitioned").await?;
    let held = value(&shop, "waljet.schedule('order.overdue', 'held', '2000-01-01')").await?;
    let holder = connect(&url(&rig, "shop")).await?;
    holder.batch_execute("BEGIN; SELECT waljet.cancel('order.overdue', 'held')").await?;
    // More than one transaction moves, set in the reverse order of their times. Each two have the same time.
    let many = format!(
        "SELECT waljet.schedule('order.step', '1', now() - n / 2 * interval '1 s', key => n::text,
            headers => '{{\"traceparent\": \"{TRACE}\"}}')::text FROM generate_series(0, 1199) n"
    );
    let set: Vec<String> = shop.query(&many, &[]).await?.iter().map(|row| row.get(0)).collect();
    let later = value(&shop, "waljet.schedule('order.overdue', 'later', '2999-01-01 00:00Z')").await?;
    rig.start_relay()?;
    let expected: Vec<String> = set.chunks(2).rev().flatten().cloned().collect();
    ensure!(published(&rig, 1200).await? == expected, "the timers have fired in another order");
    let first = &messages(&rig).await?[0];
    assert_eq!((first.subject.as_str(), &*header(first, "traceparent")?), ("outbox.order.step", TRACE));

    let traced = run_cli(&rig, &["trace", &later, "--json"]).await?;
    let trace: Value = serde_json::from_str(&traced.out)?;
    ensure!(traced.code == 0 && trace["state"] == "scheduled", "{trace}");
    ensure!(trace["timer"]["due_at"].as_str().is_some_and(|at| at.starts_with("2999-01-01T00:00:00")), "{trace}");

    act(&rig, "pause").await?;
    let _standby = rig.second_relay()?;
    // A transaction that was under way at the pause could still take the timer.
    let is_moving = "state = 'active' AND query ~ '^(SET|SELECT WHERE set_config).*DO '";
    until(&rig, &format!("NOT EXISTS (SELECT FROM pg_stat_activity WHERE {is_moving})")).await?;
    holder.batch_execute("ROLLBACK").await?;
    until(&rig, &format!("SELECT set_at < now() - interval '6 s' FROM waljet.timer WHERE id = '{held}'")).await?;
    let found = problems(&rig).await?;
    ensure!(found.len() == 1 && found[0]["what"].to_string().contains("1 timer is overdue"), "{found:?}");
    ensure!(rig.get("/overview").await?.body.contains("1 timer is overdue"));
    ensure!(!rig.get("/metrics").await?.body.contains("waljet_timers_overdue_seconds{} 0"));
    act(&rig, "resume").await?;
    ensure!(published(&rig, 1201).await?.last() == Some(&held));
    metric(&rig, "waljet_timers_overdue_seconds{} 0").await?;
    ensure!(problems(&rig).await?.is_empty());
    Ok(())
}

async fn act(rig: &Rig, action: &str) -> Result<()> {
    let request = reqwest::Client::new().post(format!("http://127.0.0.1:{}/actions/{action}", rig.admin_port()));
    let body = json!({ "by": "a test" }).to_string();
    request
        .bearer_auth(TOKEN)
        .header("Content-Type", "application/json")
        .body(body)
        .send()
        .await?
        .error_for_status()?;
    Ok(())
}

/// A constraint, a trigger that waits for the commit, and a row with the id of a timer.
const REFUSING: &str = "ALTER TABLE outbox ADD CONSTRAINT not_7 CHECK (aggregate_id <> '7');
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'a secret value, token=abc'; END $$;
    CREATE CONSTRAINT TRIGGER not_30 AFTER INSERT ON outbox INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.aggregate_id = '30') EXECUTE FUNCTION refuse();
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'first', 'created');
    SELECT waljet.schedule('order.overdue', 'twin', now(), id => id) FROM outbox";

#[tokio::test(flavor = "multi_thread")]
async fn a_timer_that_the_outbox_refuses_is_shown_and_tried_again_and_stops_no_other() -> Result<()> {
    let mut rig = oldest().await?;
    let shop = set_up(&mut rig, "").await?;
    sql_on(&rig, REFUSING).await?;
    // Another timer gets the id of a row whose transaction stays open.
    let (open, id) = (connect(&url(&rig, "shop")).await?, "'018f6b1e-0000-7000-8000-000000000001'");
    rig.start_relay()?;
    let insert =
        format!("INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES ({id}, 'a', '1', 'b')");
    open.batch_execute(&format!("BEGIN; {insert}")).await?;
    value(&shop, &format!("waljet.schedule('order.overdue', 'waits', now(), id => {id})")).await?;
    shop.batch_execute("SELECT waljet.schedule('order.overdue', n::text, now()) FROM generate_series(1, 50) n").await?;
    published(&rig, 1 + 48).await?;
    metric(&rig, "waljet_timers_refused{} 4").await?;

    let found = problems(&rig).await?;
    ensure!(found.len() == 1 && found[0]["condition"] == "stuck", "{found:?}");
    let hint: Vec<&str> = found[0]["hint"].as_str().unwrap_or_default().split(' ').skip(1).collect();
    ensure!(run_cli(&rig, &hint).await?.out.contains("\nrefused "), "{hint:?}");
    let thirty = value(&shop, "SELECT id FROM waljet.timer WHERE aggregate_id = '30'").await?;
    let traced = run_cli(&rig, &["trace", &thirty]).await?;
    ensure!(traced.code == 3 && traced.out.contains("a secret value, token=[hidden]"), "{}", traced.out);
    ensure!(rig.log().contains("timer-refused") && !rig.log().contains("a secret value"), "{}", rig.log());

    open.batch_execute("ROLLBACK").await?;
    sql_on(&rig, "ALTER TABLE outbox DROP CONSTRAINT not_7; DROP TRIGGER not_30 ON outbox").await?;
    ensure!(value(&shop, "waljet.cancel('order.overdue', 'twin')").await? == "true");
    published(&rig, 1 + 51).await?;

    // A locked outbox is no refusal.
    let migration = connect(&rig.postgres.url()).await?;
    migration.batch_execute("BEGIN; LOCK TABLE outbox IN SHARE MODE").await?;
    value(&shop, "waljet.schedule('order.overdue', 'locked', now())").await?;
    wait_for("the relay to give up its wait", LIMIT, async || rig.log().contains("lock timeout")).await?;
    assert_eq!(value(&shop, "SELECT count(*) FROM waljet.timer WHERE refusal IS NULL").await?, "1");
    migration.batch_execute("COMMIT").await?;
    published(&rig, 1 + 52).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timer_does_not_wait_until_all_earlier_ones_of_another_tenant_were_refused() -> Result<()> {
    let mut rig = oldest().await?;
    let shop = set_up(&mut rig, "").await?;
    // The sequence counts the refusals, and the event notes how many there were before it.
    let counting = "CREATE SEQUENCE tries; GRANT ALL ON tries TO relay;
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.payload := nextval('public.tries');
            IF NEW.tenant_id = 'gone' THEN RAISE 'no such tenant'; END IF; RETURN NEW; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION refuse()";
    sql_on(&rig, counting).await?;
    let many =
        "SELECT waljet.schedule('order.overdue', n::text, now(), tenant_id => 'gone') FROM generate_series(1, 2000) n";
    shop.batch_execute(many).await?;
    value(&shop, "waljet.schedule('order.overdue', 'other', now(), tenant_id => 'acme')").await?;
    rig.start_relay()?;
    published(&rig, 1).await?;
    let tries: u32 = String::from_utf8_lossy(&messages(&rig).await?[0].payload).parse()?;
    ensure!(tries < 100, "the timer has waited for {tries} refusals");
    Ok(())
}

const OWN_TABLE: &str = r#"CREATE SCHEMA sales; CREATE TABLE sales."Events {x}" (
    key varchar(36) PRIMARY KEY, "order" bigint NOT NULL, kind varchar(10) NOT NULL, body bytea,
    tenant_id text NOT NULL DEFAULT 'ours $$', created_at timestamp NOT NULL, region text NOT NULL,
    seq bigserial, xid xid8 NOT NULL DEFAULT pg_current_xact_id())"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_polling_relay_moves_timers_into_a_table_with_other_names_and_types() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.source", "poll")?;
    rig.set("outbox.table", r#"sales."Events {x}""#)?;
    let columns =
        "{ id = 'key', aggregate_type = '=order', aggregate_id = 'order', event_type = 'kind', payload = 'body' }";
    rig.set_raw("outbox.columns", columns)?;
    // Otherwise, `check` warns only after the first timer was set.
    rig.set_raw("outbox.timers", "true")?;
    sql_on(&rig, OWN_TABLE).await?;
    let shop = set_up(&mut rig, "").await?;
    remedy(&rig, r#"its column "region" is NOT NULL"#).await?;
    sql_on(&rig, r#"ALTER TABLE sales."Events {x}" ALTER region SET DEFAULT 'eu'"#).await?;
    ensure!(good(&rig).await?.contains("due timers are moved into table sales.Events {x}"));

    // None of these may lose a value on its way.
    let misfits = [
        "'invoice.overdue', '1', now()",
        "'order.much-too-long', '1', now()",
        "'order.overdue', 'no number', now()",
        "'order.overdue', '2', now(), schema_version => 2",
        r#"'order.overdue', '3', now(), headers => '{"a": "b"}'"#,
    ];
    for arguments in misfits {
        value(&shop, &format!("waljet.schedule({arguments})")).await?;
    }
    let details = format!(r#"'{{"a": "ä\\"}}', schema_version => 1, headers => '{{"traceparent": "{TRACE}"}}'"#);
    let id = value(&shop, &format!("waljet.schedule('order.overdue', '42', now(), {details})")).await?;
    rig.start_relay()?;
    assert_eq!(published(&rig, 1).await?, [id]);
    let message = &messages(&rig).await?[0];
    assert_eq!(message.payload, r#"{"a": "ä\\"}"#);
    assert_eq!([header(message, "Aggregate-Id")?, header(message, "Tenant-Id")?], ["42", "ours $$"]);
    until(&rig, "SELECT count(refusal) = 5 FROM waljet.timer").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stored_refusal_of_a_timer_has_no_value_of_its_payload() -> Result<()> {
    let mut rig = oldest().await?;
    let shop = set_up(&mut rig, "").await?;
    let refusing = "ALTER TABLE outbox ADD CONSTRAINT not_7 CHECK (payload ->> 'n' <> '7'),
            ADD COLUMN total integer GENERATED ALWAYS AS ((payload ->> 'total')::integer) STORED;
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not valid: %', NEW.payload; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON outbox FOR EACH ROW WHEN (NEW.payload ? 'a') EXECUTE FUNCTION refuse()";
    sql_on(&rig, refusing).await?;
    let cases = [
        (r#"{"total": "DE89 (hunter"}"#.to_owned(), r#"invalid input syntax for type integer: "[hidden]""#),
        (format!(r#"{{"total": "{}"}}"#, "hunter".repeat(500)), r#"invalid input syntax for type integer: "[hidden]"#),
        (r#"{"a": [123, {"b": "x\"y\\"}]}"#.to_owned(), r#"not valid: {"a": [[hidden], {"b": "[hidden]"}]}"#),
        (r#"{"n": 7}"#.to_owned(), r#"new row for relation "outbox" violates check constraint "not_7""#),
    ];
    for (number, (payload, _)) in cases.iter().enumerate() {
        value(&shop, &format!("waljet.schedule('order.overdue', '{number}', now(), '{payload}')")).await?;
    }
    rig.start_relay()?;
    until(&rig, "NOT EXISTS (SELECT FROM waljet.timer WHERE refusal IS NULL)").await?;
    for (number, (_, expected)) in cases.iter().enumerate() {
        let refusal = format!("SELECT refusal FROM waljet.timer WHERE aggregate_id = '{number}'");
        assert_eq!(value(&shop, &refusal).await?, *expected);
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn timers_that_an_old_snapshot_still_sees_are_seldom_passed_and_disturb_no_order() -> Result<()> {
        const DEAD: i64 = 200_000;
        const LOOKS: i64 = 30;
        let mut rig = newest().await?;
        let shop = set_up(&mut rig, "").await?;
        let (owner, report) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
        report.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await?;
        let fired = format!(
            "INSERT INTO waljet.timer (id, aggregate_type, aggregate_id, event_type, due_at)
        SELECT gen_random_uuid(), 'order', n, 'old', now() - interval '1 min' FROM generate_series(1, {DEAD}) n"
        );
        owner.batch_execute(&fired).await?;
        owner.batch_execute("DELETE FROM waljet.timer").await?;
        rig.start_relay()?;

        let statistic = |name| format!("(SELECT {name} FROM pg_stat_user_indexes WHERE indexrelname = 'timer_due')");
        until(&rig, &format!("{} >= {LOOKS}", statistic("idx_scan"))).await?;
        let passed: i64 =
            value(&owner, &format!("{} / {}", statistic("idx_tup_read"), statistic("idx_scan"))).await?.parse()?;
        ensure!(passed < DEAD / 2, "a look passes {passed} of {DEAD} deleted timers on average");

        // Only a complete look finds the first one, and the second one must not overtake it.
        shop.batch_execute("BEGIN").await?;
        let first = value(&shop, "waljet.schedule('order.first', '1', now() - interval '1 h')").await?;
        let second = value(&shop, "waljet.schedule('order.second', '1', now())").await?;
        shop.batch_execute("COMMIT").await?;
        ensure!(published(&rig, 2).await? == [first, second], "the timers have fired in another order");
        Ok(())
    }
}

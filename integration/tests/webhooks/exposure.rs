//! A target gets only public event types, and only its own tenant's events, unless its row says otherwise.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{LIMIT, sql_on};
use waljet_schema::WEBHOOKS;
use waljet_testbed::{Reply, connect, wait_for};

use super::outdated::DROP_WEBHOOKS;
use super::routes::TOKEN;
use super::world::{NO_RETRY, OK, World};

const PUBLISH_ORDERS: &str = "INSERT INTO waljet.public_event_type VALUES ('order.*')";
const HAS_MARK: &str = "to_regproc('waljet.webhooks_uses_restricted_targets') IS NOT NULL";

/// A job and an order for tenant `a` (1, 2), for tenant `b` (3, 4), and without a tenant (5, 6).
const EVENTS: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
    SELECT ('{order,job}'::text[])[n % 2 + 1], n, 'created', ('{a,b}'::text[])[(n + 1) / 2], jsonb_build_object('n', n)
    FROM generate_series(1, 6) n";

impl World {
    async fn without_public_types(settings: &[(&str, &str)], targets: &[&str]) -> Result<Self> {
        let world = Self::start(settings, targets).await?;
        world.sql("DELETE FROM waljet.public_event_type").await?;
        Ok(world)
    }

    /// Waits until all targets have finished their events, and returns the numbers that each has accepted.
    async fn results<const N: usize>(&self, names: [&str; N]) -> Result<[Vec<u64>; N]> {
        self.waljet("wait").await?;
        Ok(names.map(|name| {
            let mut numbers = self.accepted(name);
            numbers.sort_unstable();
            numbers
        }))
    }

    /// Waits until the status has this exit code, and does or does not contain a text. Returns the status.
    async fn status_until(&self, code: i32, text: &str, contains: bool) -> Result<String> {
        let read = async || {
            let output = self.rig.waljet(&["status"]).await?;
            let status = String::from_utf8(output.stdout)?;
            anyhow::Ok((output.status.code() == Some(code) && status.contains(text) == contains).then_some(status))
        };
        wait_for(text, LIMIT, read).await
    }
}

/// Returns the statement at the end of a line of the status.
fn statement<'a>(status: &'a str, start: &str) -> Result<&'a str> {
    status.find(start).and_then(|at| status[at..].lines().next()).with_context(|| status.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_target_gets_only_what_its_row_allows() -> Result<()> {
    let mut world = World::without_public_types(&[], &[]).await?;
    let url = world.receiver.url("");
    world
        .sql(&format!(
            "{PUBLISH_ORDERS}; INSERT INTO waljet.target (name, url, tenant_id, private_types, all_tenants)
            SELECT name, '{url}' || name, tenant, private, every FROM (VALUES ('private', 'a', true, false),
                ('all', NULL, false, true), ('both', NULL, true, true), ('tenant-wins', 'a', false, true)
            ) t (name, tenant, private, every);
            INSERT INTO waljet.target (name, url, tenant_id) VALUES ('a', '{url}a', 'a'), ('none', '{url}none', NULL);
            INSERT INTO waljet.target (name, url, tenant_id, events) VALUES ('asks', '{url}asks', 'a', '{{job.*}}')"
        ))
        .await?;
    let own = format!("[{{ name = 'own', url = '{url}own', allow_networks = ['127.0.0.1'], allow_http = true }}]");
    world.rig.set_raw("targets", &own)?;
    world.has("own", "true").await?;
    world.sql(EVENTS).await?;
    let [a, none, asks, private, all, wins, both, own] =
        world.results(["a", "none", "asks", "private", "all", "tenant-wins", "both", "own"]).await?;
    assert_eq!([a, none, asks, wins], [vec![2], vec![6], vec![], vec![2]]);
    assert_eq!([private, all], [vec![1, 2], vec![2, 4, 6]]);
    assert_eq!([both, own], [[1, 2, 3, 4, 5, 6]; 2]);

    // The report survives a crash, and the printed statement ends it.
    world.crash().await?;
    let status = world.status_until(0, "target none: it has no tenant_id", true).await?;
    ensure!(status.matches("it has no tenant_id").count() == 1, "{status}");
    world.sql(&statement(&status, "UPDATE waljet.target")?.replace("TENANT", "b")).await?;
    world.status_until(0, "it has no tenant_id", false).await?;
    world.waljet("targets resend none --since 1h").await?;
    assert_eq!(world.results(["none"]).await?, [[4, 6]]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_for_the_first_public_type_and_no_resend_brings_a_private_one() -> Result<()> {
    let mut world = World::without_public_types(&[("deliver.token", TOKEN)], &["a"]).await?;
    world.sql(EVENTS).await?;
    world.has("a", "waiting = 2").await?;
    world.crash().await?;
    world.waljet("targets resume a").await?;
    let status = world.status_until(3, "waljet.public_event_type is empty", true).await?;
    let (out, err) = world.ends_with(3, "wait --timeout 3s").await?;
    ensure!(format!("{out}{err}").contains("no event type is public"), "{out}{err}");
    let client = connect(&world.rig.postgres.url()).await?;
    let job: String = client.query_one("SELECT id::text FROM outbox WHERE aggregate_id = '1'", &[]).await?.get(0);
    assert_eq!(world.call("POST /targets/a/resend", &json!({ "event": job }))?.0, 404);
    ensure!(world.requests("a").is_empty());

    // A mistyped pattern would end the wait, and match nothing.
    for pattern in ["", "order.>", "order.%", "order.", " order.*", "order.paid,order.sent", "{order.*}"] {
        let refused = client.execute("INSERT INTO waljet.public_event_type VALUES ($1)", &[&pattern]).await;
        ensure!(refused.is_err(), "{pattern:?}");
    }
    let insert = statement(&status, "INSERT INTO waljet.public_event_type")?;
    world.sql(&insert.replacen("TYPE", "order.*", 1).replacen("TYPE", "invoice.paid", 1)).await?;
    assert_eq!(world.results(["a"]).await?, [[2]]);
    world.status_until(0, "public_event_type", false).await?;

    for request in ["PUT /targets/a", "PATCH /targets/a", "PUT /targets/a/credentials", "POST /targets/a/resend"] {
        let (status, _) = world.call(request, &json!({ "private_types": true, "all_tenants": true }))?;
        ensure!((400..500).contains(&status), "{request}: {status}");
    }
    assert_eq!(world.call("POST /targets/a/resend", &json!({ "event": job }))?.0, 404);
    world.ok("POST /targets/a/resend", &json!({ "since": "1h" }))?;
    assert_eq!(world.results(["a"]).await?, [[2, 2]]);
    ensure!(world.waljet(&format!("trace {job}")).await?.contains("not in waljet.public_event_type"));
    world.waljet("targets test a").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_type_that_is_withdrawn_is_not_sent_from_any_place_where_it_waits() -> Result<()> {
    let names = ["retries", "dead", "paused"];
    for withdrawal in ["UPDATE waljet.public_event_type SET pattern = 'order.*'", "TRUNCATE waljet.public_event_type"] {
        let world = World::start(NO_RETRY, &names).await?;
        world.update("tenant_id = 'a', paused = name = 'paused', final_statuses = '{422}'").await?;
        world.reply(|request| match (request.number("n"), request.path()) {
            (1, "dead") => Reply::Status(422),
            (1, _) => Reply::Status(500),
            _ => OK,
        });
        world.sql(EVENTS).await?;
        world.has("retries", "failed_attempts = 1 AND delivered = 1").await?;
        world.has("dead", "dead_letters = 1 AND delivered = 1").await?;
        world.sql(withdrawal).await?;
        world.applied().await?;
        world.reply(|_| OK);
        world.waljet("dead-letters retry --all --yes --target dead").await?;
        world.update("paused = false").await?;
        world.sql(&format!("{PUBLISH_ORDERS} ON CONFLICT DO NOTHING")).await?;
        assert_eq!(world.results(names).await?, [[2]; 3], "{withdrawal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_targets_of_format_15_get_what_they_got_and_init_names_them() -> Result<()> {
    let mut world = World::start(&[], &[]).await?;
    world.stop()?;
    let (url, format_15) = (world.receiver.url(""), WEBHOOKS.between(0, 10));
    world
        .sql(&format!(
            "{DROP_WEBHOOKS}; {format_15}; CREATE ROLE shop; GRANT USAGE ON SCHEMA waljet TO shop;
            GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.target TO shop;
            INSERT INTO waljet.target (name, url, tenant_id) VALUES ('a', '{url}a', 'a'), ('all', '{url}all', NULL)"
        ))
        .await?;
    world.sql(EVENTS).await?;
    let (_, said) = world.ends_with(0, "init").await?;
    ensure!(said.contains("all (private_types, all_tenants), a (private_types);"), "{said}");
    world.deliverer.start_again()?;
    assert_eq!(world.results(["a", "all"]).await?, [vec![1, 2], vec![1, 2, 3, 4, 5, 6]]);
    world.status_until(0, "public_event_type", false).await?;
    world.update("paused = false, secret_version = 2").await?;
    world.until(&format!("NOT {HAS_MARK} AND NOT EXISTS (SELECT FROM waljet.public_event_type)")).await?;

    let restrict = "UPDATE waljet.target SET private_types = false WHERE name = 'a'";
    sql_on(&world.rig, &format!("SET ROLE shop; {PUBLISH_ORDERS}; {restrict}")).await?;
    world.until(HAS_MARK).await?;
    world.sql(EVENTS).await?;
    assert_eq!(world.results(["a"]).await?, [[1, 2, 2]]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_transactions_can_add_the_first_restricted_target_at_once() -> Result<()> {
    let world = World::start(&[], &[]).await?;
    let (first, url) = (connect(&world.rig.postgres.url()).await?, world.receiver.url("a"));
    first.batch_execute(&format!("BEGIN; INSERT INTO waljet.target (name, url) VALUES ('a', '{url}')")).await?;
    let commit = async {
        world.until("EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid')").await?;
        anyhow::Ok(first.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(world.add("b", &url), commit)?;
    world.until(&format!("{HAS_MARK} AND (SELECT count(*) = 2 FROM waljet.target)")).await
}

//! `waljet.schedule`, `waljet.cancel` and `waljet.fire_timers`, without a relay.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use tokio_postgres::types::Type;
use waljet_integration::{oldest, sql_on};
use waljet_testbed::{Rig, connect};

use super::{set_up, until, url, value};
use crate::pages::{blocks, section};

const IN_A_DAY: &str = "'order.overdue', '1', now() + interval '1 day'";
const CANCEL: &str = "waljet.cancel('order.overdue', '1')";

/// Returns the SQLSTATE and the message of a statement that must fail.
pub(super) async fn refusal(client: &Client, sql: &str) -> Result<String> {
    let error = client.batch_execute(sql).await.err().with_context(|| format!("this is not refused: {sql}"))?;
    let error = error.as_db_error().context("the error is not from the server")?;
    Ok(format!("{} {}", error.code().code(), error.message()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_sets_replaces_and_cancels_timers_in_its_transactions() -> Result<()> {
    let mut rig = oldest().await?;
    let shop = set_up(&mut rig, "").await?;
    one_timer_for_each_type_aggregate_and_key(&shop).await?;
    each_tenant_has_its_own_timers(&shop).await?;
    what_no_relay_could_publish_is_refused(&shop).await?;
    a_lower_limit_of_the_outbox_holds_for_timers(&rig, &shop).await?;
    an_id_is_a_text_a_number_or_a_uuid(&shop).await?;
    // With such casts, these calls have always worked.
    let casts =
        ["uuid", "integer", "bigint"].map(|from| format!("CREATE CAST ({from} AS text) WITH INOUT AS IMPLICIT;"));
    let admin = connect(&rig.postgres.url()).await?;
    admin.batch_execute(&format!("BEGIN; {}", casts.concat())).await?;
    an_id_is_a_text_a_number_or_a_uuid(&admin).await?;
    admin.batch_execute("ROLLBACK").await?;

    // A timer that fires after the snapshot was taken must not count as cancelled.
    let other = connect(&url(&rig, "shop")).await?;
    let fire = "ARRAY(SELECT waljet.fire_timers(now() + interval '1 year'))";
    for level in ["REPEATABLE READ", "SERIALIZABLE"] {
        value(&shop, &format!("waljet.schedule({IN_A_DAY})")).await?;
        shop.batch_execute(&format!("BEGIN ISOLATION LEVEL {level}; SELECT 1")).await?;
        ensure!(value(&other, fire).await? != "{}");
        ensure!(refusal(&shop, &format!("SELECT {CANCEL}")).await?.starts_with("40001"), "{level}");
        shop.batch_execute("ROLLBACK").await?;
    }

    // A cancellation waits for the transaction that fires the timer.
    value(&shop, &format!("waljet.schedule({IN_A_DAY})")).await?;
    other.batch_execute(&format!("BEGIN; SELECT {fire}")).await?;
    let commit = async {
        until(&rig, "EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await?;
        anyhow::Ok(other.batch_execute("COMMIT").await?)
    };
    ensure!(tokio::try_join!(value(&shop, CANCEL), commit)?.0 == "false");

    // A transaction that keeps a timer holds it, too.
    value(&shop, &format!("waljet.schedule({IN_A_DAY})")).await?;
    shop.batch_execute(&format!("BEGIN; SELECT waljet.schedule({IN_A_DAY}, replace => false)")).await?;
    ensure!(value(&other, fire).await? == "{}");
    shop.batch_execute(&format!("SELECT {CANCEL}; COMMIT")).await?;

    let page = section("docs/reference/sql.md", "Setting and cancelling a timer")?;
    let (set, cancel) = blocks(&page).first().and_then(|(_, sql)| sql.split_once("\n\n")).context("no example")?;
    for (sql, waiting) in [(set, "1"), (cancel, "0")] {
        shop.batch_execute(sql).await?;
        assert_eq!(value(&shop, "SELECT count(*) FROM waljet.timer").await?, waiting, "{sql}");
    }
    Ok(())
}

async fn one_timer_for_each_type_aggregate_and_key(shop: &Client) -> Result<()> {
    let set = async |more: &str| value(shop, &format!("waljet.schedule({IN_A_DAY}{more})")).await;
    let first = set("").await?;
    ensure!(set(", 'null'").await? != first, "the same payload postpones the timer");
    for id in ["'1'", "1", "1.0"] {
        let other_payload = format!("SELECT waljet.schedule('order.overdue', {id}, now(), '2')");
        ensure!(refusal(shop, &other_payload).await?.contains("pending with a different payload"), "{id}");
    }
    let second = set(", '2', replace => true").await?;
    ensure!(first != second && set(", '3', replace => false").await? == second);
    let waiting = "SELECT concat_ws(' ', id, aggregate_type, event_type, payload, tenant_id) FROM waljet.timer";
    assert_eq!(value(shop, waiting).await?, format!("{second} order overdue 2"));

    set(", '1', key => 'last'").await?;
    let with_key = set(", '2', key => 'last'").await?;
    shop.batch_execute(&format!("BEGIN; SELECT {CANCEL}; ROLLBACK")).await?;
    assert_eq!([value(shop, CANCEL).await?, value(shop, CANCEL).await?], ["true", "false"]);

    let earlier = value(shop, "waljet.schedule('order.payment.due', '1', now() + interval '1 hour')").await?;
    let fired = async |time| value(shop, &format!("ARRAY(SELECT waljet.fire_timers(now() + interval '{time}'))")).await;
    assert_eq!([fired("1 min").await?, fired("2 days").await?], ["{}".to_owned(), format!("{{{earlier},{with_key}}}")]);
    assert_eq!(value(shop, "SELECT count(id) FROM outbox").await?, "2");
    Ok(())
}

async fn each_tenant_has_its_own_timers(shop: &Client) -> Result<()> {
    let set = async |more: &str| value(shop, &format!("waljet.schedule({IN_A_DAY}{more})")).await;
    let cancel = async |tenant| value(shop, &format!("waljet.cancel('order.overdue', 1, '', '{tenant}')")).await;
    let (acme, globex) = (set(", tenant_id => 'acme'").await?, set(", tenant_id => 'globex', replace => false").await?);
    ensure!(acme != globex && set(", tenant_id => 'acme', replace => false").await? == acme);
    ensure!(refusal(shop, &format!("SELECT {CANCEL}")).await?.contains("several tenants have a timer order.overdue"));
    assert_eq!([cancel("initech").await?, cancel("acme").await?], ["false", "true"]);
    assert_eq!([value(shop, CANCEL).await?, cancel("globex").await?], ["true", "false"]);

    // A timer without a tenant replaces no tenant's, and a cancellation without a tenant prefers it.
    let acme = set(", tenant_id => 'acme'").await?;
    set(", replace => true").await?;
    ensure!(value(shop, CANCEL).await? == "true" && value(shop, "SELECT id FROM waljet.timer").await? == acme);
    cancel("acme").await.map(drop)
}

async fn a_lower_limit_of_the_outbox_holds_for_timers(rig: &Rig, shop: &Client) -> Result<()> {
    let page = section("docs/reference/limits.md", "Events")?;
    sql_on(rig, &blocks(&page).first().context("no statement")?.1.replace("67108864", "5000")).await?;
    let with = |bytes| format!("SELECT waljet.schedule({IN_A_DAY}, to_jsonb(repeat('x', {bytes})))");
    ensure!(refusal(shop, &with(5000)).await?.contains("expected at most the 5000"));
    Ok(shop.batch_execute(&format!("{}; SELECT {CANCEL}", with(4900))).await?)
}

async fn an_id_is_a_text_a_number_or_a_uuid(shop: &Client) -> Result<()> {
    for (id, expected) in [
        ("'042'", "042"),
        ("'a'::text", "a"),
        ("'a'::varchar", "a"),
        ("'a'::name", "a"),
        ("2147483647", "2147483647"),
        ("42::smallint", "42"),
        ("42.0", "42"),
        ("-9007199254740993", "-9007199254740993"),
        ("'018F6B1E-0000-7000-8000-00000000000A'::uuid", "018f6b1e-0000-7000-8000-00000000000a"),
    ] {
        for more in ["", ", NULL, NULL, NULL, NULL, NULL, NULL, NULL", ", tenant_id => 't'::text, key => ''::varchar"] {
            value(shop, &format!("waljet.schedule('a.b', {id}, 'epoch'{more})")).await?;
            assert_eq!(value(shop, "SELECT aggregate_id FROM waljet.timer").await?, expected, "{id}");
            assert_eq!(value(shop, &format!("waljet.cancel('a.b', {id})")).await?, "true", "{id}");
        }
    }

    // Most drivers let the server choose the types of parameters. JDBC sends each text as varchar.
    let all = "SELECT waljet.schedule($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)";
    let named = "SELECT waljet.schedule(type => $1, aggregate_id => $2, due_at => $3, tenant_id => $4)";
    for (sql, texts) in [(all, &[0, 1, 4, 7][..]), (named, &[0, 1, 3]), ("SELECT waljet.cancel($1, $2)", &[0, 1])] {
        let statement = shop.prepare(sql).await?;
        ensure!(texts.iter().all(|at| statement.params()[*at] == Type::TEXT), "{sql}: {:?}", statement.params());
        for given in [Type::VARCHAR, Type::INT4, Type::INT8, Type::UUID] {
            shop.prepare_typed(sql, &[Type::VARCHAR, given]).await.context(sql)?;
        }
    }
    Ok(())
}

async fn what_no_relay_could_publish_is_refused(shop: &Client) -> Result<()> {
    for (arguments, reason) in [
        ("'overdue', '1', now()", "two parts with a dot"),
        ("'order.', '1', now()", "two parts with a dot"),
        ("NULL, '1', now()", "two parts with a dot"),
        ("'a.b', NULL, now()", "the aggregate id"),
        ("'a.b', E'1\\n', now()", "control character"),
        ("'a.b', repeat('ä', 201), now()", "400 bytes"),
        ("'a.b', '1', NULL", "due_at is NULL"),
        ("'a.b', '1', to_timestamp(1)", "in 1970"),
        ("'a.b', '1', 'infinity'", "due_at is 'infinity'"),
        ("'a.b', '1', '-infinity'", "due_at is '-infinity'"),
        ("'a.b', NULL::bigint, now()", "the aggregate id"),
        ("'a.b', 1.5, now()", "expected a whole number"),
        ("'a.b', 'NaN'::float8, now()", "expected a whole number"),
        ("'a.b', 9007199254740993::numeric, now()", "expected a whole number"),
        ("'a.b', '1', now(), key => repeat('k', 401)", "the key"),
        ("'a.b', '1', now(), schema_version => 0", "schema_version"),
        ("'a.b', '1', now(), headers => '[]'", "not a JSON object"),
        (r#"'a.b', '1', now(), headers => '{"nats-msg-id": "1"}'"#, "reserved"),
        (r#"'a.b', '1', now(), headers => '{"a b": "1"}'"#, "visible ASCII"),
        (r#"'a.b', '1', now(), headers => '{"a": {}}'"#, "expected a string"),
        (r#"'a.b', '1', now(), headers => '{"a": "\r"}'"#, "control character"),
        ("'a.b', '1', now(), headers => jsonb_build_object('a', repeat('x', 65535))", "65535 bytes"),
        // As text, each of these small numbers has 100,001 digits.
        ("'a.b', '1', now(), to_jsonb(array_fill(1e100000, '{700}'))", "64 MiB"),
    ] {
        let said = refusal(shop, &format!("SELECT waljet.schedule({arguments})")).await?;
        ensure!(said.starts_with("22023") && said.contains(reason), "{arguments}: {said}");
    }
    ensure!(refusal(shop, "SELECT waljet.cancel('overdue', '1')").await?.contains("two parts with a dot"));
    Ok(())
}

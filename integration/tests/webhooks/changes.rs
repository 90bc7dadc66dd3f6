//! Which events a row selects when it is changed, added again, or older than a catch-up.

use anyhow::Result;
use waljet_integration::{LIMIT, broker, newest};
use waljet_testbed::{STREAM, connect};

use super::world::{World, numbers};

/// Returns the statement for an event of one aggregate. `values` are those of `columns`.
fn event(number: u64, columns: &str, values: &str) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, payload, {columns})
         VALUES ('order', '42', jsonb_build_object('n', {number}), {values});"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_applies_in_order_to_the_events_that_are_committed_with_it() -> Result<()> {
    let world = World::start(&[], &["a"]).await?;
    world.update("events = '{order.known}'").await?;
    let of_type = |number, name: &str| event(number, "tenant_id, event_type", &format!("'a', '{name}'"));
    let add = |name: &str| format!("UPDATE waljet.target SET events = events || 'order.{name}'::text;");
    let service = connect(&world.rig.postgres.url()).await?;
    for round in 1..=10 {
        let (name, between) = (format!("type{round}"), if round % 2 == 0 { "COMMIT; BEGIN;" } else { "" });
        let (change, new, known) = (add(&name), of_type(2 * round - 1, &name), of_type(2 * round, "known"));
        service.batch_execute(&format!("BEGIN; {change} {between} {new} {known} COMMIT")).await?;
        // Otherwise a busy relay brings all events at once, when the deliverer has long had the changes.
        world.delivered("a", 2 * round as usize).await?;
    }
    assert_eq!(world.delivered("a", 20).await?, numbers(1..=20));

    // A transaction that never ends its commit holds nothing back for long.
    service.batch_execute(&format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; {}", add("never"))).await?;
    world.sql(&of_type(21, "known")).await?;
    world.delivered("a", 21).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_columns_of_an_event_decide_who_gets_it_and_are_in_the_request() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("headers.tenant_id", "false")?;
    let world = World::on(rig, &[], &["a", "b"]).await?;
    world.update("schema_versions = '{2,3}'").await?;
    let columns = "event_type, tenant_id, schema_version, headers";
    let forged = r#"'{"Tenant-Id": "b"}'"#;
    for (number, values) in [(1, "NULL, 2"), (2, "'a', 1"), (3, "'a', 2"), (4, "'b', 3")] {
        world.sql(&event(number, columns, &format!("'paid', {values}, {forged}"))).await?;
    }
    assert_eq!((world.delivered("b", 1).await?, world.delivered("a", 1).await?), (vec![4], vec![3]));
    let request = &world.requests("a")[0];
    let headers = ["waljet-aggregate-id", "waljet-tenant-id", "waljet-schema-version", "accept"];
    assert_eq!(headers.map(|name| request.header(name)), ["42", "a", "2", "*/*"]);
    for wrong in ["final_statuses = '{200}'", "final_statuses = '{429}'", "schema_versions = '{NULL}'"] {
        assert!(world.update(wrong).await.is_err(), "{wrong}");
    }

    let mut secrets = vec![world.waljet("targets secret a").await?, world.waljet("targets secret a --rotate").await?];
    for removal in ["DELETE FROM waljet.target", "TRUNCATE waljet.target"] {
        world.sql(removal).await?;
        world.add("a", &world.receiver.url("a")).await?;
        let secret = world.waljet("targets secret a").await?;
        assert!(!secrets.contains(&secret), "{removal}");
        secrets.push(secret);
    }
    world.until("(SELECT secret_version = 4 AND previous_version IS NULL FROM waljet.target)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_gives_a_target_only_the_events_after_its_row() -> Result<()> {
    let mut world = World::start(&[], &[]).await?;
    let paid = |number| event(number, "tenant_id, event_type", "'a', 'paid'");
    world.stop()?;
    world.sql(&paid(1)).await?;
    let url = world.receiver.url("a");
    world
        .sql(&format!("INSERT INTO waljet.target (all_tenants, name, url) VALUES (true, 'a', '{url}'); {}", paid(2)))
        .await?;
    world.rig.settle(LIMIT).await?;
    world.rig.relay()?.terminate(LIMIT)?;
    broker(&world.rig).await?.delete_stream(STREAM).await?;
    world.rig.init().await?;
    world.rig.start_relay_with(&["run", "--catch-up"])?;
    world.deliverer = world.rig.deliverer(&[], &["--accept-gap"])?;
    world.delivered("a", 1).await?;
    world.sql(&paid(3)).await?;
    assert_eq!(world.delivered("a", 2).await?, [2, 3]);
    Ok(())
}

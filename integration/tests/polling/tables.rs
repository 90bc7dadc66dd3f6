//! Partitions that are added, and tables that are replaced, while they are polled.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, found_warning, good, messages, run_ends, sql_on, stored};
use waljet_testbed::{Rig, connect};

use super::{all_stored, count, done, events, polled, wait_for_count};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_event_of_a_partition_that_its_transaction_attaches_is_published() -> Result<()> {
    let mut rig = polled().await?;
    let table = "CREATE TABLE outbox (id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
            event_type text, payload jsonb, seq bigserial, xid xid8 NOT NULL DEFAULT pg_current_xact_id()) PARTITION BY LIST (aggregate_id);
        CREATE TABLE rest PARTITION OF outbox DEFAULT";
    sql_on(&rig, table).await?;
    rig.up().await?;
    found_warning(&rig, "partitioned by LIST (aggregate_id)", "never update these columns").await?;
    let migration = connect(&rig.postgres.url()).await?;
    for (key, all) in [("a", 2), ("b", 4)] {
        let attach = format!(
            "BEGIN; CREATE TABLE {key} (LIKE outbox INCLUDING DEFAULTS); ALTER TABLE outbox ATTACH PARTITION {key} FOR VALUES IN ('{key}')"
        );
        migration.batch_execute(&format!("{attach}; {}", events(key, 1, 1))).await?;
        // The round is planned without the new partition, and waits for the default one.
        sql_on(&rig, "SELECT pg_current_xact_id()").await?;
        wait_for_count(&rig, "pg_locks WHERE NOT granted AND relation = 'rest'::regclass", 1).await?;
        migration.batch_execute(&format!("{}; COMMIT", events(key, 2, 2))).await?;
        stored(&rig, all).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_detached_with_unread_rows_is_a_gap() -> Result<()> {
    let mut rig = polled().await?;
    let table = "CREATE TABLE outbox (id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text,
            aggregate_id text, event_type text, payload jsonb, seq bigserial,
            xid xid8 NOT NULL DEFAULT pg_current_xact_id()) PARTITION BY LIST (aggregate_id);
        CREATE TABLE a PARTITION OF outbox FOR VALUES IN ('a'); CREATE TABLE b PARTITION OF outbox FOR VALUES IN ('b')";
    sql_on(&rig, table).await?;
    rig.up().await?;
    sql_on(&rig, &format!("{}; {}", events("a", 1, 2), events("b", 1, 2))).await?;
    all_stored(&rig).await?;
    // All rows of this one are stored.
    sql_on(&rig, "ALTER TABLE outbox DETACH PARTITION b").await?;
    sql_on(&rig, &events("a", 3, 3)).await?;
    stored(&rig, 5).await?;

    let detach = |version| format!("{}; ALTER TABLE outbox DETACH PARTITION a", events("a", version, version));
    sql_on(&rig, &detach(4)).await?;
    ensure!(rig.relay()?.wait(LIMIT)?.code() == Some(4), "{}", rig.log());
    PrintedFault::find(&rig.log(), "poll-rows-changed")?.says(&["public.a"]).hints(&["reattach the partition"]);
    sql_on(&rig, "ALTER TABLE outbox ATTACH PARTITION a FOR VALUES IN ('a')").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 6).await?;
    wait_for_count(&rig, "waljet.checkpoint WHERE gap IS NULL AND cardinality(partitions) = 1", 1).await?;
    rig.settle(LIMIT).await?;

    rig.relay()?.terminate(LIMIT)?;
    sql_on(&rig, &detach(5)).await?;
    run_ends(&mut rig, 4, "poll-rows-changed").await?;
    run_ends(&mut rig, 4, "gap-pending").await?;
    rig.start_relay_with(&["run", "--accept-gap"])?;
    sql_on(&rig, "ALTER TABLE outbox ATTACH PARTITION b FOR VALUES IN ('b')").await?;
    sql_on(&rig, &events("b", 3, 3)).await?;
    stored(&rig, 7).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_dropped_by_anything_but_the_clean_up_is_reported() -> Result<()> {
    let mut rig = polled().await?;
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.interval", "200ms")?;
    rig.set("retention.keep", "1h")?;
    done(&rig, &["init", "--partitioned"]).await?;
    let partition = |name: &str, year: u32| {
        format!("CREATE TABLE {name} PARTITION OF outbox FOR VALUES FROM ('{year}-01-01') TO ('{year}-02-01');")
    };
    let row = |year: u32| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at)
             VALUES ('order', '{year}', 'changed', '{year}-01-15');"
        )
    };
    // The row keeps the old partition until a relay has seen it.
    sql_on(&rig, &[partition("old", 2001), row(2001), partition("far", 2101)].concat()).await?;
    rig.start_relay()?;
    wait_for_count(&rig, "pg_class WHERE relname = 'old'", 0).await?;
    sql_on(&rig, &events("1", 1, 1)).await?;
    stored(&rig, 2).await?;
    let reports = |rig: &Rig| rig.log().matches("a partition was dropped").count();
    ensure!(reports(&rig) == 0, "{}", rig.log());

    sql_on(&rig, &format!("{} DROP TABLE far; {}", row(2101), events("1", 2, 2))).await?;
    stored(&rig, 3).await?;
    ensure!(reports(&rig) == 1, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_rows_of_a_replaced_table_are_published_before_those_of_the_new_one() -> Result<()> {
    let replace =
        |old: &str| format!("ALTER TABLE outbox RENAME TO {old}; CREATE TABLE outbox (LIKE {old} INCLUDING ALL)");
    let mut rig = polled().await?;
    rig.up().await?;
    sql_on(&rig, &format!("{}; {}", events("1", 1, 3), replace("first"))).await?;
    done(&rig, &["init"]).await?;
    stored(&rig, 3).await?;
    wait_for_count(&rig, "waljet.checkpoint WHERE cardinality(tables) = 1", 1).await?;
    sql_on(&rig, &format!("DROP TABLE first; {}", events("1", 4, 4))).await?;
    stored(&rig, 4).await?;
    rig.settle(LIMIT).await?;

    rig.relay()?.terminate(LIMIT)?;
    sql_on(&rig, &format!("{}; {}; {}", events("1", 5, 6), replace("second"), events("1", 7, 8))).await?;
    rig.up().await?;
    stored(&rig, 8).await?;
    let payloads: Vec<_> = messages(&rig).await?.into_iter().map(|message| message.payload).collect();
    assert_eq!(payloads, (1..=8).map(|version| format!("{{\"version\": {version}}}")).collect::<Vec<_>>());
    rig.settle(LIMIT).await?;

    // Copies of stored rows look like new ones.
    rig.relay()?.terminate(LIMIT)?;
    let copy = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) SELECT id, 'order', '1', 'changed' FROM third";
    sql_on(&rig, &format!("{}; {copy}", replace("third"))).await?;
    rig.init().await?;
    run_ends(&mut rig, 4, "gap-pending").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_may_be_replaced_between_two_pages_of_a_round() -> Result<()> {
    for further_tables in ["[]", "[{ table = 't_*.outbox' }]"] {
        let mut rig = polled().await?;
        rig.set_raw("window.max_events", "10")?;
        rig.set_raw("outbox.tables", further_tables)?;
        rig.up().await?;
        // The relay reads only a few pages ahead of the broker.
        rig.nats.freeze().await?;
        let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'order', '1', 'changed', to_jsonb(repeat('x', 100000)) FROM generate_series(1, 200)";
        sql_on(&rig, large).await?;
        wait_for_count(&rig, "waljet.round WHERE counts <> ''", 1).await?;
        sql_on(&rig, "ALTER TABLE outbox RENAME TO old; CREATE TABLE outbox (LIKE old INCLUDING ALL)").await?;
        rig.nats.thaw().await?;
        done(&rig, &["init"]).await?;
        stored(&rig, 200).await?;
        ensure!(!rig.log().contains("stopped at a gap"), "{}", rig.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_of_the_relay_get_no_default_privileges() -> Result<()> {
    let mut rig = polled().await?;
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.interval", "200ms")?;
    done(&rig, &["init", "--partitioned"]).await?;
    sql_on(&rig, "CREATE ROLE shop; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO shop, PUBLIC").await?;
    rig.start_relay()?;
    wait_for_count(&rig, "pg_partition_tree('outbox') WHERE isleaf", 4).await?;
    ensure!(count(&rig, "pg_partition_tree('outbox') WHERE has_table_privilege('shop', relid, 'SELECT')").await? == 0);
    good(&rig).await?;
    sql_on(&rig, &events("1", 1, 2)).await?;
    all_stored(&rig).await
}

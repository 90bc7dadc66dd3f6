//! The workers' database is restored or copied.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{LIMIT, keep_database, newest, oldest, run_cli, sql_on, take_database_back};
use waljet_testbed::{Rig, connect, wait_for};

use super::declarations::{declare, publish, worker};
use super::puppet::Puppet;
use super::shop::Shop;

/// As in a restored dump, the table is another one than that which the dispatcher has known.
const AS_A_DUMP: &str = "UPDATE waljet.consumer_dispatch SET database_history = 'of the original'";

/// Opens a shop whose consumer `billing` has passed over event 1, of a type that it has not declared yet. The event is
/// older than the record of dropped types, so it gets no automatic backfill.
async fn before_the_backup(rig: Rig) -> Result<Shop> {
    let shop = Shop::open(rig).await?;
    let mut billing = worker(&shop, "billing", "created").await?;
    publish(&shop, "paid", 1).await?;
    sql_on(&shop.rig, "UPDATE waljet.consumer_declaration SET recorded_since = now()").await?;
    billing.asking(shop.until("(SELECT done_to = 1 FROM waljet.consumer_position)")).await?;
    billing.stop().await?;
    Ok(shop)
}

async fn gets_event_2(shop: &Shop, name: &str) -> Result<()> {
    let mut worker = worker(shop, name, "paid").await?;
    assert_eq!(worker.work().await?.numbers, [2], "{name}");
    worker.stop().await
}

async fn a_running_dispatcher_puts_back_the_types_that_a_restore_has_lost(rig: Rig) -> Result<()> {
    let shop = before_the_backup(rig).await?;
    let backup = keep_database(&shop.rig).await?;
    worker(&shop, "billing", "created").await?.reply().await?;
    shop.until("(SELECT server_started_at = pg_postmaster_start_time() FROM waljet.consumer_dispatch)").await?;
    declare(&shop, "billing", "paid", "first").await?;
    declare(&shop, "audit", "paid", "new").await?;
    publish(&shop, "paid", 2).await?;
    gets_event_2(&shop, "billing").await?;
    gets_event_2(&shop, "audit").await?;

    take_database_back(&shop.rig, &backup).await?;
    shop.until("(SELECT count(*) = 2 FROM waljet.consumer_type)").await?;
    declare(&shop, "audit", "paid", "new").await?;
    gets_event_2(&shop, "billing").await?;
    gets_event_2(&shop, "audit").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_dispatcher_puts_back_lost_types_on_the_newest_servers() -> Result<()> {
    a_running_dispatcher_puts_back_the_types_that_a_restore_has_lost(newest().await?).await
}

async fn after_a_restore_a_missing_type_counts_from_the_position_and_a_later_one_from_its_declaration(
    rig: Rig,
) -> Result<()> {
    let mut shop = before_the_backup(rig).await?;
    shop.dispatcher.terminate(LIMIT)?;
    sql_on(&shop.rig, AS_A_DUMP).await?;
    publish(&shop, "paid", 2).await?;
    publish(&shop, "lost", 3).await?;

    // The dispatcher comes first. It would decide about the events within a second or two.
    shop.dispatcher.start_again()?;
    shop.until_status("billing", |billing| billing["state"] == "owner").await?;
    sql_on(&shop.rig, "CREATE TABLE started AS SELECT now() AS at").await?;
    shop.until("(SELECT seen_at > at + interval '4 s' FROM waljet.consumer_position, started)").await?;
    let mut billing = worker(&shop, "billing", "paid").await?;
    assert_eq!(billing.work().await?.numbers, [2]);

    billing.asking(shop.until("(SELECT done_to = 3 FROM waljet.consumer_position)")).await?;
    declare(&shop, "billing", "lost", "first").await?;
    shop.until("(SELECT (counts_after, unsure_until) IS NULL FROM waljet.consumer_type WHERE pattern = 'order.lost')")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_type_counts_from_the_restored_position_on_the_newest_servers() -> Result<()> {
    after_a_restore_a_missing_type_counts_from_the_position_and_a_later_one_from_its_declaration(newest().await?).await
}

async fn after_a_restart_an_operator_decides_whether_a_type_with_earlier_events_is_new(rig: Rig) -> Result<()> {
    let mut shop = before_the_backup(rig).await?;
    let mut audit = worker(&shop, "audit", "created").await?;
    audit.asking(shop.until("(SELECT count(*) = 2 FROM waljet.consumer_position WHERE done_to = 1)")).await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.rig.postgres.restart().await?;
    publish(&shop, "paid", 2).await?;
    let (mut restored, mut new) = (worker(&shop, "billing", "paid").await?, worker(&shop, "audit", "paid").await?);
    publish(&shop, "paid", 3).await?;
    shop.dispatcher.start_again()?;

    for (name, worker, choice, first) in [("billing", &mut restored, 0, 2), ("audit", &mut new, 1, 3)] {
        worker.asking(shop.until_status(name, |found| found["problem"]["code"] == "consumer-type-unsure")).await?;
        // The next owner stops, too, without a worker that leads it to the event.
        let epoch = format!("(SELECT epoch FROM waljet.consumer WHERE name = '{name}')");
        sql_on(&shop.rig, &format!("CREATE TABLE stopped_{name} AS SELECT {epoch} AS epoch")).await?;
        let is_released =
            "NOT EXISTS (SELECT FROM waljet.consumer_position WHERE backend IS NOT NULL AND consumer = c.id)";
        shop.until(&format!("(SELECT c.epoch > s.epoch AND {is_released} FROM waljet.consumer c, stopped_{name} s WHERE name = '{name}')")).await?;
        ensure!(shop.run(&["consumers"]).await?.contains("consumer-type-unsure"));
        let advice = run_cli(&shop.rig, &["consumers", "accept-gap", name]).await?.err;
        let command = advice.lines().filter_map(|line| line.strip_prefix("  waljet ")).nth(choice);
        shop.run(&command.with_context(|| advice.clone())?.split(' ').collect::<Vec<_>>()).await?;
        assert_eq!(worker.work().await?.numbers, [first], "{name}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_decides_about_an_unsure_type_on_the_newest_servers() -> Result<()> {
    after_a_restart_an_operator_decides_whether_a_type_with_earlier_events_is_new(newest().await?).await
}

async fn workers_and_dispatcher_wait_while_the_tables_lack_their_keys(rig: Rig) -> Result<()> {
    let shop = Shop::open(rig).await?;
    sql_on(&shop.rig, "ALTER TABLE waljet.consumer_type DROP CONSTRAINT consumer_type_pkey").await?;
    let refused = declare(&shop, "billing", "paid", "first").await.err().context("it declared during a restore")?;
    ensure!(format!("{refused:?}").contains("as during a restore"), "{refused:?}");
    let waits = async || anyhow::Ok(shop.get("/readyz")?.body.contains("if a dump is being restored"));
    wait_for("the dispatcher to wait", LIMIT, waits).await?;

    sql_on(&shop.rig, "ALTER TABLE waljet.consumer_type ADD PRIMARY KEY (name, pattern)").await?;
    publish(&shop, "paid", 1).await?;
    assert_eq!(worker(&shop, "billing", "paid").await?.work().await?.numbers, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_wait_for_the_end_of_a_restore_on_the_newest_servers() -> Result<()> {
    workers_and_dispatcher_wait_while_the_tables_lack_their_keys(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_flag_of_a_relay_lets_an_unsure_type_count_from_the_position() -> Result<()> {
    let mut shop = before_the_backup(newest().await?).await?;
    shop.dispatcher.terminate(LIMIT)?;
    shop.rig.postgres.restart().await?;
    publish(&shop, "paid", 2).await?;
    shop.rig.relay()?.terminate(LIMIT)?;
    let mut billing = worker(&shop, "billing", "paid").await?;
    shop.rig.start_relay_with(&["run", "--with", "dispatch", "--accept-gap"])?;
    assert_eq!(billing.work().await?.numbers, [2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_physical_copy_has_another_subject_and_running_workers_are_led_to_the_new_one() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    ensure!(billing.reply().await?["declare"] != true);
    let subject = async || -> Result<String> {
        let statement = "SELECT waljet.add_consumer('billing', '{order.*}')";
        Ok(connect(&shop.rig.postgres.url()).await?.query_one(statement, &[]).await?.try_get(0)?)
    };
    let original = subject().await?;
    // The same files in another server.
    shop.rig.postgres.restart().await?;
    assert_ne!(subject().await?, original);
    let told = async {
        while billing.reply().await?["declare"] != true {}
        anyhow::Ok(())
    };
    tokio::time::timeout(LIMIT, told).await.context("the worker was not told to declare again")??;
    // As long as it asks at the old subject, it may be the worker of a copy.
    billing.reply().await?;
    shop.until("(SELECT workers = 0 FROM waljet.consumer_dispatch)").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_running_dispatcher_puts_back_lost_types_on_the_oldest_servers() -> Result<()> {
        a_running_dispatcher_puts_back_the_types_that_a_restore_has_lost(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_type_counts_from_the_restored_position_on_the_oldest_servers() -> Result<()> {
        after_a_restore_a_missing_type_counts_from_the_position_and_a_later_one_from_its_declaration(oldest().await?)
            .await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operator_decides_about_an_unsure_type_on_the_oldest_servers() -> Result<()> {
        after_a_restart_an_operator_decides_whether_a_type_with_earlier_events_is_new(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_wait_for_the_end_of_a_restore_on_the_oldest_servers() -> Result<()> {
        workers_and_dispatcher_wait_while_the_tables_lack_their_keys(oldest().await?).await
    }
}

//! `waljet init --consumer` and the functions that it creates.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;
use tokio_postgres::Client;
use waljet_integration::{newest, oldest};
use waljet_testbed::{Pooler, connect};

use super::consumer_database;
use crate::common::first_time::{LEVELS, effects_of_competing_workers};

async fn first_time(client: &Client, id: &str) -> Result<bool, tokio_postgres::Error> {
    Ok(client.query_one("SELECT waljet.first_time('billing', $1)", &[&id]).await?.get(0))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn behind_a_pooler_an_event_takes_effect_once_until_it_is_forgotten() -> Result<()> {
    let rig = newest().await?;
    consumer_database(&rig, "billing", "").await?;
    let pooler = Pooler::start(&rig.postgres, &["postgres"]).await?;
    let url = format!("postgres://postgres@127.0.0.1:{}/billing", pooler.port());
    for level in LEVELS {
        let more = effects_of_competing_workers(&url, level).await?;
        ensure!(more == 0, "{more} effects too many at {level}");
    }
    let client = connect(&url).await?;
    let again = format!("SELECT waljet.first_time('billing', '{} 0')", LEVELS[0]);
    ensure!(!client.query_typed_one(&again, &[]).await?.get::<_, bool>(0));
    client.batch_execute("SELECT waljet.forget('billing', interval '0')").await?;
    ensure!(client.query_typed_one(&again, &[]).await?.get::<_, bool>(0), "the oldest id was not forgotten");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_transaction_waits_for_the_first_and_takes_over_if_it_fails() -> Result<()> {
    let rig = newest().await?;
    let url = consumer_database(&rig, "billing", "").await?;
    // What is there stays as it is.
    let again = rig.waljet(&["init", "--consumer", "--database", &url]).await?;
    ensure!(
        again.status.success() && again.stdout.starts_with(b"exists "),
        "{}",
        String::from_utf8_lossy(&again.stdout)
    );
    let (one, other) = (connect(&url).await?, connect(&url).await?);
    for (end, expected) in [("COMMIT", false), ("ROLLBACK", true)] {
        one.batch_execute("BEGIN").await?;
        ensure!(first_time(&one, end).await?);
        let mut second = Box::pin(first_time(&other, end));
        ensure!(timeout(Duration::from_millis(300), &mut second).await.is_err(), "it did not wait");
        one.batch_execute(end).await?;
        ensure!(second.await? == expected, "after {end}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mark_makes_its_commit_durable_and_a_rollback_is_noticed() -> Result<()> {
    let rig = oldest().await?;
    let client = connect(&consumer_database(&rig, "billing", "").await?).await?;
    let setting = async || anyhow::Ok(client.query_one("SHOW synchronous_commit", &[]).await?.get::<_, String>(0));
    for (own, expected) in [("off", "on"), ("remote_apply", "remote_apply")] {
        client.batch_execute(&format!("SET synchronous_commit = {own}")).await?;
        for function in ["first_time", "first_time_exact"] {
            client.batch_execute(&format!("BEGIN; SELECT waljet.{function}('billing', '{function} {own}')")).await?;
            assert_eq!(setting().await?, expected, "{function}");
            client.batch_execute("COMMIT").await?;
            assert_eq!(setting().await?, own, "after {function}");
        }
    }
    for (handler, is_marked) in [("SELECT 1 / 0", false), ("ROLLBACK; BEGIN", false), ("SELECT 1", true)] {
        client.batch_execute("BEGIN; SELECT waljet.first_time_exact('billing', 'a')").await?;
        // The handler catches its error.
        let _ = client.batch_execute(handler).await;
        let checked = client.batch_execute("SELECT waljet.check_marked('billing', 'a')").await;
        assert_eq!(checked.is_ok(), is_marked, "{handler}");
        client.batch_execute("COMMIT").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_a_replay_made_counts_as_its_original_unless_it_is_asked_for() -> Result<()> {
    let rig = newest().await?;
    let client = connect(&consumer_database(&rig, "billing", "").await?).await?;
    ensure!(first_time(&client, "a").await? && !first_time(&client, "a:replay:r1").await?);
    // An event that the stream had lost.
    ensure!(first_time(&client, "b:replay:r1").await? && !first_time(&client, "b").await?);
    let asked = "SELECT waljet.first_time('billing', $1, replay => 'r1')";
    for (id, expected) in [("a:replay:r1", true), ("a:replay:r1", false), ("a:replay:r2", false), ("a", false)] {
        let first: bool = client.query_one(asked, &[&id]).await?.get(0);
        ensure!(first == expected, "{id}");
    }
    // A uuid as such is the same event.
    let id = uuid::Uuid::new_v4();
    ensure!(first_time(&client, &id.to_string()).await?);
    let again = format!("SELECT waljet.first_time('billing', uuid '{id}')");
    ensure!(!client.query_one(&again, &[]).await?.get::<_, bool>(0), "{id}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn it_works_in_each_encoding_for_a_role_that_may_only_call_it() -> Result<()> {
    let rig = oldest().await?;
    let admin = connect(&rig.postgres.url()).await?;
    admin.batch_execute("CREATE ROLE service LOGIN").await?;
    for encoding in ["UTF8", "LATIN1", "SQL_ASCII", "EUC_JP"] {
        let name = format!("in_{}", encoding.to_lowercase());
        let url =
            consumer_database(&rig, &name, &format!("TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'")).await?;
        let owner = connect(&url).await?;
        // As the head of the migration has it.
        let migration =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../migrations/0007_consumer.up.sql"))?;
        let grants = migration.lines().filter_map(|line| line.strip_prefix("--   ")).collect::<Vec<_>>().join("\n");
        ensure!(grants.contains("GRANT EXECUTE"), "{grants}");
        let (_, place) = url.split_once('@').context("the user in the URL")?;
        let service = format!("postgres://service@{place}");
        let service = connect(&service).await?;
        ensure!(first_time(&service, "before the grants").await.is_err());
        owner.batch_execute(&grants.replace("billing", "service")).await?;
        ensure!(first_time(&service, "\u{e9}").await? && !first_time(&service, "\u{e9}:replay:x").await?, "{encoding}");
        ensure!(service.batch_execute("DELETE FROM waljet.inbox").await.is_err(), "the table is not the service's");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_ids_are_forgotten_in_batches_beside_new_ones() -> Result<()> {
    let rig = newest().await?;
    let url = consumer_database(&rig, "billing", "").await?;
    let (cleaner, client) = (connect(&url).await?, connect(&url).await?);
    // The newest one is 40 days old, as after a long pause.
    let old = "INSERT INTO waljet.inbox SELECT 'billing', n, now() - interval '40 days' - n * interval '1 hour'
               FROM generate_series(0, 200) n";
    client.batch_execute(old).await?;
    let forget = "SELECT waljet.forget('billing', interval '7 days', 20)";
    cleaner.batch_execute("BEGIN").await?;
    ensure!(cleaner.query_one(forget, &[]).await?.get::<_, i32>(0) == 20);
    // While that is not committed, events go on, and another cleaner takes other rows.
    client.batch_execute("SET lock_timeout = '2s'").await?;
    ensure!(first_time(&client, "new of another consumer").await?);
    client.batch_execute("DELETE FROM waljet.inbox WHERE event_id LIKE 'new%'").await?;
    let mut removed = client.query_one(forget, &[]).await?.get::<_, i32>(0);
    cleaner.batch_execute("COMMIT").await?;
    loop {
        let batch: i32 = client.query_one(forget, &[]).await?.get(0);
        removed += batch;
        if batch < 20 {
            break;
        }
    }
    // 7 days of 24 ids each stay, and the newest.
    let left: i64 = client.query_one("SELECT count(*) FROM waljet.inbox", &[]).await?.get(0);
    ensure!(left == 7 * 24 + 1 && removed == 200 - 7 * 24 - 20, "{left} are left, {removed} were removed");
    ensure!(!first_time(&client, "3").await? && first_time(&client, "199").await?);
    Ok(())
}

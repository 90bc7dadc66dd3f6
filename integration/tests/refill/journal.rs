//! When a relay has a journal, what it contains, and what `check` says about it.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, broker, edit_stream, found_warning, good, insert, nap, newest, remedy, run_cli, sql_on, until_true,
};
use waljet_testbed::STREAM;

use super::losses::{by_sequence, cut_power, lose_disk, until_journaled};
use crate::workers::url;

/// The condition that the journal has each sequence from 1 to a last one.
fn is_complete(last: u64) -> String {
    format!(
        "SELECT range_agg(int8range(first_sequence, last_sequence, '[]')) = '{{[1,{last}]}}' FROM waljet.journal_page"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_may_not_write_the_journal_publishes_and_begins_it_after_the_printed_grant() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN PASSWORD 'secret'").await?;
    ensure!(run_cli(&rig, &["init", "--grant-to", "relay"]).await?.code == 0);
    sql_on(&rig, "REVOKE ALL ON waljet.journal_page FROM relay").await?;
    rig.set("postgres.url", &url(&rig, "relay"))?;
    rig.start_relay()?;
    insert(&rig, 1..=5).await?;
    until_journaled(&rig, 5).await?;
    sql_on(&rig, &remedy(&rig, "may not read and write waljet.journal").await?).await?;
    insert(&rig, 6..=10).await?;
    until_true(&rig, &is_complete(10)).await.with_context(|| rig.log())?;
    let before = by_sequence(&rig.nats.url()).await?;
    cut_power(&rig.nats, 0.9).await?;
    until_journaled(&rig, 10).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_up_raises_the_floor_and_check_warns_if_the_stream_keeps_messages_longer() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "1s")?;
    rig.set("retention.interval", "1s")?;
    rig.up().await?;
    found_warning(&rig, "cleanup removes rows after 1s", "nats stream edit OUTBOX --max-age 1s").await?;
    insert(&rig, 1..=5).await?;
    let is_empty =
        "SELECT floor = 6 AND NOT EXISTS (TABLE outbox) AND NOT EXISTS (TABLE waljet.journal_page) FROM waljet.journal";
    until_true(&rig, is_empty).await.with_context(|| rig.log())?;

    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 6..=7).await?;
    lose_disk(&rig.nats).await?;
    rig.set("retention.keep", "1h")?;
    rig.set("nats.max_age", "1h")?;
    rig.init().await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    until_journaled(&rig, 7).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?.into_keys().collect::<Vec<_>>(), [6, 7]);
    ensure!(!good(&rig).await?.contains("cleanup removes rows") && !rig.log().contains("cannot be restored"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_says_which_setting_rules_out_a_refill() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    rig.set("publisher.mode", "lanes")?;
    ensure!(!good(&rig).await?.contains("cannot refill"));
    edit_stream(&rig.nats.url(), |config| config.max_messages_per_subject = 10).await?;
    ensure!(good(&rig).await?.contains("at the old sequences, because stream \"OUTBOX\" has a limit for each subject"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_rarely_asks_for_its_boundary_and_still_draws_the_next_one() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.interval", "100ms")?;
    rig.up().await?;
    until_true(&rig, "SELECT boundary IS NOT NULL FROM waljet.journal").await?;
    // After a boundary, a relay rests for a time that depends on the machine.
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    insert(&rig, 1..=2).await?;
    until_journaled(&rig, 2).await?;
    sql_on(&rig, "ALTER SYSTEM SET log_statement = 'all'").await?;
    sql_on(&rig, "SELECT pg_reload_conf()").await?;
    let questions = || rig.postgres.log().matches("SELECT floor, settled_to, boundary").count();
    // Fifty intervals.
    nap(5000).await;
    ensure!(questions() < 20, "{} questions", questions());
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    until_true(&rig, "SELECT settled_to = 2 FROM waljet.journal").await?;
    ensure!(questions() > 0, "the log does not show the question");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_journal_of_an_older_stream_is_built_from_its_messages() -> Result<()> {
        let mut rig = newest().await?;
        rig.set_raw("checkpoint.journal", "false")?;
        rig.up().await?;
        // More than a checkpoint waits for.
        waljet_testbed::large_transaction(&rig.postgres.url(), 70_000, 0).await?;
        until_journaled(&rig, 70_000).await?;
        ensure!(good(&rig).await?.contains("off, because checkpoint.journal is false"));
        rig.relay()?.terminate(LIMIT)?;
        rig.set_raw("checkpoint.journal", "true")?;
        rig.up().await?;
        insert(&rig, 1..=3).await?;
        until_true(&rig, &is_complete(70_003)).await.with_context(|| rig.log())?;
        let checked = good(&rig).await?;
        ensure!(checked.contains("can refill the stream; it has messages 1 to 70003"), "{checked}");

        rig.relay()?.terminate(LIMIT)?;
        lose_disk(&rig.nats).await?;
        rig.init().await?;
        rig.start_relay_with(&["run", "--catch-up"])?;
        until_journaled(&rig, 70_003).await?;
        ensure!(rig.log().contains("it has 70003 events again, at the old sequences"), "{}", rig.log());
        rig.compare().await?.check()
    }
}

//! Refills in an installation that is old enough to have removed rows.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, insert, newest, run_cli, sql_on, until_true};
use waljet_testbed::{Rig, wait_for};

use super::losses::{by_sequence, until_journaled};
use super::messages::refill_new_stream;

/// Stores ten events, which the journal reads back from the stream, and deletes the rows of the first four.
async fn with_events_from_before_the_journal() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set_raw("checkpoint.journal", "false")?;
    rig.up().await?;
    insert(&rig, 1..=9).await?;
    until_journaled(&rig, 9).await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.set_raw("checkpoint.journal", "true")?;
    rig.up().await?;
    insert(&rig, 10..=10).await?;
    until_true(&rig, "SELECT max(last_sequence) = 10 FROM waljet.journal_page").await?;
    sql_on(&rig, "DELETE FROM outbox WHERE (payload ->> 'version')::int <= 4").await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_were_read_back_count_as_the_relays_own() -> Result<()> {
    let mut rig = with_events_from_before_the_journal().await?;
    let with_rows = by_sequence(&rig.nats.url()).await?.split_off(&5);
    refill_new_stream(&mut rig, 6).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, with_rows, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_another_relay_their_sequences_are_not_given_up() -> Result<()> {
    let mut rig = with_events_from_before_the_journal().await?;
    let other = "INSERT INTO waljet.checkpoint (slot, system_id, timeline, confirmed_lsn, stream)
        SELECT 'other', system_id, timeline, confirmed_lsn, stream FROM waljet.checkpoint";
    sql_on(&rig, other).await?;
    refill_new_stream(&mut rig, 6).await?;
    ensure!(rig.log().contains("published 6 lost events again, at new sequences"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_rows_come_back_until_their_partition_is_dropped() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "1d")?;
    ensure!(run_cli(&rig, &["init", "--partitioned"]).await?.code == 0);
    // So the rows are in a partition that does not end during the test.
    sql_on(&rig, "ALTER TABLE outbox ALTER created_at SET DEFAULT now() + interval '1 hour'").await?;
    rig.start_relay()?;
    let clean_up = async || anyhow::Ok(run_cli(&rig, &["retention", "--yes"]).await?.code == 0);
    wait_for("the partitions", LIMIT, clean_up).await?;
    insert(&rig, 1..=5).await?;
    until_journaled(&rig, 5).await?;
    ensure!(clean_up().await?);
    refill_new_stream(&mut rig, 5).await?;
    assert_eq!(rig.stored().await?, 5, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_shrinks_when_a_job_of_the_user_deletes_rows() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "500ms")?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE payload ->> 'version' <> '5'").await?;
    until_true(&rig, "SELECT floor = 5 FROM waljet.journal").await?;
    sql_on(&rig, "DELETE FROM outbox").await?;
    until_true(&rig, "NOT EXISTS (TABLE waljet.journal_page)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn trimming_reads_only_ids_and_keeps_those_that_it_cannot_look_for() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    until_journaled(&rig, 5).await?;
    // The cleanup needs a snapshot, which the first checkpoints may lack.
    until_true(&rig, "SELECT snapshot IS NOT NULL FROM waljet.checkpoint").await?;
    // The cleanup takes these rows for young, while their pages are old enough.
    let prepare = "UPDATE outbox SET created_at = now() + interval '1 day';
        DELETE FROM outbox WHERE payload ->> 'version' = '1';
        CREATE ROLE cleaner LOGIN REPLICATION PASSWORD 'cleaner';
        GRANT USAGE ON SCHEMA waljet TO cleaner;
        GRANT ALL ON ALL TABLES IN SCHEMA waljet TO cleaner;
        GRANT DELETE, SELECT (id, seq, created_at, xid, ctid, xmin, tableoid) ON outbox TO cleaner";
    sql_on(&rig, prepare).await?;
    let url = rig.postgres.url();
    rig.set("postgres.url", &format!("postgres://cleaner:cleaner@{}", url.rsplit('@').next().unwrap_or_default()))?;
    rig.set("retention.keep", "0s")?;
    for _ in ["as published", "with a prefix"] {
        let output = run_cli(&rig, &["retention", "--yes"]).await?;
        ensure!(output.code == 0 && !output.err.contains("not trimmed"), "{}", output.err);
        until_true(&rig, "SELECT floor = 2 FROM waljet.journal").await?;
        rig.set("outbox.id_prefix", "shop-")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_found_after_each_change_of_the_id_prefix() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    for (prefix, version) in ["eu-", "", "shop-"].into_iter().zip(1..) {
        if version > 1 {
            rig.relay()?.terminate(LIMIT)?;
        }
        rig.set("outbox.id_prefix", prefix)?;
        rig.start_relay()?;
        insert(&rig, version..=version).await?;
        until_journaled(&rig, version.into()).await?;
    }
    let before = by_sequence(&rig.nats.url()).await?;
    rig.set("outbox.id_prefix", "new-")?;
    refill_new_stream(&mut rig, 3).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_row_does_not_keep_the_later_entries() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "500ms")?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    until_journaled(&rig, 1).await?;
    waljet_testbed::large_transaction(&rig.postgres.url(), 1100, 0).await?;
    until_journaled(&rig, 1101).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq > 1").await?;
    let is_small = "SELECT sum(length(entries)) < 100 AND min(first_sequence) = 1 AND max(last_sequence) = 1101
        FROM waljet.journal_page";
    until_true(&rig, is_small).await?;
    let replay = run_cli(&rig, &["replay", "--from-lsn", "0/0"]).await?;
    let said = replay.out + &replay.err;
    ensure!(said.contains("1 event would be") && said.contains("1100"), "{said}");
    Ok(())
}

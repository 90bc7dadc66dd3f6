//! What a refill stores: the same messages at the same sequences, made from the rows as they are now.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, broker, insert, newest, oldest, rig, run_cli, sql_on, until_true};
use waljet_testbed::{NatsCluster, NatsOptions, Pair, Rig, STREAM, wait_for};

use super::losses::{by_sequence, cut_power, lose_disk, until_journaled};

/// Takes the store of NATS away, and waits until the relay has refilled a new stream up to a sequence.
pub(super) async fn refill_new_stream(rig: &mut Rig, last: u64) -> Result<()> {
    ensure!(rig.relay()?.terminate(LIMIT)?.0.success(), "{}", rig.log());
    lose_disk(&rig.nats).await?;
    rig.init().await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    until_journaled(rig, last).await
}

/// Checks that a lost store comes back as it was.
async fn comes_back(rig: &mut Rig, last: u64) -> Result<()> {
    until_journaled(rig, last).await?;
    let before = by_sequence(&rig.nats.url()).await?;
    refill_new_stream(rig, last).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before, "{}", rig.log());
    ensure!(!rig.log().contains("refilled messages have a different subject"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_messages_come_back_without_a_command_in_each_mode() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("publisher.mode", "atomic")?;
    rig.init().await?;
    for (mode, last) in ["fast", "chain", "serial", "atomic"].into_iter().zip((30..).step_by(30)) {
        rig.set("publisher.mode", mode)?;
        rig.start_relay()?;
        insert(&rig, last - 29..=last).await?;
        until_journaled(&rig, last.into()).await?;
        let before = by_sequence(&rig.nats.url()).await?;
        cut_power(&rig.nats, 0.2).await?;
        until_journaled(&rig, last.into()).await?;
        let after = by_sequence(&rig.nats.url()).await?;
        ensure!(before.len() == after.len(), "{mode}: {}", rig.log());
        before.iter().zip(&after).for_each(|(before, after)| assert_eq!(before, after, "{mode}"));
        ensure!(rig.relay()?.terminate(LIMIT)?.0.success(), "{}", rig.log());
    }
    ensure!(rig.log().matches("the stream is refilled").count() == 4, "{}", rig.log());
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_is_refilled_only_after_the_printed_command() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    let before = by_sequence(&rig.nats.url()).await?;
    lose_disk(&rig.nats).await?;
    let init = run_cli(&rig, &["init"]).await?;
    ensure!(
        init.code == 0 && init.err.contains("to refill it with the lost events: waljet repair --yes"),
        "{}",
        init.err
    );
    assert_eq!(rig.relay()?.wait(LIMIT)?.code(), Some(4), "{}", rig.log());
    PrintedFault::find(&rig.log(), "refill-refused")?.says(&["the stream is new"]).hints(&["waljet repair --yes"]);
    assert_eq!(rig.stored().await?, 0);
    rig.start_relay_with(&["run", "--catch-up"])?;
    until_journaled(&rig, 10).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn several_tables_partitions_and_timers_come_back() -> Result<()> {
    let mut rig = newest().await?;
    let columns = "aggregate_type text, aggregate_id text, event_type text, payload jsonb";
    // One id has an index, and the other has none.
    sql_on(
        &rig,
        &format!(
            "CREATE TABLE numbered (id serial PRIMARY KEY, {columns}); CREATE TABLE named (id varchar(40), {columns})"
        ),
    )
    .await?;
    rig.set_raw("outbox.tables", "[{ table = 'numbered' }, { table = 'named' }]")?;
    ensure!(run_cli(&rig, &["init", "--partitioned"]).await?.code == 0);
    rig.start_relay()?;
    for n in 1..=5 {
        insert(&rig, n..=n).await?;
        let sql = format!(
            r#"INSERT INTO numbered VALUES (DEFAULT, 'parcel', '{n}', 'sent', '{n}');
            INSERT INTO named VALUES ('a "name", {{\{n}}}', 'mail', '{n}', 'sent', NULL);
            SELECT waljet.schedule('order.overdue', '{n}', now())"#
        );
        sql_on(&rig, &sql).await?;
    }
    comes_back(&mut rig, 20).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_events_of_a_backfill_come_back() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 1..=5).await?;
    ensure!(run_cli(&rig, &["init", "--backfill"]).await?.code == 0);
    rig.start_relay()?;
    insert(&rig, 6..=8).await?;
    comes_back(&mut rig, 8).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edited_dead_letter_comes_back_as_edited_and_the_events_behind_it_too() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let broken = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', E'line\\nbreak', '{}')";
    sql_on(&rig, broken).await?;
    insert(&rig, 1..=3).await?;
    until_true(&rig, "SELECT count(*) = 4 FROM waljet.dead_letter").await?;
    for command in
        [&["edit", "1", "--set", "event_type=repaired", "--reason", "it had no type"][..], &["retry", "1", "--yes"]]
    {
        let output = run_cli(&rig, &[&["dead-letters"], command].concat()).await?;
        ensure!(output.code == 0, "{}", output.err);
    }
    insert(&rig, 4..=4).await?;
    comes_back(&mut rig, 5).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?[&1].subject, "outbox.order.repaired");
    Ok(())
}

/// Erases data in each way that an operator has, and checks that a refill brings none of it back.
async fn keeps_erased(mut rig: Rig) -> Result<()> {
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    stream.purge().sequence(3).await?;
    stream.delete_message(5).await?;
    until_true(&rig, "SELECT floor = 3 AND deleted = '{[5,5]}' FROM waljet.journal")
        .await
        .with_context(|| rig.log())?;
    let erase = "UPDATE outbox SET payload = '{}' WHERE payload ->> 'version' = '6';
        DELETE FROM outbox WHERE payload ->> 'version' IN ('7', '10')";
    sql_on(&rig, erase).await?;
    refill_new_stream(&mut rig, 10).await?;
    insert(&rig, 11..=11).await?;
    until_journaled(&rig, 11).await?;
    let after = by_sequence(&rig.nats.url()).await?;
    assert_eq!(after.keys().copied().collect::<Vec<_>>(), [3, 4, 6, 8, 9, 11], "{}", rig.log());
    assert_eq!(after[&6].payload, "{}");
    until_true(&rig, "SELECT given_up #> '{0,events}' = '2' FROM waljet.journal").await?;
    ensure!(rig.log().contains("2 lost messages cannot be restored"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_erased_stays_erased_on_the_newest_servers() -> Result<()> {
    keeps_erased(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_rows_of_lost_messages_the_relay_ends_and_says_how_many_they_are() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE payload ->> 'version' IN ('8', '9')").await?;
    cut_power(&rig.nats, 0.5).await?;
    assert_eq!(rig.relay()?.wait(LIMIT)?.code(), Some(4), "{}", rig.log());
    PrintedFault::find(&rig.log(), "refill-refused")?
        .says(&["no rows for 2 of the lost messages"])
        .hints(&["waljet repair --yes"]);
    rig.start_relay_with(&["run", "--catch-up"])?;
    until_journaled(&rig, 10).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?.into_keys().collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6, 7, 10]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replicated_stream_is_refilled() -> Result<()> {
    let (mut rig, cluster) = tokio::try_join!(rig(|_| {}), NatsCluster::start(NatsOptions::new(&Pair::newest()?), 3))?;
    rig.use_broker(&cluster.url())?;
    rig.set_raw("nats.replicas", "3")?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    let before = by_sequence(&cluster.url()).await?;
    waljet_integration::jetstream_at(&cluster.url()).await?.delete_stream(STREAM).await?;
    rig.init().await?;
    wait_for("the refill", LIMIT, async || rig.log().contains("the stream is refilled"))
        .await
        .with_context(|| rig.log())?;
    assert_eq!(by_sequence(&cluster.url()).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_event_gets_the_sequence_of_a_lost_copy() -> Result<()> {
    for source in ["wal", "poll"] {
        let mut rig = newest().await?;
        rig.set("postgres.source", source)?;
        rig.up().await?;
        insert(&rig, 1..=5).await?;
        until_journaled(&rig, 5).await?;
        let replay = run_cli(&rig, &["replay", "--since", "1h", "--yes"]).await?;
        ensure!(replay.code == 0, "{}", replay.err);
        until_true(&rig, "SELECT deleted = '{[6,10]}' FROM waljet.journal").await.with_context(|| rig.log())?;
        cut_power(&rig.nats, 0.8).await?;
        insert(&rig, 6..=6).await?;
        until_journaled(&rig, 11).await?;
        assert_eq!(
            by_sequence(&rig.nats.url()).await?.into_keys().collect::<Vec<_>>(),
            [1, 2, 3, 4, 5, 11],
            "{source}"
        );
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn what_was_erased_stays_erased_on_the_oldest_servers() -> Result<()> {
        keeps_erased(oldest().await?).await
    }
}

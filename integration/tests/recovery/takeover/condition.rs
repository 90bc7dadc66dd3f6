//! `waljet init --backfill --where`.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, edit_stream, fails, found, repair, run_cli, run_cli_with, run_ends, sql_on, until_true,
};
use waljet_testbed::connect;

use super::{
    BACKFILL, FOR_POLLING, done, expire, has_published, interrupt_backfill, lose_slot, rows, run_for_a_moment, team,
    write, write_sent,
};

const AGAIN: &str = "waljet init --backfill --where 'published_at IS NULL'";

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_names_its_dead_letters() -> Result<()> {
    let rig = team("INSERT INTO outbox (topic, payload) VALUES ('mail.sent', '1')").await?;
    let backfill = run_cli(&rig, &BACKFILL).await?;
    let is_named = backfill.err.contains("1 dead letter; for the reasons: waljet dead-letters list");
    ensure!(backfill.code == 3 && is_named, "{}", backfill.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_the_stream_has_refused_does_not_count_as_lost() -> Result<()> {
    let mut rig = team("").await?;
    edit_stream(&rig.nats.url(), |stream| stream.max_message_size = 4096).await?;
    write(&rig, 1..=3).await?;
    sql_on(&rig, "INSERT INTO outbox (topic, payload) VALUES ('orders.placed', repeat('x', 5000))").await?;
    let backfill = run_cli(&rig, &BACKFILL).await?;
    ensure!(backfill.code == 3, "{}", backfill.err);
    run_for_a_moment(&mut rig).await?;

    // Like the backfill, a retry plans a sequence for the event, and the next start finds that sequence unused.
    rig.start_relay()?;
    rig.ready().await?;
    let retried = run_cli(&rig, &["dead-letters", "retry", "1", "--wait", "90s"]).await?;
    ensure!(retried.code == 1, "{}{}", retried.out, retried.err);
    rig.relay()?.terminate(LIMIT)?;
    write(&rig, 4..=4).await?;
    run_for_a_moment(&mut rig).await?;
    let log = rig.log();
    ensure!(log.contains("no event has to be restored") && !log.contains("the stream is refilled"), "{log}");
    has_published(&rig, 1..=4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_condition_changes_nothing() -> Result<()> {
    let rig = team("CREATE SEQUENCE counter").await?;
    for condition in [
        "",
        "sent_at IS NULL",
        "published_at",
        "true) OR (true",
        "true; DELETE FROM outbox",
        "true ORDER BY 1",
        "1 / (payload::int - 1019) = 0",
        "nextval('counter') > 0",
    ] {
        fails(&rig, &["init", "--backfill", "--where", condition], 2, "config-value").await?.says(&["public.outbox"]);
    }
    assert_eq!(run_cli(&rig, &["init", "--where", "true"]).await?.code, 2);
    let is_unchanged = "SELECT count(*) = 20 AND to_regnamespace('waljet') IS NULL
        AND NOT EXISTS (TABLE pg_publication) AND NOT EXISTS (TABLE pg_replication_slots) FROM outbox";
    until_true(&rig, is_unchanged).await?;
    done(&rig, &["init", "--backfill", "--where", "outbox.payload IN ('1003', '$$;\\') -- one row"]).await?;
    has_published(&rig, [1003]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_table_and_the_slot_of_another_database_get_their_own_hints() -> Result<()> {
    let mut rig = team("").await?;
    rig.set("outbox.table", "public.events")?;
    fails(&rig, &BACKFILL, 2, "config-value").await?.hints(&["outbox.table", "waljet config detect"]);

    rig.set("outbox.table", "public.outbox")?;
    sql_on(&rig, "CREATE DATABASE other").await?;
    let other = connect(&format!("postgres://postgres@127.0.0.1:{}/other", rig.postgres.port())).await?;
    other.batch_execute("SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
    for command in [&BACKFILL[..], &BACKFILL[..2]] {
        fails(&rig, command, 1, "slot-database").await?.says(&["\"other\""]).hints(&["postgres.slot"]);
    }
    rig.set("postgres.slot", "own")?;
    write(&rig, 1..=2).await?;
    done(&rig, &BACKFILL).await?;
    has_published(&rig, 1..=2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_same_command_continues_an_interrupted_backfill() -> Result<()> {
    for (source, change) in [("wal", ""), ("poll", FOR_POLLING)] {
        let mut rig = team(change).await?;
        rig.set("postgres.source", source)?;
        rig.set("postgres.on_gap", "catch-up")?;
        write(&rig, 1..=9).await?;
        interrupt_backfill(&mut rig).await?;
        run_ends(&mut rig, 4, "gap-pending").await?.hints(&[AGAIN]);
        for command in
            ["run --accept-gap", "repair --yes --accept-gap", "init", "init --backfill", "init --backfill --where true"]
        {
            fails(&rig, &Vec::from_iter(command.split(' ')), 4, "gap-pending").await?.hints(&[AGAIN]);
        }
        if !rig.polls() {
            fails(&rig, &["slot", "advance", "--to", "1/0", "--yes"], 4, "gap-pending").await?.hints(&[AGAIN]);
        }
        found(&rig, "gap-pending").await?.hints(&[AGAIN]);
        let status = run_cli(&rig, &["status"]).await?;
        ensure!(status.code == 4 && status.out.contains(AGAIN), "{}{}", status.out, status.err);

        // The poller has run once more.
        write_sent(&rig, 1020..=1022).await?;
        write(&rig, 10..=12).await?;
        done(&rig, &BACKFILL).await?;
        write(&rig, 13..=15).await?;
        run_for_a_moment(&mut rig).await?;
        has_published(&rig, 1..=15).await?;
        // The published rows still meet the condition.
        for command in [&BACKFILL[..], &BACKFILL[..2]] {
            assert_eq!(run_cli(&rig, command).await?.code, i32::from(!rig.polls()));
            has_published(&rig, 1..=15).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_move_repeats_nothing_that_waljet_or_the_poller_has_sent() -> Result<()> {
    for (has_journal, has_expired) in [(false, false), (true, true), (false, true)] {
        let mut rig = team("").await?;
        rig.set_raw("checkpoint.journal", &has_journal.to_string())?;
        write(&rig, 1..=3).await?;
        done(&rig, &BACKFILL).await?;
        write(&rig, 4..=6).await?;
        rig.start_relay()?;
        let shows_all = "SELECT bool_and(pg_visible_in_snapshot(o.xmin::text::xid8, snapshot::pg_snapshot))
            FROM outbox o, waljet.checkpoint";
        until_true(&rig, shows_all).await?;
        rig.relay()?.terminate(LIMIT)?;
        write_sent(&rig, 1020..=1022).await?;
        write(&rig, 7..=9).await?;
        fails(&rig, &BACKFILL, 1, "catch-up-unfinished").await?.hints(&["waljet slot drop --yes", AGAIN]);
        lose_slot(&rig).await?;
        if has_expired {
            expire(&rig).await?;
        }
        if has_expired && !has_journal {
            fails(&rig, &BACKFILL, 4, "rows-in-doubt").await?.says(&["3 rows"]).hints(&[&format!("=publish {AGAIN}")]);
            assert_eq!(run_cli_with(&rig, &[("WALJET_POSTGRES__IN_DOUBT", "publish")], &BACKFILL).await?.code, 0);
        } else {
            done(&rig, &BACKFILL).await?;
        }
        run_for_a_moment(&mut rig).await?;
        has_published(&rig, if has_expired { 7..=9 } else { 1..=9 }).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_backfill_can_follow_the_first_run() -> Result<()> {
    for source in ["wal", "poll"] {
        let mut rig = team(FOR_POLLING).await?;
        rig.set("postgres.source", source)?;
        write(&rig, 3..=4).await?;
        done(&rig, &super::SKIP).await?;
        write(&rig, 1..=2).await?;
        run_for_a_moment(&mut rig).await?;
        done(&rig, &["verify"]).await?;
        if !rig.polls() {
            lose_slot(&rig).await?;
        }
        done(&rig, &BACKFILL).await?;
        has_published(&rig, 1..=4).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_condition_applies_to_each_table_after_the_last_transaction_of_the_poller() -> Result<()> {
    let mut rig = team("CREATE TABLE second (LIKE outbox INCLUDING ALL)").await?;
    rig.set_raw("outbox.tables", r#"[{ table = "second", columns = { subject = "topic", aggregate_id = "key" } }]"#)?;
    write(&rig, 1..=3).await?;
    sql_on(&rig, &format!("{}; {}", rows(4..=5), rows(1000..=1002)).replace("outbox", "second")).await?;
    let poller = connect(&rig.postgres.url()).await?;
    poller.batch_execute("BEGIN; UPDATE second SET published_at = now() WHERE payload::int >= 1000").await?;
    rig.start_relay_with(&BACKFILL)?;
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity WHERE query LIKE 'SELECT virtualtransaction%'";
    until_true(&rig, waits).await?;
    poller.batch_execute("COMMIT").await?;
    ensure!(rig.relay()?.wait(LIMIT)?.success(), "{}", rig.log());
    lose_slot(&rig).await?;
    repair(&rig, &[]).await?;
    has_published(&rig, 1..=5).await
}

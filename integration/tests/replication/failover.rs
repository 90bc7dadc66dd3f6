//! Slots that standbys copy (PostgreSQL 17 and later).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::DiscardPolicy;
use tokio_postgres::Client;
use waljet_integration::{
    LIMIT, commit_singly, confirmed, edit_stream, make_standby, newest, next_phase, not_ready_for, unrelated_wal,
    until_true, walsender,
};
use waljet_testbed::{
    Pair, Postgres, PostgresOptions, Rig, SLOT, STREAM, Workload, WorkloadOptions, connect, wait_for,
};

use super::stored;

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_keeps_a_failover_slot_moving() -> Result<()> {
    let mut rig = newest().await?;
    failover_slot(&mut rig).await?;
    let client = connect(&rig.postgres.url()).await?;
    let row = client.query_one("SELECT failover FROM pg_replication_slots WHERE slot_name = $1", &[&SLOT]).await?;
    ensure!(row.get::<_, bool>(0), "the slot is not marked for failover");
    for _ in 0..3 {
        let before = confirmed(&client).await?;
        unrelated_wal(&client, 1).await?;
        let moved = async || Ok::<_, anyhow::Error>(confirmed(&client).await? > before + 1_000_000);
        wait_for("the slot to follow unrelated WAL", LIMIT, moved).await?;
    }
    Ok(())
}

async fn failover_slot(rig: &mut Rig) -> Result<()> {
    started(rig, &["init", "--failover"]).await
}

async fn started(rig: &mut Rig, init: &[&str]) -> Result<()> {
    let output = rig.waljet(init).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    rig.start_relay()?;
    rig.ready().await
}

/// A primary with a relay and 50 stored events, and its standby.
async fn primary_and_standby() -> Result<(Rig, Postgres)> {
    primary_and_standby_of(&["init", "--failover"], "postgres").await
}

async fn primary_and_standby_of(init: &[&str], store: &str) -> Result<(Rig, Postgres)> {
    let mut rig = newest().await?;
    rig.set("checkpoint.store", store)?;
    let standby = Postgres::start(PostgresOptions::new(&Pair::newest()?)).await?;
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", rig.postgres.port(), standby.port());
    rig.set("postgres.url", &format!("postgres://postgres@{hosts}/postgres"))?;
    make_standby(&rig, &standby).await?;
    started(&mut rig, init).await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 50).await?;
    rig.settle(LIMIT).await?;
    Ok((rig, standby))
}

/// The same, where the standby has it all, and a copy of the slot.
async fn primary_and_copy() -> Result<(Rig, Postgres)> {
    let (rig, standby) = primary_and_standby().await?;
    let client = connect(&rig.postgres.url()).await?;
    // Only after the slot exists: without one, the standby checks less and less often.
    standby.set(&[("sync_replication_slots", "on")]).await?;
    let copy = connect(&standby.url()).await?;
    let sql = "SELECT synced AND NOT temporary FROM pg_replication_slots WHERE slot_name = $1";
    wait_for("the standby's copy of the slot", LIMIT, async || {
        // The copy is kept once the slot has reached a position that the standby can decode from.
        client.execute("SELECT pg_log_standby_snapshot()", &[]).await?;
        let row = copy.query_opt(sql, &[&SLOT]).await?.context("there is no copy yet")?;
        Ok::<_, anyhow::Error>(row.get::<_, bool>(0))
    })
    .await?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    replayed(&copy, &end).await?;
    Ok((rig, standby))
}

/// A slot that no standby copies is gone with the primary, and whoever makes a new one makes it at the end of the WAL.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_was_recreated_after_a_failover_is_a_gap_that_the_table_closes() -> Result<()> {
    let (mut rig, standby) = primary_and_standby_of(&["init"], "postgres").await?;
    let printed = String::from_utf8_lossy(&rig.waljet(&["check"]).await?.stdout).into_owned();
    ensure!(
        printed.contains("there is a standby without a copy of slot \"waljet\": a failover loses the slot"),
        "{printed}"
    );
    rig.relay()?.terminate(LIMIT)?;
    let primary = connect(&rig.postgres.url()).await?;
    commit_singly(&primary, 10).await?;
    let end: String = primary.query_one("SELECT pg_current_wal_insert_lsn()::text", &[]).await?.get(0);
    replayed(&connect(&standby.url()).await?, &end).await?;
    let client = fail_over(&rig, &standby).await?;
    wait_for("the new primary to take writes", LIMIT, async || {
        Ok::<_, anyhow::Error>(!client.query_one("SELECT pg_is_in_recovery()", &[]).await?.try_get::<_, bool>(0)?)
    })
    .await?;
    client.execute("SELECT pg_create_logical_replication_slot($1, 'pgoutput')", &[&SLOT]).await?;
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.log().contains("[slot-moved]"), "{exit}: {}", rig.log());
    rig.start_relay_with(&["run", "--catch-up"])?;
    commit_singly(&client, 10).await?;
    all_once(&rig, &standby, 70).await
}

/// Nothing is written, and nobody asks the primary for what the standby waits for.
#[tokio::test(flavor = "multi_thread")]
async fn on_an_idle_primary_heartbeats_make_a_standby_keep_its_copy_of_the_slot() -> Result<()> {
    let (mut rig, standby) = primary_and_standby().await?;
    rig.set("postgres.heartbeat", "1s")?;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    standby.set(&[("sync_replication_slots", "on")]).await?;
    let copy = connect(&standby.url()).await?;
    let sql = "SELECT synced AND NOT temporary AND invalidation_reason IS NULL FROM pg_replication_slots WHERE slot_name = $1";
    wait_for("the standby's lasting copy of the slot", LIMIT, async || {
        Ok::<_, anyhow::Error>(copy.query_opt(sql, &[&SLOT]).await?.is_some_and(|row| row.get::<_, bool>(0)))
    })
    .await?;
    let client = fail_over(&rig, &standby).await?;
    commit_singly(&client, 50).await?;
    all_once(&rig, &standby, 100).await
}

/// The server sends nothing that the standby does not have. That does not count as silence, and does not block the server's shutdown.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_events_wait_for_is_named_and_holds_up_no_shutdown() -> Result<()> {
    let (rig, standby) = primary_and_copy().await?;
    // With this timeout, a blocked shutdown takes longer than the test waits.
    rig.postgres.set(&[("synchronized_standby_slots", "standby"), ("wal_sender_timeout", "10min")]).await?;
    standby.stop_fast().await?;
    let client = connect(&rig.postgres.url()).await?;
    not_ready_for(&rig, "[slot-waits-for-standby]").await?;
    let check = rig.waljet(&["check"]).await?;
    let printed = String::from_utf8_lossy(&check.stdout).into_owned();
    ensure!(printed.contains("nobody reads the standby's slot standby"), "{printed}");
    commit_singly(&client, 50).await?;
    rig.postgres.stop_fast().await?;
    ensure!(rig.stored().await? == 50, "an event was published that the standby does not have");
    rig.postgres.start_again().await?;
    standby.start_again().await?;
    stored(&rig, 100).await?;
    rig.ready().await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_slot_is_a_failover_slot_if_events_are_to_wait_for_a_standby() -> Result<()> {
    let rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("SELECT pg_create_physical_replication_slot('standby')").await?;
    rig.postgres.set(&[("synchronized_standby_slots", "standby")]).await?;
    for (command, has_patroni) in [(&["init", "--backfill"][..], false), (&["init"], false), (&["init"], true)] {
        client.batch_execute(if has_patroni { "SET application_name = 'Patroni'" } else { "" }).await?;
        let output = rig.waljet(command).await?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        let sql = "SELECT failover FROM pg_replication_slots WHERE slot_name = $1";
        ensure!(client.query_one(sql, &[&SLOT]).await?.get::<_, bool>(0) != has_patroni, "{command:?}");
        waljet_integration::slot_free(&rig).await?;
        client.batch_execute(&format!("SELECT pg_drop_replication_slot('{SLOT}')")).await?;
        client.batch_execute("DELETE FROM waljet.checkpoint").await?;
    }
    Ok(())
}

/// Otherwise a failover could lose the dead letter, although the copy of the slot is already past its event.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_waits_for_a_standby_whose_slot_name_is_quoted() -> Result<()> {
    let (mut rig, standby) = primary_and_standby().await?;
    rig.relay()?.terminate(LIMIT)?;
    rig.postgres.set(&[("synchronized_standby_slots", "\"standby\"")]).await?;
    let client = connect(&rig.postgres.url()).await?;
    let invalid = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', E'a\\nb')";
    client.batch_execute(invalid).await?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    until_true(&rig, &format!("(SELECT restart_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = 'standby')"))
        .await?;
    standby.stop_fast().await?;
    rig.start_relay()?;
    let waits = async || rig.log().contains("have not received the dead letter");
    wait_for("the relay to wait for the standby", LIMIT, waits).await.with_context(|| rig.log())
}

async fn replayed(standby: &Client, end: &String) -> Result<()> {
    let sql = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn";
    let caught_up = async || Ok::<_, anyhow::Error>(standby.query_one(sql, &[end]).await?.get::<_, bool>(0));
    wait_for("the standby to replay", LIMIT, caught_up).await
}

/// Ends the primary permanently, and promotes the standby.
async fn fail_over(rig: &Rig, standby: &Postgres) -> Result<Client> {
    rig.postgres.kill().await?;
    let client = connect(&standby.url()).await?;
    client.execute("SELECT pg_promote()", &[]).await?;
    Ok(client)
}

async fn all_once(rig: &Rig, standby: &Postgres, events: u64) -> Result<()> {
    stored(rig, events).await?;
    rig.ready().await?;
    let comparison = waljet_testbed::Comparison::read(&standby.url(), &rig.nats.url(), STREAM).await?;
    comparison.check()?;
    assert_eq!(comparison.committed, events);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_continues_at_a_promoted_standby_from_its_copy_of_the_slot() -> Result<()> {
    let (rig, standby) = primary_and_copy().await?;
    let client = fail_over(&rig, &standby).await?;
    commit_singly(&client, 50).await?;
    all_once(&rig, &standby, 100).await?;
    // The slot and the checkpoint advance there, too.
    let sql = "SELECT (pg_current_wal_lsn() - '0/0')::bigint";
    let end: i64 = client.query_one(sql, &[]).await?.try_get(0)?;
    wait_for("the slot to follow on the new timeline", LIMIT, async || {
        Ok::<_, anyhow::Error>(confirmed(&client).await? >= end)
    })
    .await?;
    let row = client.query_one("SELECT timeline::int FROM waljet.checkpoint WHERE slot = $1", &[&SLOT]).await?;
    assert_eq!(row.try_get::<_, i32>(0)?, 2);
    Ok(())
}

/// The standby copies the slot separately from the WAL, which contains the checkpoint's row.
#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_that_did_not_reach_the_promoted_standby_is_no_gap() -> Result<()> {
    let (mut rig, standby) = primary_and_copy().await?;
    rig.relay()?.kill()?;
    let client = fail_over(&rig, &standby).await?;
    let older = "UPDATE waljet.checkpoint SET confirmed_lsn = confirmed_lsn - 3000";
    assert_eq!(client.execute(older, &[]).await?, 1);
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 50).await?;
    all_once(&rig, &standby, 100).await?;
    ensure!(rig.log().contains("did not receive the last checkpoint"), "{}", rig.log());

    // Beyond the switch nobody else can have confirmed anything.
    rig.relay()?.terminate(LIMIT)?;
    commit_singly(&client, 10).await?;
    client.execute(older, &[]).await?;
    rig.start_relay()?;
    let status = rig.relay()?.wait(LIMIT)?;
    ensure!(status.code() == Some(4) && rig.log().contains("[slot-moved]"), "{status}: {}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_reads_a_standby_does_not_take_the_primarys_checkpoint_for_its_own() -> Result<()> {
    let (mut rig, standby) = primary_and_standby().await?;
    let primary = connect(&rig.postgres.url()).await?;
    let copy = connect(&standby.url()).await?;
    // A slot of the standby's own that has the name of the primary's.
    let create = copy.execute("SELECT pg_create_logical_replication_slot($1, 'pgoutput')", &[&SLOT]);
    let snapshots = async {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            primary.execute("SELECT pg_log_standby_snapshot()", &[]).await.ok();
        }
    };
    tokio::select! {
        created = create => created.context("create the standby's slot")?,
        () = snapshots => 0,
    };
    // The primary's relay stores these in its own stream, and its checkpoint row is replicated to the standby.
    commit_singly(&primary, 50).await?;
    stored(&rig, 100).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    let end: String = primary.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
    replayed(&copy, &end).await?;

    let context = async_nats::jetstream::new(async_nats::connect(rig.nats.url()).await?);
    let other = async_nats::jetstream::stream::Config {
        name: "OTHER".into(),
        subjects: vec!["other.>".into()],
        ..Default::default()
    };
    let stream = context.create_stream(other).await?;
    rig.set("postgres.url", &standby.url())?;
    rig.set("nats.stream", "OTHER")?;
    rig.set("route.subject", "other.{event_type}")?;
    rig.start_relay()?;
    rig.ready().await?;
    let published = wait_for("what the standby's slot holds to be published", LIMIT, async || {
        Ok::<_, anyhow::Error>(stream.get_info().await?.state.messages == 50)
    });
    published.await.with_context(|| rig.log())?;
    ensure!(rig.log().contains("continuing without a stored checkpoint"), "{}", rig.log());
    Ok(())
}

/// Where the walsender waits for the standby, nothing is in the stream that the new primary does not have.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_dies_under_load_leaves_nothing_behind_in_the_stream() -> Result<()> {
    let (rig, standby) = primary_and_copy().await?;
    rig.postgres.set(&[("synchronized_standby_slots", "standby")]).await?;
    let load = |url: String| Workload::start(WorkloadOptions { rate: Some(300.0), ..WorkloadOptions::new(url) });
    let workload = load(rig.postgres.url()).await?;
    next_phase(&rig, &workload, 600).await?;
    // The setting holds from the next connection on at the latest.
    let client = connect(&rig.postgres.url()).await?;
    client.execute("SELECT pg_terminate_backend($1)", &[&(walsender(&client).await? as i32)]).await?;
    // The first of these events may still come from the old connection.
    next_phase(&rig, &workload, 0).await?;
    next_phase(&rig, &workload, 600).await?;
    let client = fail_over(&rig, &standby).await?;
    workload.stop().await;
    let before: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    wait_for("the new primary to take writes", LIMIT, async || {
        Ok::<_, anyhow::Error>(!client.query_one("SELECT pg_is_in_recovery()", &[]).await?.try_get::<_, bool>(0)?)
    })
    .await?;
    let workload = load(standby.url()).await?;
    wait_for("the relay to continue there", LIMIT, async || {
        Ok::<_, anyhow::Error>(rig.stored().await? > u64::try_from(before)? + 50)
    })
    .await
    .with_context(|| rig.log())?;
    workload.stop().await;
    let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    println!("{before} events on the old primary, {committed} in all");
    all_once(&rig, &standby, u64::try_from(committed)?).await
}

/// What the standby had not received is lost with the primary, and the stream has it.
#[tokio::test(flavor = "multi_thread")]
async fn events_that_the_new_primary_never_had_are_a_gap_that_is_named() -> Result<()> {
    let (mut rig, standby) = primary_and_copy().await?;
    stop_receiving(&standby).await?;
    let primary = connect(&rig.postgres.url()).await?;
    commit_singly(&primary, 20).await?;
    rig.settle(LIMIT).await?;
    fail_over(&rig, &standby).await?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(exit.code() == Some(4) && log.contains("[wal-behind]"), "{exit}: {log}");
    let error = log.lines().rfind(|line| line.starts_with("error: ")).context("an error")?;
    ensure!(error.contains("on timeline 1") && error.contains("on timeline 2"), "{error}");
    // A restart does not accept the gap.
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(4) && rig.stored().await? == 70, "{exit}: {}", rig.log());
    // The operator's decision does, here in the configuration.
    rig.set("postgres.on_gap", "catch-up")?;
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&connect(&standby.url()).await?, 5).await?;
    wait_for("the events of the new primary", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? == 75)).await
}

async fn stop_receiving(standby: &Postgres) -> Result<()> {
    standby.set(&[("primary_conninfo", "")]).await?;
    let copy = connect(&standby.url()).await?;
    wait_for("the standby to stop receiving", LIMIT, async || {
        Ok::<_, anyhow::Error>(copy.query_opt("SELECT FROM pg_stat_wal_receiver", &[]).await?.is_none())
    })
    .await
}

/// Promotes a standby that has 50 of the 51 stored events.
async fn without_the_slot_and_the_last_event(store: &str) -> Result<(Rig, Postgres, Client)> {
    let (rig, standby) = primary_and_standby_of(&["init"], store).await?;
    let primary = connect(&rig.postgres.url()).await?;
    let end: String = primary.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?;
    replayed(&connect(&standby.url()).await?, &end).await?;
    stop_receiving(&standby).await?;
    commit_singly(&primary, 1).await?;
    rig.settle(LIMIT).await?;
    let client = fail_over(&rig, &standby).await?;
    Ok((rig, standby, client))
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failover_without_the_slot_and_the_last_event_the_named_command_completes_the_stream() -> Result<()> {
    let (mut rig, standby, client) = without_the_slot_and_the_last_event("postgres").await?;
    // Both the running relay and a restarted one name the command, while services keep writing.
    for repairs in [false, true] {
        commit_singly(&client, 10).await?;
        let exit = rig.relay()?.wait(LIMIT)?;
        let log = rig.log();
        let hint = log.lines().rfind(|line| line.trim_start().starts_with("hint: ")).unwrap_or_default();
        let command = hint.split("waljet ").nth(1).unwrap_or_default();
        ensure!(exit.code() == Some(4) && command.starts_with("repair --yes"), "{exit}: {log}");
        if repairs {
            waljet_integration::repair(&rig, &[]).await?;
        }
        rig.start_relay()?;
    }
    rig.ready().await?;
    commit_singly(&client, 10).await?;
    stored(&rig, 81).await?;
    let comparison = waljet_testbed::Comparison::read(&standby.url(), &rig.nats.url(), STREAM).await?;
    // The event that the database lost stays in the stream.
    ensure!((comparison.committed, comparison.unexpected) == (80, 1), "{comparison}");
    waljet_testbed::Comparison { unexpected: 0, ..comparison }.check_by_key()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_slot_after_such_a_failover_is_not_taken_for_the_old_one() -> Result<()> {
    let (mut rig, _standby, client) = without_the_slot_and_the_last_event("nats").await?;
    rig.relay()?.wait(LIMIT)?;
    commit_singly(&client, 10).await?;
    rig.init().await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 61).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_that_is_killed_after_such_a_failover_does_not_count_as_finished() -> Result<()> {
    let (mut rig, _standby, client) = without_the_slot_and_the_last_event("nats").await?;
    rig.relay()?.wait(LIMIT)?;
    commit_singly(&client, 10).await?;
    // The stream is full, so the catch-up creates its slot and stores nothing.
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (51, DiscardPolicy::New)).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    wait_for("the catch-up", LIMIT, async || rig.log().contains("catching up from the table")).await?;
    rig.relay()?.kill()?;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 61).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_can_be_advanced_and_the_table_cleaned_up_on_a_promoted_standby() -> Result<()> {
    let (mut rig, standby) = primary_and_copy().await?;
    rig.relay()?.terminate(LIMIT)?;
    let client = fail_over(&rig, &standby).await?;
    commit_singly(&client, 10).await?;
    let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
    let advanced = rig.waljet(&["slot", "advance", "--to", &end, "--yes"]).await?;
    ensure!(advanced.status.success(), "{advanced:?}");
    rig.set("retention.keep", "0s")?;
    rig.start_relay()?;
    commit_singly(&client, 5).await?;
    stored(&rig, 55).await?;
    wait_for("an empty table", LIMIT, async || {
        let cleaned = rig.waljet(&["retention", "--yes"]).await?;
        ensure!(cleaned.status.success(), "{cleaned:?}");
        Ok(client.query("SELECT FROM outbox", &[]).await?.is_empty())
    })
    .await?;
    assert_eq!(rig.stored().await?, 55);
    Ok(())
}

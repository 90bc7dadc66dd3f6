//! No command and no hint leaves a slot that nobody reads, and none on another host goes unreported.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{
    LIMIT, fails, good, insert, make_standby, newest, remedy, run_cli, sql_on, stored, until_true,
};
use waljet_testbed::{Pair, Postgres, PostgresOptions, Rig, connect, wait_for};

const UNREAD: &str = "nobody reads slot \"waljet\" on";

/// The standby has the files of the primary's slots, as a former primary does, and as Patroni copies them.
async fn add_standby(rig: &mut Rig, role: &str) -> Result<(Postgres, Client)> {
    let standby = Postgres::start(PostgresOptions::new(&Pair::newest()?)).await?;
    make_standby(rig, &standby).await?;
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", standby.port(), rig.postgres.port());
    rig.set("postgres.url", &format!("postgres://{role}@{hosts}/postgres"))?;
    let client = connect(&standby.url()).await?;
    Ok((standby, client))
}

async fn replayed(rig: &Rig) -> Result<()> {
    let all = "replay_lsn >= pg_current_wal_flush_lsn() AND application_name <> 'waljet'";
    until_true(rig, &format!("EXISTS (SELECT FROM pg_stat_replication WHERE {all})")).await
}

/// Opens the session by which Patroni shows itself.
async fn patroni(server: &Postgres) -> Result<Client> {
    let client = connect(&server.url()).await?;
    client.batch_execute("SET application_name = 'Patroni heartbeat'").await?;
    Ok(client)
}

async fn succeeds(rig: &Rig, args: &[&str]) -> Result<String> {
    let printed = run_cli(rig, args).await?;
    ensure!(printed.code == 0, "{args:?}: {}{}", printed.out, printed.err);
    Ok(printed.out + &printed.err)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_a_former_primary_is_reported_until_a_copy_replaces_it() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN").await?;
    succeeds(&rig, &["init", "--failover", "--grant-to", "relay"]).await?;
    let (standby, client) = add_standby(&mut rig, "relay").await?;
    // Patroni does not advance a failover slot.
    let _sessions = (patroni(&rig.postgres).await?, patroni(&standby).await?);
    ensure!(remedy(&rig, "Patroni is connected").await?.contains("ignore_slots: [{name: waljet,"));
    let unread = format!("{UNREAD} 127.0.0.1:{}", standby.port());
    ensure!(run_cli(&rig, &["status"]).await?.out.contains(&unread));
    client.batch_execute(remedy(&rig, &unread).await?.rsplit(": ").next().context("a statement")?).await?;
    ensure!(remedy(&rig, "has no usable copy").await?.contains("sync_replication_slots = on"));

    rig.start_relay()?;
    standby.set(&[("sync_replication_slots", "on")]).await?;
    wait_for("the copy", LIMIT, async || {
        sql_on(&rig, "SELECT pg_log_standby_snapshot()").await?;
        anyhow::Ok(client.query_opt("SELECT FROM pg_replication_slots WHERE NOT temporary", &[]).await?.is_some())
    })
    .await?;
    let checked = good(&rig).await?;
    ensure!(checked.contains("has a copy of slot") && !checked.contains(UNREAD), "{checked}");
    standby.stop_fast().await?;
    remedy(&rig, "it is not known whether").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_is_named_and_its_copy_is_no_alarm_while_it_advances() -> Result<()> {
    const ENTRY: &str = r#" slots: {waljet: {type: logical, database: "postgres", plugin: pgoutput}}"#;
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN").await?;
    let _session = patroni(&rig.postgres).await?;
    let before_init = remedy(&rig, "cannot see its configuration").await?;
    ensure!(before_init.starts_with("list the slot in ignore_slots now; after waljet init"), "{before_init}");
    ensure!(succeeds(&rig, &["init", "--grant-to", "relay"]).await?.contains(ENTRY));
    let (standby, client) = add_standby(&mut rig, "relay").await?;
    let checked = good(&rig).await?;
    ensure!(checked.contains(UNREAD) && !checked.contains("Patroni"), "{checked}");

    let _sessions = (patroni(&rig.postgres).await?, patroni(&standby).await?);
    let checked = good(&rig).await?;
    ensure!(checked.contains(ENTRY) && !checked.contains(UNREAD) && !checked.contains("failover loses"), "{checked}");

    for _ in 0..3 {
        sql_on(&rig, "SELECT pg_switch_wal(); CHECKPOINT").await?;
    }
    sql_on(&rig, "SELECT pg_replication_slot_advance('waljet', pg_current_wal_lsn())").await?;
    replayed(&rig).await?;
    client.batch_execute("CHECKPOINT").await?;
    remedy(&rig, UNREAD).await?;
    client.batch_execute("SELECT pg_replication_slot_advance('waljet', pg_last_wal_replay_lsn())").await?;
    ensure!(!good(&rig).await?.contains(UNREAD));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hints_of_init_on_a_standby_lead_to_one_slot_there() -> Result<()> {
    let mut rig = newest().await?;
    let (standby, _) = add_standby(&mut rig, "postgres").await?;
    rig.set("postgres.url", &standby.url())?;
    for key in ["checkpoint.store", "dead_letter.store"] {
        fails(&rig, &["init"], 1, "postgres-standby").await?.hints(&[key]);
        rig.set(key, "nats")?;
    }
    fails(&rig, &["init"], 1, "postgres-standby").await?.hints(&["init --print on the primary, but not the step"]);
    let plan = run_cli(&rig, &["init", "--print"]).await?.out;
    let plan: Vec<&str> = plan.lines().filter(|line| !line.contains("pg_create_logical_replication_slot")).collect();
    sql_on(&rig, &format!("{}\nDROP PUBLICATION waljet", plan.join("\n"))).await?;
    replayed(&rig).await?;
    fails(&rig, &["init"], 1, "postgres-standby").await?.hints(&["on the primary: CREATE"]).fix(&rig).await?;
    replayed(&rig).await?;

    let busy_primary =
        wait_for("the slot", LIMIT, async || sql_on(&rig, "SELECT pg_log_standby_snapshot()").await.map(|()| false));
    tokio::select! {
        done = rig.init() => done?,
        ended = busy_primary => ended?,
    }
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical')").await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_names_the_slot_that_a_failed_step_or_a_change_to_polling_leaves() -> Result<()> {
    let mut rig = newest().await?;
    let refuse_grants = "CREATE ROLE relay LOGIN;
        CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql
            AS 'BEGIN ASSERT NOT EXISTS (TABLE pg_replication_slots); END';
        CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()";
    sql_on(&rig, refuse_grants).await?;
    let failed = run_cli(&rig, &["init", "--grant-to", "relay"]).await?;
    ensure!(failed.code == 1 && failed.err.contains("another program): waljet slot drop --yes"), "{}", failed.err);

    sql_on(&rig, "DROP EVENT TRIGGER refuse").await?;
    rig.set("postgres.source", "poll")?;
    let left = "a polling relay does not read it; drop it (a slot may hold the only copy of unsent events";
    ensure!(succeeds(&rig, &["init"]).await?.contains(left) && run_cli(&rig, &["status"]).await?.out.contains(left));
    succeeds(&rig, &["slot", "drop", "--yes"]).await?;
    ensure!(!run_cli(&rig, &["status"]).await?.out.contains(left));
    Ok(())
}

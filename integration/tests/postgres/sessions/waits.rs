//! Whoever waits for a new slot says for whom, answers probes, and leaves nothing on the server when it is stopped.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, insert, newest, not_ready, run_cli, slot_free, sql_on, stored, until_true};
use waljet_testbed::{Program, ProgramOptions, Rig, connect, wait_for};

/// Opens a transaction in another database, and returns how messages name it.
async fn batch_job(rig: &Rig) -> Result<(Client, String)> {
    let url =
        format!("host=127.0.0.1 port={} user=postgres dbname=template1 application_name=job", rig.postgres.port());
    let job = connect(&url).await?;
    let pid: i32 = job.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    job.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    Ok((job, format!("a transaction of pid {pid} (job) at 127.0.0.1 in database ")))
}

/// Starts a command, and waits until it prints a text.
async fn waiting(rig: &Rig, command: &str, text: &str) -> Result<Program> {
    let log = rig.log_path().with_file_name(format!("{}.log", fastrand::u64(..)));
    let program = Program::start(ProgramOptions { log, ..rig.program_options(&Vec::from_iter(command.split(' '))) })?;
    wait_for(text, LIMIT, async || program.log().contains(text)).await.with_context(|| program.log())?;
    Ok(program)
}

/// Stops each command while it waits for its slot.
async fn interrupt(rig: &Rig, commands: &[&str]) -> Result<()> {
    let (job, name) = batch_job(rig).await?;
    for command in commands {
        let mut program = waiting(rig, command, &name).await?;
        if ["serve", "run --catch-up"].contains(command) {
            ensure!(not_ready(rig, &name, LIMIT).await?.contains("SELECT pg_terminate_backend("));
            let status = async || anyhow::Ok(run_cli(rig, &["status"]).await?.out.contains(&name));
            wait_for("the status to name the job", LIMIT, status).await?;
        }
        program.terminate(LIMIT)?;
        until_true(rig, "NOT EXISTS (SELECT FROM pg_replication_slots)").await.context(command.to_string())?;
    }
    Ok(job.batch_execute("COMMIT").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_way_to_a_new_slot_names_the_transaction_and_is_cancelled_by_a_signal() -> Result<()> {
    let mut rig = newest().await?;
    interrupt(&rig, &["init", "slot create", "init --backfill", "run --catch-up", "repair --yes"]).await?;
    insert(&rig, 1..=3).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    stored(&rig, 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_that_is_stopped_during_its_wait_loses_no_event() -> Result<()> {
    let mut rig = newest().await?;
    interrupt(&rig, &["serve"]).await?;
    insert(&rig, 1..=3).await?;
    rig.start_relay_with(&["serve"])?;
    stored(&rig, 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_init_names_the_first_and_creates_the_slot_when_that_is_stopped() -> Result<()> {
    let rig = newest().await?;
    let (job, name) = batch_job(&rig).await?;
    let mut first = waiting(&rig, "init", &name).await?;
    let mut second = waiting(&rig, "init", "another waljet init is running in this database: pid").await?;
    first.terminate(LIMIT)?;
    wait_for("its own attempt", LIMIT, async || second.log().contains("waiting to create slot")).await?;
    job.batch_execute("COMMIT").await?;
    ensure!(second.wait(LIMIT)?.success() && second.log().contains("created  slot"), "{}", second.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tables_of_consumers_are_created_only_after_another_init_has_ended() -> Result<()> {
    let rig = newest().await?;
    let (job, name) = batch_job(&rig).await?;
    let mut first = waiting(&rig, "init", &name).await?;
    let mut second = waiting(&rig, "init --consumer", "another waljet init is running in this database: pid").await?;
    until_true(&rig, "to_regclass('waljet.consumer') IS NULL").await?;
    // The first command gets its slot only if the waiting one has no transaction with an id.
    job.batch_execute("COMMIT").await?;
    ensure!(first.wait(LIMIT)?.success() && second.wait(LIMIT)?.success(), "{}{}", first.log(), second.log());
    until_true(&rig, "to_regclass('waljet.consumer') IS NOT NULL").await
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_starts_name_each_other_and_one_takes_over_the_setup() -> Result<()> {
    let rig = newest().await?;
    let (job, name) = batch_job(&rig).await?;
    let mut first = waiting(&rig, "serve", &name).await?;
    let mut second = waiting(&rig, "serve", "another set-up of waljet serve is running in this database: pid").await?;

    // The hint takes the lock from the first one, which must not continue without it.
    let log = second.log();
    let hint = log.find("SELECT pg_terminate").and_then(|start| log.get(start..)?.split(';').next());
    sql_on(&rig, hint.context("there is no hint")?).await?;
    wait_for("the loss of the lock", LIMIT, async || first.log().contains("keep the lock for setting up")).await?;
    job.batch_execute("COMMIT").await?;
    insert(&rig, 1..=3).await?;
    stored(&rig, 3).await.with_context(|| first.log() + &second.log())?;
    ensure!(first.ended()?.is_none() && second.ended()?.is_none(), "{}{}", first.log(), second.log());
    rig.compare().await?.check()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_command_gives_up_after_two_minutes_and_a_relay_keeps_its_attempt() -> Result<()> {
        let mut rig = newest().await?;
        rig.up().await?;
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;
        sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
        insert(&rig, 1..=3).await?;
        let (job, name) = batch_job(&rig).await?;
        let relay = waiting(&rig, "run --catch-up", &name).await?;
        let mut command = waiting(&rig, "slot create --slot other", &name).await?;
        let exit = command.wait(2 * LIMIT)?;
        ensure!(exit.code() == Some(1) && command.log().contains("[slot-blocked]"), "{}", command.log());
        job.batch_execute("COMMIT").await?;
        stored(&rig, 3).await?;
        ensure!(!relay.log().contains("starts again"), "{}", relay.log());
        Ok(())
    }
}

//! Somebody else publishes to the configured stream, too.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, broker, insert, messages_in, newest, run_cli, sql_on, status, stored, stream_config};
use waljet_testbed::{Pair, Postgres, PostgresOptions, connect, wait_for};

use super::{EVENT, database, says, shell};

const SETTINGS: [&str; 2] = ["set nats.stream to a new name", "route.subject to a new prefix"];

#[tokio::test(flavor = "multi_thread")]
async fn a_new_installation_is_led_to_a_stream_of_its_own_and_the_first_relay_continues() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    terminal.run("waljet init")?;
    let mut first = terminal.start("waljet run")?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 1).await?;
    let far = Postgres::start(PostgresOptions { fresh_initdb: true, ..PostgresOptions::new(&Pair::newest()?) }).await?;
    connect(&far.url()).await?.batch_execute("CREATE DATABASE postgres2").await?;

    let same_server = [("check", 3), ("init", 0)];
    let other_server = [("check", 3), ("init", 4), ("run", 4), ("status", 4), ("repair", 4), ("repair --yes", 4)];
    for (name, url, source, commands) in [
        ("near", database(&rig, "near").await?, "wal", &same_server[..]),
        ("near_polled", database(&rig, "near_polled").await?, "poll", &same_server[1..]),
        ("far", far.url(), "wal", &other_server[..]),
        ("far_polled", format!("{}2", far.url()), "poll", &[("init", 4)][..]),
    ] {
        let waljet = format!(
            "WALJET_ADMIN__LISTEN=off WALJET_POSTGRES__SOURCE={source} DATABASE_URL={url} waljet --slot {name}"
        );
        for (command, exit) in commands {
            let output = says(&terminal, &format!("{waljet} {command}"), *exit, &SETTINGS)?;
            ensure!(!output.contains("--yes --accept-gap"), "{name}, {command}: {output}");
        }
        let waljet = format!("WALJET_NATS__STREAM={name} WALJET_ROUTE__SUBJECT='{name}.{{event_type}}' {waljet}");
        terminal.run(&format!("{waljet} init"))?;
        connect(&url).await?.batch_execute(EVENT).await?;
        if name == "near_polled" {
            // The first `init` could not rule out an earlier relay of this database, and has stored a gap.
            says(&terminal, &format!("{waljet} run"), 4, &["waljet repair --yes"])?;
            terminal.run(&format!("{waljet} repair --yes"))?;
        }
        let second = terminal.start(&format!("{waljet} run"))?;
        let arrived = wait_for(name, LIMIT, async || anyhow::Ok(messages_in(&rig, name).await?.len() == 1)).await;
        ensure!(arrived.is_ok(), "{name}: {}", second.log());
    }
    first.terminate(LIMIT)?;
    first.start_again()?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_hint_takes_the_subjects_of_others_from_a_stream() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    terminal.run("waljet init")?;
    let broker = broker(&rig).await?;
    for (subjects, variables, exit, hint) in [
        ("crm.>", "", 3, "--subjects='crm.>,outbox.>'"),
        ("crm.> outbox.> replies.>", "WALJET_NATS__INBOX_PREFIX=replies", 3, "--subjects='crm.>,outbox.>'"),
        ("crm.> outbox.>", "", 0, "a stream of its own"),
        ("crm.> outbox.>", "WALJET_NATS__STREAM=OTHER", 3, "choose another prefix"),
    ] {
        let mut config = stream_config("");
        config.subjects = subjects.split(' ').map(str::to_owned).collect();
        broker.update_stream(config).await?;
        let output = says(&terminal, &format!("{variables} waljet check"), exit, &[hint])?;
        ensure!(!output.contains("--subjects='outbox.>'"), "{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_the_ways_out_of_the_serial_mode_unless_that_is_configured() -> Result<()> {
    let mut rig = newest().await?;
    let broker = broker(&rig).await?;
    broker.create_stream(stream_config("outbox.>")).await?;
    for (configured, mode, is_named) in
        [("auto", "serial", true), ("serial", "serial", false), ("lanes", "lanes", false)]
    {
        rig.set("publisher.mode", configured)?;
        rig.up().await?;
        broker.publish("outbox.other", "{}".into()).await?.await?;
        insert(&rig, 1..=1).await?;
        wait_for(mode, LIMIT, async || anyhow::Ok(status(&rig).await?["sink"]["mode"] == mode)).await?;
        let output = run_cli(&rig, &["status"]).await?.out;
        let ways = ["allow_batched", "publisher.mode = \"lanes\""];
        assert_eq!(ways.map(|way| output.contains(way)), [is_named; 2], "{output}");
        rig.relay()?.terminate(LIMIT)?;
    }
    Ok(())
}

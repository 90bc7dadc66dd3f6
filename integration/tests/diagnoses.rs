//! A diagnosis names the real cause, `check` tests what the manual demands, and a hint leads to what works.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::{Config, DiscardPolicy, Source};
use waljet_integration::{
    LIMIT, PrintedFault, broker, edit_stream, fails, follow_hint, found, found_warning, good, insert, newest,
    not_ready, rig, run_cli, run_cli_with, settings, sql_on, until_true,
};
use waljet_testbed::{Pooler, STREAM, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn init_names_polling_to_a_team_without_replication() -> Result<()> {
    let mut rig = rig(|options| settings(options, &[("wal_level", "replica")])).await?;
    sql_on(&rig, "CREATE ROLE app LOGIN; ALTER DATABASE postgres OWNER TO app").await?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "app@"))?;
    let refused = fails(&rig, &["init", "--with", "dispatch"], 1, "postgres-privilege").await?;
    let variable =
        refused.hint.split([' ', ';']).find_map(|word| word.split_once('=').filter(|_| word.starts_with("WALJET_")));
    let env = [variable.with_context(|| refused.hint.clone())?];

    // Each command names the next one, with the same parts.
    let mut command = "init --with dispatch".to_owned();
    for expected in ["check --with dispatch", "run --with dispatch"] {
        let printed = run_cli_with(&rig, &env, &command.split(' ').collect::<Vec<_>>()).await?;
        let text = printed.out + &printed.err;
        ensure!(printed.code == 0, "{text}");
        command = text.split_once("next: waljet ").context("no next command")?.1.trim().to_owned();
        assert_eq!(command, expected);
    }
    Ok(())
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_cannot_write_is_not_blamed_on_the_subjects_and_fails_the_check() -> Result<()> {
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::process::CommandExt;

    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=20).await?;
    rig.settle(LIMIT).await?;
    // A limit for the size of its files stands for a full disk.
    let (pid, owner) = (format!("--pid={}", rig.nats.pid().context("no broker")?), rig.nats.store_dir().metadata()?);
    let mut limit = std::process::Command::new("prlimit");
    ensure!(limit.args([&pid, "--fsize=1"]).uid(owner.uid()).gid(owner.gid()).status()?.success());
    insert(&rig, 21..=25).await?;
    wait_for("a fault of publishing", LIMIT, async || {
        let status = waljet_integration::status(&rig).await?;
        anyhow::Ok(status["sink"]["fault"].is_object())
    })
    .await?;
    not_ready(&rig, "", LIMIT).await?;
    let checked = wait_for("check to report it", LIMIT, async || {
        let printed = run_cli(&rig, &["check"]).await?;
        anyhow::Ok((printed.code == 3).then_some(printed.out))
    });
    let checked = checked.await?;
    assert!(checked.contains("the running relay stores no events"), "{checked}");
    assert!(!rig.log().contains("stream-subjects"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_finds_a_full_stream_without_a_relay() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    edit_stream(&rig.nats.url(), |stream| (stream.max_messages, stream.discard) = (1, DiscardPolicy::New)).await?;
    good(&rig).await?;
    broker(&rig).await?.publish("outbox.a.b", "{}".into()).await?.await?;
    found(&rig, "stream-full").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer"]
async fn check_finds_a_dispatcher_behind_a_pooler() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.source", "poll")?;
    let check = ["check", "--with", "dispatch"];
    run_cli(&rig, &["init", "--with", "dispatch"]).await?;
    assert_eq!(run_cli(&rig, &check).await?.code, 0);
    // The first pooler refuses the dispatcher's login, and the second one accepts it.
    for ignored in ["extra_float_digits", "extra_float_digits,options"] {
        let pooler = Pooler::ignoring(&rig.postgres, &["postgres"], ignored).await?;
        rig.set("postgres.url", &format!("postgres://postgres@127.0.0.1:{}/postgres", pooler.port()))?;
        let printed = run_cli(&rig, &check).await?;
        PrintedFault::find(&printed.out, "dispatch-pooler").context(ignored)?.hints(&["dispatch.databases"]);
        assert_eq!(printed.code, 3);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_streams_that_skip_sequences_by_design() -> Result<()> {
    const GAP: &str = "treat that as data loss";
    let mut rig = newest().await?;
    run_cli(&rig, &["init", "--with", "dispatch"]).await?;
    for (name, filter_subject) in [("WHOLE", None), ("PART", Some("outbox.order.>".to_owned()))] {
        let mirror = Some(Source { name: STREAM.to_owned(), filter_subject, ..Source::default() });
        broker(&rig).await?.create_stream(Config { name: name.to_owned(), mirror, ..Config::default() }).await?;
    }
    rig.set("dispatch.streams", "WHOLE")?;
    assert!(!good(&rig).await?.contains(GAP));
    rig.set("dispatch.streams", "PART")?;
    found_warning(&rig, GAP, "without a filter").await?;

    rig.set("dispatch.streams", "WHOLE")?;
    edit_stream(&rig.nats.url(), |stream| stream.max_messages_per_subject = 5).await?;
    assert!(!good(&rig).await?.contains(GAP), "nobody reads the stream");
    assert!(run_cli(&rig, &["check", "--with", "dispatch"]).await?.out.contains(GAP));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_slot_for_the_same_table_and_stream_is_rejected_until_the_first_is_dropped() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    good(&rig).await?;
    rig.set("postgres.slot", "second")?;
    found(&rig, "second-relay").await?.says(&["\"waljet\"", "public.outbox"]).hints(&["slot drop --yes --slot waljet"]);
    fails(&rig, &["init", "--backfill"], 1, "second-relay").await?;
    fails(&rig, &["run", "--catch-up"], 3, "second-relay").await?;
    until_true(&rig, "SELECT array_agg(slot_name) = '{waljet}' AND NOT bool_or(active) FROM pg_replication_slots")
        .await?;
    rig.set("nats.stream", "SHADOW")?;
    assert!(!run_cli(&rig, &["check"]).await?.out.contains("second-relay"));

    rig.set("nats.stream", STREAM)?;
    for command in [&["slot", "drop", "--yes", "--slot", "waljet"][..], &["init", "--backfill"]] {
        let printed = run_cli(&rig, command).await?;
        ensure!(printed.code == 0, "{}", printed.err);
    }
    good(&rig).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_settings_and_keys_that_lose_events() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.source", "poll")?;
    rig.init().await?;
    found_warning(&rig, "fsync is off", "fsync = on").await?;
    let cascade = "CREATE TABLE orders (id text PRIMARY KEY);
        ALTER TABLE outbox ADD FOREIGN KEY (aggregate_id) REFERENCES orders ON DELETE CASCADE";
    for (change, warning) in [
        ("CREATE ROLE shop; ALTER ROLE shop SET synchronous_commit = off", "synchronous_commit is off"),
        ("ALTER DATABASE postgres SET synchronous_commit = off", "synchronous_commit is off"),
        (cascade, "deletes its rows"),
    ] {
        sql_on(&rig, change).await?;
        follow_hint(&rig, warning).await?;
        assert!(!good(&rig).await?.contains(warning), "{change}");
    }
    Ok(())
}

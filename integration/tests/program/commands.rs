//! Commands that people type while a relay runs, and what they must report.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{
    LIMIT, commit_singly, found, good, insert, newest, oldest, run_cli, run_cli_with, server_time, slot_free, sql_on,
};
use waljet_testbed::{Rig, connect, wait_for};

/// Starts a relay that removes rows as soon as they are stored.
async fn cleaning_up() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", "0s")?;
    rig.set("retention.interval", "100ms")?;
    rig.up().await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_can_be_looked_at_while_the_relay_needs_its_stream_for_itself() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("publisher.mode", "chain")?;
    rig.up().await?;
    insert(&rig, 1..=5).await?;
    rig.settle(LIMIT).await?;
    let shown = run_cli(&rig, &["replay", "--since", "1h"]).await?;
    ensure!(
        shown.code == 2 && shown.out.contains("events        5") || shown.out.contains("events  5"),
        "{}{}",
        shown.out,
        shown.err
    );
    ensure!(
        shown.err.starts_with("not possible while the relay runs: ") && shown.err.contains("stop the relay"),
        "{}",
        shown.err
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_says_how_many_events_have_lost_their_rows() -> Result<()> {
    let rig = cleaning_up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let since = server_time(&client).await?;
    commit_singly(&client, 300).await?;
    wait_for("the rows to be cleaned up", LIMIT, async || {
        Ok::<_, anyhow::Error>(client.query_one("SELECT count(*) FROM outbox", &[]).await?.get::<_, i64>(0) == 0)
    })
    .await?;
    let shown = run_cli(&rig, &["replay", "--since", &since, "--from", "table", "--json"]).await?;
    let report: Value = serde_json::from_str(&shown.out).with_context(|| shown.err.clone())?;
    ensure!(report["events"] == 0 && report["removed"] == 300, "{report}");
    let shown = run_cli(&rig, &["replay", "--since", &since, "--from", "table"]).await?;
    ensure!(
        shown.out.contains("300 events whose rows are gone") && shown.out.contains("waljet seek --time"),
        "{}",
        shown.out
    );
    let until = server_time(&client).await?;
    for (flag, value, removed) in [
        ("--until", until.as_str(), Some(300)),
        ("--until", &since, None),
        ("--aggregate", "single/s1", Some(6)),
        ("--aggregate", "other/s1", None),
    ] {
        let shown = run_cli(&rig, &["replay", flag, value, "--json"]).await?;
        let report: Value = serde_json::from_str(&shown.out).context(shown.err)?;
        ensure!(
            report["removed"].as_u64() == removed && report["rows_removed"] == removed.is_some(),
            "{flag} {value}: {report}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_mentions_removed_rows_that_it_cannot_count() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("headers.aggregate_type", "false")?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE seq = 1").await?;
    let shown = run_cli(&rig, &["replay", "--aggregate", "order/1"]).await?;
    ensure!(shown.out.contains("an unknown number of events"), "{}{}", shown.out, shown.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_without_rows_does_not_count_0_of_0() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    sql_on(&rig, "DELETE FROM outbox; SELECT pg_drop_replication_slot('waljet')").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    let ended = async || rig.log().contains("there was nothing to publish");
    wait_for("the end of the catch-up", LIMIT, ended).await.with_context(|| rig.log())?;
    ensure!(!rig.log().contains("0 of 0") && !rig.log().contains("\"of\":0"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_slot_use_one_name_for_the_wal_that_is_kept() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    for args in [&["status"][..], &["slot", "show", "--sample", "0s"]] {
        let shown = run_cli(&rig, args).await?;
        ensure!(shown.out.contains("WAL kept"), "{args:?}: {}{}", shown.out, shown.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clean_up_can_be_looked_at_while_the_relay_does_it() -> Result<()> {
    let rig = cleaning_up().await?;
    insert(&rig, 1..=3).await?;
    wait_for("the preview", LIMIT, async || {
        let shown = run_cli(&rig, &["retention"]).await?;
        // Before the first checkpoint, it is not known which rows are stored.
        ensure!(shown.code == 0, "{}", shown.err);
        Ok::<_, anyhow::Error>(shown.out.contains("public.outbox"))
    })
    .await?;
    let client = connect(&rig.postgres.url()).await?;
    wait_for("the rows to go", LIMIT, async || {
        Ok::<_, anyhow::Error>(client.query_one("SELECT count(*) FROM outbox", &[]).await?.get::<_, i64>(0) == 0)
    })
    .await?;
    let shown = run_cli(&rig, &["retention"]).await?;
    ensure!(shown.code == 0, "{}", shown.err);
    let done = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(done.code == 1 && done.err.contains("the running relay cleans up by itself"), "{}", done.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_may_not_delete_what_it_is_to_clean_up_is_found_by_check() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, "CREATE ROLE relay LOGIN").await?;
    let init = run_cli(&rig, &["init", "--grant-to", "relay"]).await?;
    ensure!(init.code == 0, "{}", init.err);
    let url = rig.postgres.url().replace("postgres@", "relay@");
    rig.set("postgres.url", &url)?;
    good(&rig).await?;
    rig.set("retention.mode", "delete")?;
    let reported = found(&rig, "postgres-privilege").await?.says(&["lacks DELETE on table public.outbox"]);
    // It still publishes events.
    rig.start_relay()?;
    rig.ready().await?;
    reported.hints(&["GRANT DELETE ON \"public\".\"outbox\" TO \"relay\";"]);
    sql_on(&rig, "GRANT DELETE ON outbox TO relay").await?;
    good(&rig).await?;
    sql_on(&rig, "REVOKE DELETE ON waljet.dead_letter FROM relay").await?;
    let out = run_cli(&rig, &["check"]).await?.out;
    ensure!(out.contains("GRANT") && out.contains("waljet.dead_letter"), "{out}");
    rig.set("retention.mode", "partitions")?;
    found(&rig, "postgres-privilege").await?.hints(&["ALTER TABLE \"public\".\"outbox\" OWNER TO \"relay\";"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_in_the_environment_brings_its_own_password() -> Result<()> {
    let mut options = waljet_integration::options(&waljet_testbed::Pair::newest()?)?;
    options.postgres.auth = waljet_testbed::Auth::Scram("admins".to_owned());
    let mut rig = Rig::start(options).await?;
    let url = rig.postgres.url();
    sql_on(&rig, "CREATE ROLE relay LOGIN PASSWORD 'relays'").await?;
    let file = rig.config().with_file_name("password");
    std::fs::write(&file, "relays\n")?;
    rig.set("postgres.url", &url.replace("postgres:admins@", "relay@"))?;
    rig.set("postgres.password_file", &file.display().to_string())?;
    let init = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", &url)], &["init", "--grant-to", "relay"]).await?;
    ensure!(init.code == 0, "{}", init.err);
    good(&rig).await.map(drop)
}

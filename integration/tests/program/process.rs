//! The relay as a process: its end, its connections, how it appears among the server's standbys, and its clock.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{
    CONFIRMED, END, LIMIT, found_warning, good, insert, load, newest, next_phase, position, rig, settings, status,
    stored, walsender,
};
use waljet_testbed::{Program, Rig, connect, wait_for};

use crate::postgres::start_another;

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_under_load_drains_and_a_second_signal_ends_it_at_once() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let workload = load(&rig, 400.0).await?;
    for _ in 0..5 {
        next_phase(&rig, &workload, 200).await?;
        let exit = rig.relay()?.terminate(LIMIT)?.0;
        ensure!(exit.code() == Some(0), "{exit}: {}", rig.log());
        rig.relay()?.start_again()?;
        rig.ready().await?;
        // At most a part of the interrupted transaction is sent again, and it is found stored.
        let events = status(&rig).await?["events"].clone();
        ensure!(events["skipped"].as_u64() < Some(50) && events["duplicate"] == 0, "{events}");
    }
    workload.stop().await;
    rig.settle(LIMIT).await?;

    rig.set("shutdown.drain_timeout", "10m")?;
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay()?;
    rig.ready().await?;
    rig.nats.freeze().await?;
    insert(&rig, 1..=3).await?;
    let pending = async || Ok::<_, anyhow::Error>(status(&rig).await?["window"]["events"] == 3);
    wait_for("events to be pending", LIMIT, pending).await?;
    let drained = |rig: &Rig| rig.log().matches("a second signal aborts").count();
    let before = drained(&rig);
    rig.relay()?.signal(libc::SIGTERM)?;
    wait_for("the relay to drain", LIMIT, async || drained(&rig) > before).await?;
    assert!(rig.relay()?.ended()?.is_none(), "it did not wait for what is pending");
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.code() == Some(1) && rig.log().contains("[aborted]"), "{exit}: {}", rig.log());
    rig.nats.thaw().await?;
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    // The last three share a key with the load, whose versions are higher.
    let comparison = rig.compare().await?;
    ensure!((comparison.lost, comparison.duplicated, comparison.unexpected) == (0, 0, 0), "{comparison}");
    Ok(())
}

/// Asks a relay one question, and returns the exit code.
async fn probed(rig: &Rig, listen: &str, question: &str) -> Result<Option<i32>> {
    let args = ["status", "--probe", question];
    Ok(rig.waljet_with(&[("WALJET_ADMIN__LISTEN", listen)], &args).await?.status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_update_finds_the_new_relay_standing_by_and_then_at_work() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let (_new, admin) = start_another(&rig, &[])?;
    let listen = format!("127.0.0.1:{}", admin.port());
    let says_yes = async |question: &str| {
        let found = probed(&rig, &listen, question).await?;
        ensure!(found == Some(0), "{question}: {found:?}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the new relay to stand by", LIMIT, async || says_yes("standby").await).await?;
    says_yes("live").await?;
    ensure!(probed(&rig, &listen, "ready").await? == Some(3), "it has no slot");
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.code() == Some(0), "{exit}: {}", rig.log());
    let at_work = async || Ok::<_, anyhow::Error>(probed(&rig, &listen, "ready").await? == Some(0));
    wait_for("the new relay to work", LIMIT, at_work).await
}

/// Connections of the relay to PostgreSQL, and walsenders among them.
async fn connections(rig: &Rig) -> Result<(i64, i64)> {
    let sql = "SELECT count(*), count(*) FILTER (WHERE backend_type = 'walsender') FROM pg_stat_activity
               WHERE application_name = 'waljet'";
    let row = connect(&rig.postgres.url()).await?.query_one(sql, &[]).await?;
    Ok((row.try_get(0)?, row.try_get(1)?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_has_two_connections_and_a_waiting_one_no_walsender() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let both = async || {
        let found = connections(&rig).await?;
        ensure!(found == (2, 1), "{found:?}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the connections of the checks to be closed", LIMIT, both).await?;
    let standbys: Vec<Program> = (0..3).map(|_| rig.second_relay()).collect::<Result<_>>()?;
    wait_for("the others to wait", LIMIT, async || standbys.iter().all(|relay| relay.log().contains("slot-active")))
        .await?;
    let mut most = (0, 0);
    for _ in 0..20 {
        // Sample often: a connection may exist for only a moment.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let found = connections(&rig).await?;
        most = (found.0.max(most.0), found.1.max(most.1));
    }
    // Now and then, each of them also tests its logins for SQL and for replication.
    ensure!(most.0 <= 2 + 3 * 3, "{most:?}");
    let settled = async || {
        let found = connections(&rig).await?;
        ensure!(found.1 == 1, "{found:?}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("one walsender to be left", LIMIT, settled).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_commits_would_wait_for_is_warned_about() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    rig.postgres.set(&[("synchronous_standby_names", "standby, waljet")]).await?;
    let warning = "matches this relay's application_name \"waljet\": commits may wait for it";
    found_warning(&rig, warning, "set another application_name").await?;
    rig.postgres.set(&[("synchronous_standby_names", "")]).await?;
    ensure!(!good(&rig).await?.contains("commits may wait"));
    Ok(())
}

/// Writes some WAL ten times a second until it fails.
async fn write_on(client: &Client) -> Result<()> {
    loop {
        client.batch_execute("SELECT pg_logical_emit_message(false, 'x', repeat('x', 30000))").await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_about_to_lose_its_wal_is_reported_beforehand_and_never_dropped() -> Result<()> {
    let mut rig = rig(|options| {
        settings(options, &[("max_slot_wal_keep_size", "8MB"), ("max_wal_size", "2MB"), ("min_wal_size", "2MB")]);
        options.postgres.initdb.push("--wal-segsize=1".into());
    })
    .await?;
    rig.init().await?;
    let checked = good(&rig).await?;
    ensure!(checked.contains("8 MB; a relay that is further behind loses its slot"), "{checked}");
    rig.start_relay()?;
    rig.ready().await?;
    rig.nats.freeze().await?;
    insert(&rig, 1..=1).await?;
    let held = position(&rig, CONFIRMED).await?;
    let client = connect(&rig.postgres.url()).await?;
    for _ in 0..4 {
        client.batch_execute("SELECT pg_logical_emit_message(false, 'x', repeat('x', 900000))").await?;
        client.batch_execute("SELECT pg_switch_wal()").await?;
    }
    client.batch_execute("CHECKPOINT").await?;
    wait_for("the running relay to show it", LIMIT, async || {
        let slot = status(&rig).await?["postgres"]["slot"].clone();
        let retained = slot["retained_bytes"].as_u64().unwrap_or(0);
        ensure!(slot["wal_status"] == "extended" && retained > 2_000_000, "{slot}");
        ensure!(slot["safe_wal_size"].as_u64().is_some_and(|safe| safe < 8 << 20), "{slot}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    // WAL is written all the time, so the moment of the sample does not matter.
    let shown = tokio::select! {
        shown = rig.waljet(&["slot", "show", "--sample", "2s", "--json"]) => shown?,
        failed = write_on(&client) => return failed,
    };
    let slot: serde_json::Value = serde_json::from_slice(&shown.stdout)?;
    let growth = |key: &str| slot["growth"][key].as_u64().unwrap_or(0);
    ensure!(growth("wal_bytes_per_second") > 30_000 && growth("retained_bytes_per_second") > 30_000, "{slot}");
    ensure!((1..200).contains(&growth("seconds_to_limit")), "{slot}");
    ensure!(position(&rig, CONFIRMED).await? <= position(&rig, END).await? && held > 0);
    rig.relay()?.kill()?;
    rig.nats.thaw().await?;
    let free = async || Ok::<_, anyhow::Error>(walsender(&client).await.is_err());
    wait_for("the slot to be free", LIMIT, free).await?;
    found_warning(&rig, "wal_status is extended: the slot is lost after", "raise max_slot_wal_keep_size").await?;
    ensure!(rig.log().contains("the slot is close to its limit"), "{}", rig.log());
    // Without a limit, the slot is still `extended`, but PostgreSQL never invalidates it.
    rig.postgres.set(&[("max_slot_wal_keep_size", "-1")]).await?;
    let checked = good(&rig).await?;
    ensure!(checked.contains("wal_status extended") && !checked.contains("lost after"), "{checked}");
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await
}

/// Moves the wall clock of the process that it is loaded into by what a file says, in seconds.
const SHIM: &str = r#"
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *t) {
    int result = syscall(SYS_clock_gettime, id, t);
    const char *path = getenv("WALL_CLOCK_FILE");
    if (id == CLOCK_REALTIME && path) {
        FILE *file = fopen(path, "r");
        long offset = 0;
        if (file) {
            if (fscanf(file, "%ld", &offset) == 1) t->tv_sec += offset;
            fclose(file);
        }
    }
    return result;
}
"#;

/// Builds the shim. The file with the offset is in the same folder.
fn shim(rig: &Rig) -> Result<(PathBuf, PathBuf)> {
    let folder = rig.config().parent().context("a folder")?.to_owned();
    let (source, library, offset) = (folder.join("clock.c"), folder.join("clock.so"), folder.join("offset"));
    std::fs::write(&source, SHIM)?;
    std::fs::write(&offset, "0")?;
    // A C compiler exists, because it links the tests.
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().context("run cc")?;
    ensure!(built.success(), "cc ended with {built}");
    Ok((library, offset))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wall_clock_that_jumps_by_hours_disturbs_nothing() -> Result<()> {
    let rig = rig(|options| settings(options, &[("wal_sender_timeout", "5s")])).await?;
    rig.init().await?;
    let (library, offset) = shim(&rig)?;
    let mut options = rig.program_options(&["run"]);
    options.env.push(("LD_PRELOAD".into(), library.into()));
    options.env.push(("WALL_CLOCK_FILE".into(), offset.clone().into()));
    let relay = Program::start(options)?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    let pid = walsender(&client).await?;
    let mut versions = 1;
    for hours in [2_i64, -2, 0] {
        std::fs::write(&offset, (hours * 3600).to_string())?;
        // The times that the relay shows prove that its clock has jumped.
        let clock = "SELECT extract(epoch FROM clock_timestamp())::bigint";
        wait_for("the relay's clock to jump", LIMIT, async || {
            let now: i64 = client.query_one(clock, &[]).await?.get(0);
            let shown = status(&rig).await?["postgres"]["refreshed_unix_seconds"].as_i64().unwrap_or(0);
            ensure!((shown - now - hours * 3600).abs() < 60, "it shows {shown}, the time is {now}");
            Ok::<_, anyhow::Error>(true)
        })
        .await
        .with_context(|| relay.log())?;
        for _ in 0..8 {
            // The time is the condition here: what is due in it must happen, and nothing else.
            tokio::time::sleep(Duration::from_millis(250)).await;
            insert(&rig, versions..=versions).await?;
            stored(&rig, u64::from(versions)).await?;
            versions += 1;
            ensure!(rig.get("/readyz").await?.status == 200, "{hours} h: {}", relay.log());
        }
        ensure!(walsender(&client).await? == pid, "{hours} h: {}", relay.log());
    }
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

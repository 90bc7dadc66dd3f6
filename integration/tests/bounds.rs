//! Bounds: memory, log, WAL and time, whatever the servers do.
//!
//! The tests are small by default. The same at full size: `WALJET_FREEZE_SECONDS=60`, `WALJET_OTHER_WAL_MB=500`,
//! `WALJET_LARGE_ROWS=1000000`, `WALJET_LOST_ACKS=1000000`, `WALJET_PARKED=90000`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use waljet_integration::{confirmed, newest, options, position, status, unrelated_wal, walsender};
use waljet_testbed::{
    Direction, Mode, Pair, Proxy, Rig, Workload, WorkloadOptions, connect, large_transaction, wait_for,
};

use crate::common::bounds::{LIMIT, memory_kib, size};
use crate::dead_letters::wait_for_dead_letters;

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_frozen_costs_neither_the_replication_connection_nor_an_event() -> Result<()> {
    let frozen_for = Duration::from_secs(size("WALJET_FREEZE_SECONDS", 15));
    let mut options = options(&Pair::newest()?)?;
    options.postgres.settings.push(("wal_sender_timeout".into(), "5s".into()));
    let mut rig = Rig::start(options).await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    // More than the window and the kernel's buffers hold, so that the walsender has to wait.
    let workload = WorkloadOptions { rate: Some(1_000.0), ..WorkloadOptions::new(rig.postgres.url()) };
    let workload = Workload::start(workload).await?;
    wait_for("the first events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > 100)).await?;
    let pid = walsender(&client).await?;

    workload.allow(1_000 * frozen_for.as_secs());
    rig.nats.freeze().await?;
    let start = Instant::now();
    let reason = rig.not_ready(LIMIT).await?;
    println!("not ready after {:?}: {}", start.elapsed(), reason.trim());
    ensure!(reason.starts_with("sink: ") && reason.contains(&rig.nats.port().to_string()), "{reason}");
    // The slot follows the relay's position only after the next checkpoint, so it may still move up to there.
    let passed = status(&rig).await?["source"]["confirmed_lsn"].as_str().context("nothing was confirmed")?.to_owned();
    let held = position(&rig, &format!("'{passed}'::pg_lsn")).await?;
    while start.elapsed() < frozen_for {
        // The time is the condition here: nothing may happen in it.
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(walsender(&client).await?, pid, "after {:?}: {}", start.elapsed(), rig.log());
        ensure!(confirmed(&client).await? <= held, "the slot is past {passed} after {:?}", start.elapsed());
        let answer = rig.get("/readyz").await?;
        ensure!(answer.status == 503, "ready after {:?}", start.elapsed());
    }
    rig.nats.thaw().await?;
    workload.stop().await;
    rig.settle(LIMIT).await?;
    rig.ready().await?;
    assert_eq!(walsender(&client).await?, pid);
    let comparison = rig.compare().await?;
    println!("{comparison}");
    comparison.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_outbox_beside_unrelated_wal_keeps_no_wal() -> Result<()> {
    let megabytes = size("WALJET_OTHER_WAL_MB", 100);
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let sql = "SELECT (pg_current_wal_lsn() - restart_lsn)::bigint,
                      (pg_current_wal_lsn() - confirmed_flush_lsn)::bigint FROM pg_replication_slots";
    let behind = async || -> Result<(i64, i64)> {
        let row = client.query_one(sql, &[]).await?;
        Ok((row.get(0), row.get(1)))
    };
    let before: i64 = client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::bigint", &[]).await?.get(0);
    let mut most = 0;
    for _ in 0..megabytes.div_ceil(25) {
        unrelated_wal(&client, 25).await?;
        wait_for("the slot to follow", LIMIT, async || {
            // Logs which transactions run, as every server does now and then: restart_lsn only moves from one such
            // record to the next.
            client.batch_execute("CHECKPOINT").await?;
            let (restart, confirmed) = behind().await?;
            ensure!(confirmed < 1 << 20 && restart < 16 << 20, "{restart} and {confirmed} bytes behind");
            Ok::<_, anyhow::Error>(true)
        })
        .await?;
        most = most.max(behind().await?.0);
    }
    let after: i64 = client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::bigint", &[]).await?.get(0);
    println!("{} MB of WAL, restart_lsn at most {most} bytes behind", (after - before) / 1_000_000);
    ensure!(after - before > megabytes as i64 * 1_000_000, "only {} bytes of WAL were written", after - before);
    assert_eq!(rig.stored().await?, 0);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_broker_that_is_away_for_long_costs_neither_memory_nor_log_nor_a_storm_of_connections() -> Result<()> {
        let away = Duration::from_secs(size("WALJET_AWAY_SECONDS", 20));
        let mut rig = newest().await?;
        let proxy = Proxy::start(rig.nats.port())?;
        rig.set("nats.url", &rig.nats.url_at(proxy.port()))?;
        rig.up().await?;
        let workload = WorkloadOptions { rate: Some(300.0), ..WorkloadOptions::new(rig.postgres.url()) };
        let workload = Workload::start(workload).await?;
        wait_for("the first events", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > 100)).await?;

        proxy.set(Mode::Reset)?;
        wait_for("the window to fill", LIMIT, async || {
            let window = &status(&rig).await?["window"];
            Ok::<_, anyhow::Error>(window["events"] == window["max_events"])
        })
        .await?;
        // By then the pauses between the attempts have grown.
        tokio::time::sleep(away / 2).await;
        let pid = rig.relay()?.pid();
        let (memory, accepted, lines) = (memory_kib(pid, "VmRSS"), proxy.accepted(), rig.log().lines().count());
        let since = Instant::now();
        tokio::time::sleep(away / 2).await;
        let seconds = since.elapsed().as_secs_f64();
        let attempts = (proxy.accepted() - accepted) as f64 / seconds;
        let (memory_after, lines_after) = (memory_kib(pid, "VmRSS"), rig.log().lines().count());
        println!(
            "in {seconds} s: {attempts:.2} attempts a second, {memory:?} to {memory_after:?} KiB, {lines} to {lines_after} lines"
        );
        ensure!(attempts < 1.0, "{attempts} attempts a second");
        ensure!(
            ((lines_after - lines) as f64) < seconds,
            "{} lines in {seconds} s:\n{}",
            lines_after - lines,
            rig.log()
        );
        if let (Some(before), Some(after)) = (memory, memory_after) {
            ensure!(after < before + (4 << 10), "from {before} to {after} KiB");
        }
        proxy.set(Mode::Pass)?;
        workload.stop().await;
        rig.settle(LIMIT).await?;
        rig.compare().await?.check()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn acknowledgements_that_are_lost_again_and_again_cost_no_memory() -> Result<()> {
        let target = size("WALJET_LOST_ACKS", 20_000);
        let mut rig = newest().await?;
        let proxy = Proxy::start(rig.nats.port())?;
        rig.set("nats.url", &rig.nats.url_at(proxy.port()))?;
        // The mode in which the broker answers each message on its own.
        rig.set("publisher.mode", "chain")?;
        rig.set_raw("window.max_events", "4096")?;
        rig.up().await?;
        let pid = rig.relay()?.pid();
        // The events with lost acknowledgements are those that the read-back found in the stream.
        let lost = async || Ok::<u64, anyhow::Error>(status(&rig).await?["events"]["skipped"].as_u64().unwrap_or(0));
        let (mut committed, mut early, start) = (0, None, Instant::now());
        while lost().await? < target {
            if rig.stored().await? + 20_000 > committed {
                large_transaction(&rig.postgres.url(), 50_000, 10).await?;
                committed += 50_000;
            }
            proxy.set(Mode::Stall(Direction::ToClient))?;
            // A window goes out; how much of it does not matter.
            tokio::time::sleep(Duration::from_millis(200)).await;
            proxy.set(Mode::Reset)?;
            proxy.set(Mode::Pass)?;
            let before = lost().await?;
            wait_for("what was stored to be found", LIMIT, async || {
                let stored = status(&rig).await?["events"]["stored"].as_u64();
                Ok::<_, anyhow::Error>(lost().await? > before || rig.stored().await? >= committed && stored.is_some())
            })
            .await?;
            ensure!(start.elapsed() < Duration::from_secs(target / 50) + LIMIT, "only {} of {target}", lost().await?);
            // After a third of them, the buffers have reached their full size.
            if early.is_none() && lost().await? > target / 3 {
                early = memory_kib(pid, "VmRSS");
            }
        }
        let late = memory_kib(pid, "VmRSS");
        println!("{} acknowledgements lost in {:?}: {early:?} to {late:?} KiB", lost().await?, start.elapsed());
        if let (Some(early), Some(late)) = (early, late) {
            ensure!(late < early + (8 << 10), "from {early} to {late} KiB");
        }
        ensure!(rig.relay()?.pid() == pid, "the relay was restarted");
        rig.settle(LIMIT).await?;
        let stored = rig.stored().await?;
        ensure!(stored == committed, "{stored} of {committed} are stored");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn events_that_are_parked_in_nats_need_little_memory_after_a_restart_whatever_the_batch() -> Result<()> {
        let parked = size("WALJET_PARKED", 6_000);
        let mut options = options(&Pair::newest()?)?;
        let extra = "limits { max_request_batch: 100 }".into();
        options.nats.jetstream = Some(waljet_testbed::JetStream { extra, ..Default::default() });
        let mut rig = Rig::start(options).await?;
        rig.set("dead_letter.store", "nats")?;
        rig.up().await?;
        let client = connect(&rig.postgres.url()).await?;
        let mut peaks = Vec::new();
        // The header is reserved, so the first event is a dead letter.
        for (headers, rows, waiting) in [(r#"{"Status": "paid"}"#, 1, 0), ("{}", parked, parked)] {
            let sql = format!(
                "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
             SELECT 'order', '1', 'placed', '{headers}' FROM generate_series(1, {rows})"
            );
            client.batch_execute(&sql).await?;
            wait_for_dead_letters(&rig, 1, waiting).await?;
            rig.relay()?.terminate(LIMIT)?;
            rig.start_relay()?;
            wait_for_dead_letters(&rig, 1, waiting).await?;
            peaks.extend(memory_kib(rig.relay()?.pid(), "VmHWM"));
        }
        if let [few, many] = peaks[..] {
            println!("{few} KiB with one dead letter, {many} KiB with {parked} events behind it");
            // Whole records would take more than 2 KiB each.
            ensure!(many < few + 3_072 + parked * 3 / 4, "{few} KiB, then {many} KiB");
        }
        Ok(())
    }
}

//! A replay from an LSN has exactly the events that were committed after it.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, load, newest, next_phase, oldest};
use waljet_testbed::{Rig, STREAM, committed_ids, wait_for};

use crate::common::replay::{BEFORE, copied, ids, now, run_cli, start, with_window};

async fn since_an_lsn(mut rig: Rig, mode: &str) -> Result<()> {
    rig.set("publisher.mode", mode)?;
    let (mut rig, client) = with_window(rig).await?;
    let noted = now(&client).await?;
    let workload = load(&rig, 300.0).await?;
    next_phase(&rig, &workload, 300).await?;
    let shown = rig.waljet(&["replay", "--from-lsn", &noted]).await?;
    println!("{}{}", String::from_utf8_lossy(&shown.stdout), run_cli(&shown));
    ensure!(
        shown.status.code() == Some(2) && run_cli(&shown).contains("[confirmation-missing]"),
        "{}",
        run_cli(&shown)
    );
    ensure!(copied(&rig).await?.is_empty(), "nothing is published without --yes");

    let committed = ids(&client, "SELECT id::text FROM outbox").await?.len();
    // Slow enough for the relay to be killed in the middle of it.
    let mut replay = start(&rig, &["replay", "--from-lsn", &noted, "--rate", "500", "--yes", "--json"])?;
    wait_for("the first copies", LIMIT, async || Ok::<_, anyhow::Error>(!copied(&rig).await?.is_empty())).await?;
    workload.allow(600);
    rig.relay()?.kill()?;
    rig.start_relay()?;
    rig.ready().await?;
    let ended = wait_for("the replay to end", LIMIT, async || Ok::<_, anyhow::Error>(replay.ended()?));
    let status = ended.await.with_context(|| replay.log())?;
    println!("{}", replay.log());
    ensure!(status.success(), "{}", replay.log());
    next_phase(&rig, &workload, 0).await?;
    workload.stop().await;
    wait_for("every event to be stored", LIMIT, async || Ok::<_, anyhow::Error>(rig.compare().await?.lost == 0))
        .await?;
    let comparison = rig.compare().await?;
    if mode == "lanes" { comparison.check_by_key() } else { comparison.check() }?;

    let copies = copied(&rig).await?;
    let mut of: Vec<String> = copies.iter().map(|copy| copy.of.clone()).collect();
    let events = committed_ids(&rig.nats.url(), STREAM).await?;
    let mut expected: Vec<String> = events.into_iter().skip(BEFORE as usize).take(of.len()).collect();
    ensure!(of.len() + BEFORE as usize >= committed, "{} copies of {committed} events", of.len());
    if mode == "fast" {
        ensure!(of == expected, "the copies are not the events in their order");
    }
    of.sort();
    expected.sort();
    ensure!(of == expected, "the copies are not exactly the events that were committed from {noted} on");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_from_an_lsn_is_exactly_what_was_committed_since_while_the_relay_continues() -> Result<()> {
    since_an_lsn(newest().await?, "fast").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replay_from_an_lsn_is_exactly_what_was_committed_since_on_the_oldest_servers() -> Result<()> {
        since_an_lsn(oldest().await?, "lanes").await
    }
}

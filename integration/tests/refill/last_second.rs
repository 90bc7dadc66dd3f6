//! A power cut leaves a hole among the events that the relay counts as stored, and that the journal does not have yet.

use std::fs;

use anyhow::Result;
use waljet_integration::{LIMIT, broker, insert, newest, slot_free, status};
use waljet_testbed::{Rig, STREAM, wait_for};

use super::losses::{by_sequence, until_holes, until_journaled};

/// Starts a relay that has stored three events, of which the journal has two.
async fn ahead_of_the_journal() -> Result<Rig> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    insert(&rig, 1..=2).await?;
    until_journaled(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 3..=3).await?;
    rig.set("checkpoint.interval", "1m")?;
    start_and_finish_one_event(&mut rig).await?;
    Ok(rig)
}

async fn start_and_finish_one_event(rig: &mut Rig) -> Result<()> {
    slot_free(rig).await?;
    rig.start_relay()?;
    let is_finished = async || {
        let status = status(rig).await?;
        anyhow::Ok(status["ready"] == true && status["sink"]["last_sequence"] == 3 && status["window"]["events"] == 0)
    };
    wait_for("the event", LIMIT, is_finished).await
}

/// Empties these files of the stream, and checks that the repair brings each event back to its sequence.
async fn survives_loss_of(mut rig: Rig, files: &[&str]) -> Result<()> {
    let before = by_sequence(&rig.nats.url()).await?;
    // This writes the index, which keeps the last sequence.
    rig.nats.stop().await?;
    for file in files {
        fs::write(rig.nats.store_dir().join(format!("jetstream/$G/streams/{STREAM}/{file}")), "")?;
    }
    rig.nats.start_again().await?;
    rig.init().await?;
    until_holes(&rig).await?;
    rig.relay()?.terminate(LIMIT)?;
    broker(&rig).await?.delete_stream(STREAM).await?;
    rig.init().await?;
    rig.set("checkpoint.interval", "100ms")?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    until_journaled(&rig, 3).await?;
    assert_eq!(by_sequence(&rig.nats.url()).await?, before, "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_event_comes_back_if_the_settings_of_the_stream_are_lost_too() -> Result<()> {
    survives_loss_of(ahead_of_the_journal().await?, &["msgs/1.blk", "meta.inf"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_was_only_read_back_comes_back() -> Result<()> {
    let mut rig = ahead_of_the_journal().await?;
    rig.relay()?.kill()?;
    start_and_finish_one_event(&mut rig).await?;
    survives_loss_of(rig, &["msgs/1.blk"]).await
}

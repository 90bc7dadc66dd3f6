//! A power cut that takes PostgreSQL, NATS and the relay at once.

use std::fs;

use anyhow::{Result, ensure};
use waljet_integration::{insert, newest, run_cli, until_true, wal_end};

use super::losses::{by_sequence, damage_first_file, until_holes, until_journaled};

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_before_the_checkpoint_does_not_stop_a_relay_whose_slot_went_back() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    // PostgreSQL saves a slot only from time to time, so a crash brings back an older file.
    let slot = rig.postgres.data_dir().join("pg_replslot/waljet/state");
    let last_saved = fs::read(&slot)?;
    insert(&rig, 1..=10).await?;
    until_journaled(&rig, 10).await?;
    let is_confirmed = format!("SELECT confirmed_flush_lsn >= '{}' FROM pg_replication_slots", wal_end(&rig).await?);
    until_true(&rig, &is_confirmed).await?;

    rig.relay()?.kill()?;
    rig.postgres.stop_immediate().await?;
    fs::write(&slot, last_saved)?;
    damage_first_file(&rig.nats).await?;
    rig.postgres.start_again().await?;
    let survivors = by_sequence(&rig.nats.url()).await?.len();
    rig.start_relay()?;
    until_holes(&rig).await?;

    insert(&rig, 11..=12).await?;
    until_journaled(&rig, 12).await?;
    let stored = by_sequence(&rig.nats.url()).await?;
    assert_eq!(stored.len(), survivors + 2);
    for (sequence, message) in stored {
        assert_eq!(message.payload, format!("{{\"version\": {sequence}}}"));
    }
    ensure!(rig.log().contains("the slot went back"), "{}", rig.log());
    assert_eq!(run_cli(&rig, &["status"]).await?.code, 4);
    Ok(())
}

//! What people do to their servers while services keep writing: they restore, fail over, recreate, drop, rename and reconfigure.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    broker, commit_singly, confirmed, copy, keep_database, keep_streams, pause, take_database_back, take_streams_back,
};
use waljet_testbed::{Rig, SLOT, STREAM, connect, wait_for};

use super::LIMIT;
use super::bench::Bench;

/// What is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    RestoreDatabase,
    Failover,
    RestoreBroker,
    RecreateStream,
    DropSlot,
    RenameTable,
    RenameColumn,
    ReadOnly,
    Sighup,
}

/// Whether the relay runs during a change, or is killed before it and started after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relay {
    Running,
    Killed,
}

use Change::{
    DropSlot, Failover, ReadOnly, RecreateStream, RenameColumn, RenameTable, RestoreBroker, RestoreDatabase, Sighup,
};

impl Change {
    pub(super) fn all() -> Vec<(Self, Relay)> {
        let both = [RestoreDatabase, Failover, RestoreBroker, RecreateStream, DropSlot, RenameTable, RenameColumn];
        let both = both.into_iter().flat_map(|change| [(change, Relay::Running), (change, Relay::Killed)]);
        both.chain([(ReadOnly, Relay::Running), (Sighup, Relay::Running)]).collect()
    }

    /// Returns how many commands an operator may need after it.
    pub(super) fn repairs(self) -> u32 {
        match self {
            RestoreDatabase | Failover | RestoreBroker | RecreateStream | DropSlot => 1,
            RenameTable | RenameColumn | ReadOnly | Sighup => 0,
        }
    }

    fn name(self) -> &'static str {
        match self {
            RestoreDatabase => "database restored",
            Failover => "failover without the slot",
            RestoreBroker => "broker restored",
            RecreateStream => "stream recreated",
            DropSlot => "slot dropped",
            RenameTable => "table renamed",
            RenameColumn => "column renamed",
            ReadOnly => "read-only by default",
            Sighup => "SIGHUP",
        }
    }

    pub(super) async fn happen(self, relay: Relay, bench: &mut Bench, random: &mut fastrand::Rng) -> Result<()> {
        bench.tally.count(self.name());
        let kept = match self {
            RestoreDatabase | Failover => Some(keep_database(&bench.rig).await?),
            RestoreBroker => Some(keep_streams(&bench.rig).await?),
            _ => None,
        };
        if kept.is_some() {
            // These are the events that the server loses.
            confirms_events(&bench.rig).await?;
        }
        if relay == Relay::Killed {
            bench.kill_relay().await?;
        }
        let rig = &mut bench.rig;
        match self {
            RestoreDatabase => take_database_back(rig, &kept.context("no copy")?).await?,
            Failover => fail_over(rig, &kept.context("no copy")?).await?,
            RestoreBroker => take_streams_back(rig, &kept.context("no copy")?).await?,
            RecreateStream => recreate_stream(rig).await?,
            DropSlot => drop_slot(rig).await?,
            RenameTable => {
                let renames = ["outbox RENAME TO renamed", "renamed RENAME TO outbox"];
                rename(rig, renames, ("renamed", "payload"), random).await?;
            }
            RenameColumn => {
                let renames = ["outbox RENAME payload TO body", "outbox RENAME body TO payload"];
                rename(rig, renames, ("outbox", "body"), random).await?;
            }
            ReadOnly => {
                rig.postgres.set(&[("default_transaction_read_only", "on")]).await?;
                confirms_events(rig).await?;
                rig.postgres.set(&[("default_transaction_read_only", "off")]).await?;
            }
            Sighup => rig.relay()?.signal(libc::SIGHUP)?,
        }
        pause(random, 1_000).await;
        // Without `--catch-up`, which the killed relay may have had.
        if relay == Relay::Killed { rig.start_relay() } else { Ok(()) }
    }
}

/// Commits some events, and returns the end of the WAL after them.
pub(super) async fn commit_events(rig: &Rig) -> Result<i64> {
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("SET default_transaction_read_only = off").await?;
    commit_singly(&client, 5).await?;
    Ok(client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::bigint", &[]).await?.try_get(0)?)
}

async fn confirms_events(rig: &Rig) -> Result<()> {
    let (end, client) = (commit_events(rig).await?, connect(&rig.postgres.url()).await?);
    let reached = async || Ok::<_, anyhow::Error>(confirmed(&client).await? >= end);
    wait_for("new events to be confirmed", LIMIT, reached).await.with_context(|| rig.log())
}

/// Replaces the database, at the same address, with a standby that lacks the slot and the last events, and promotes it.
async fn fail_over(rig: &Rig, kept: &Path) -> Result<()> {
    std::fs::remove_dir_all(kept.join("pg_replslot").join(SLOT))?;
    // The content of this file does not matter.
    copy(&kept.join("PG_VERSION"), &kept.join("standby.signal"))?;
    take_database_back(rig, kept).await?;
    let promoted = connect(&rig.postgres.url()).await?.query_one("SELECT pg_promote()", &[]).await?;
    ensure!(promoted.get::<_, bool>(0), "the standby was not promoted");
    Ok(())
}

async fn recreate_stream(rig: &Rig) -> Result<()> {
    let context = broker(rig).await?;
    let config = context.get_stream(STREAM).await?.cached_info().config.clone();
    context.delete_stream(STREAM).await?;
    context.create_stream(config).await?;
    Ok(())
}

async fn drop_slot(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    // The slot is free only until the relay has reconnected.
    let sql = format!(
        "SELECT pg_terminate_backend(active_pid), pg_sleep(0.02) FROM pg_replication_slots WHERE slot_name = '{SLOT}';
         SELECT pg_drop_replication_slot('{SLOT}')"
    );
    wait_for("the slot to be dropped", LIMIT, async || {
        client.batch_execute(&sql).await?;
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// Renames something, commits an event under the new names of table and payload, and renames it back.
async fn rename(
    rig: &Rig,
    [there, back]: [&str; 2],
    (table, payload): (&str, &str),
    random: &mut fastrand::Rng,
) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let sql = format!(
        "ALTER TABLE {there};
         INSERT INTO {table} (aggregate_type, aggregate_id, event_type, {payload})
         VALUES ('renamed', gen_random_uuid(), 'happened', jsonb_build_object('version', 1))"
    );
    client.batch_execute(&sql).await?;
    pause(random, 1_500).await;
    Ok(client.batch_execute(&format!("ALTER TABLE {back}")).await?)
}

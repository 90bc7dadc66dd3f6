//! The rows of the table: what happens to an installation, and what a recovery can achieve afterwards.

use std::process::Command;

use anyhow::{Result, ensure};
use async_nats::HeaderMap;
use serde_json::{Value, json};
use waljet_integration::{copy, keep_crashed_database, take_database_back, unrelated_wal};
use waljet_testbed::{Pair, Postgres, PostgresOptions, STREAM, connect};

use super::site::{Layout, RELAY_ROLE, Servers, Site, StreamKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    BothServersCrash,
    DeadLetter,
    /// The relay is killed with unconfirmed events, and starts in another publisher mode, beyond the duplicate window.
    BatchesToggled,
    SlotDropped,
    SlotInvalidated,
    SlotMoved,
    StreamLost,
    /// `postgres.on_gap` is `catch-up`.
    StreamLostWithCatchUp,
    /// The rows of events that the subscriber has not read are gone, too.
    StreamLostWithoutRows,
    /// The service declares the stream and its consumer again before anybody has noticed the loss.
    StreamDeclaredAgain,
    /// The payment service takes the sequences of the lost events.
    StreamUsedByAnotherPublisher,
    FullStreamLost,
    InterestStreamLost,
    StreamAndSlotLost,
    /// The stream loses its newest messages, and the consumer goes back with it.
    NatsRestored,
    /// The relay is pointed to a stream with another name, which has only the older messages.
    MirrorPromoted,
    Hole,
    /// The database moves to a new cluster, which has no slot.
    DumpRestored,
    /// The slot and the checkpoint go back together with the outbox.
    DiskSnapshotRestored,
}

/// The least that is expected of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The relay continues by itself.
    Unharmed,
    /// The relay or a repair brings everything back.
    Complete,
    /// Something cannot come back, or cannot be known. Then the exit code must not be 0.
    MayBeIncomplete,
}

impl Incident {
    pub(super) fn layout(self, kind: StreamKind) -> Layout {
        let retention = match (self, kind) {
            (_, StreamKind::WorkQueue) => "workqueue",
            (Self::InterestStreamLost, _) => "interest",
            _ => "limits",
        };
        Layout { kind, retention, limits_wal: self == Self::SlotInvalidated }
    }

    pub(super) fn outcome(self, site: &Site) -> Outcome {
        let can_restore = site.servers != Servers::Old && site.layout.retention == "limits";
        match self {
            Self::BothServersCrash | Self::DeadLetter | Self::BatchesToggled => Outcome::Unharmed,
            Self::SlotDropped | Self::SlotInvalidated | Self::SlotMoved | Self::DumpRestored => Outcome::Complete,
            Self::StreamLost
            | Self::StreamLostWithCatchUp
            | Self::StreamDeclaredAgain
            | Self::StreamUsedByAnotherPublisher
            | Self::FullStreamLost
            | Self::StreamAndSlotLost
            | Self::NatsRestored
            | Self::MirrorPromoted
                if can_restore =>
            {
                Outcome::Complete
            }
            // Only a stream of our own can be replaced.
            Self::Hole if can_restore && site.layout.kind == StreamKind::Own => Outcome::Complete,
            _ => Outcome::MayBeIncomplete,
        }
    }

    /// Leaves the relay stopped. The subscriber has read 15 of 30 published events, and further ones are committed.
    pub(super) async fn happen(self, site: &mut Site) -> Result<()> {
        site.publish(10).await?;
        let database = if self == Self::DiskSnapshotRestored {
            site.stop_relay().await?;
            let kept = keep_crashed_database(&site.rig).await?;
            site.start_relay().await?;
            Some(kept)
        } else {
            None
        };
        if self == Self::NatsRestored {
            site.restart_nats(|node| copy(node.store_dir(), &node.store_dir().with_extension("kept"))).await?;
        }
        site.publish(20).await?;
        if self == Self::FullStreamLost {
            // There is room for the later events, but not for a further header on each of the earlier ones.
            let bytes = site.stream_info().await?["state"]["bytes"].as_u64().unwrap_or_default();
            site.edit_stream("max_bytes", (bytes * 132 / 100).into()).await?;
        }
        site.consume(15).await?;
        match self {
            Self::BothServersCrash | Self::BatchesToggled => crash_with_unconfirmed_events(site).await?,
            _ => site.stop_relay().await?,
        }
        if let Some(kept) = database {
            take_database_back(&site.rig, &kept).await?;
            // The hard case: the WAL is past the stream's last event again. Otherwise it would get there at some point
            // between two commands, which then see different facts.
            unrelated_wal(&connect(&site.rig.postgres.url()).await?, 4).await?;
        }
        site.commit(6).await?;
        self.damage(site).await
    }

    async fn damage(self, site: &mut Site) -> Result<()> {
        let drop_slot = "SELECT pg_drop_replication_slot('waljet')";
        match self {
            Self::BothServersCrash => {
                site.rig.postgres.kill().await?;
                site.restart_nats(|_| Ok(())).await?;
                site.rig.postgres.start_again().await?;
                site.stream_info().await.map(drop)
            }
            Self::DeadLetter => {
                let row =
                    "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'x', E'a\\nb')";
                site.sql(row).await
            }
            Self::BatchesToggled => toggle_batches(site).await,
            Self::SlotDropped => site.sql(drop_slot).await,
            Self::SlotInvalidated => {
                unrelated_wal(&connect(&site.rig.postgres.url()).await?, 5).await?;
                site.sql("CHECKPOINT").await
            }
            Self::SlotMoved => site.sql("SELECT pg_replication_slot_advance('waljet', pg_current_wal_lsn())").await,
            Self::StreamLost | Self::FullStreamLost | Self::InterestStreamLost => site.lose_stream().await,
            Self::StreamLostWithCatchUp => {
                site.rig.set("postgres.on_gap", "catch-up")?;
                site.lose_stream().await?;
                site.declare_stream().await
            }
            Self::StreamLostWithoutRows => {
                site.sql("DELETE FROM outbox WHERE (payload ->> 'n')::int <= 20").await?;
                site.lose_stream().await
            }
            Self::StreamDeclaredAgain => {
                site.lose_stream().await?;
                site.declare_stream().await?;
                site.subscriber.declare().await.map(drop)
            }
            Self::StreamUsedByAnotherPublisher => {
                site.lose_stream().await?;
                site.declare_stream().await?;
                site.pay().await
            }
            Self::StreamAndSlotLost => {
                site.sql(drop_slot).await?;
                site.lose_stream().await
            }
            Self::NatsRestored => {
                site.restart_nats(|node| copy(&node.store_dir().with_extension("kept"), node.store_dir())).await?;
                site.stream_info().await.map(drop)
            }
            Self::MirrorPromoted => promote_mirror(site).await,
            Self::Hole => {
                // After a power failure, NATS reports lost messages like this one: as deleted.
                let stream = site.jetstream().await?.get_stream(STREAM).await?;
                let lost: Value = serde_json::from_slice(&stream.get_raw_message(25).await?.payload)?;
                site.api(&format!("STREAM.MSG.DELETE.{STREAM}"), &json!({ "seq": 25 })).await?;
                // A limit that the guarantees state: in a work queue, that is also what a consumed message looks like.
                if site.layout.kind == StreamKind::WorkQueue {
                    site.committed.retain(|number| lost["n"] != *number);
                }
                site.restart_nats(|_| Ok(())).await?;
                site.stream_info().await.map(drop)
            }
            Self::DumpRestored => restore_dump(site).await,
            Self::DiskSnapshotRestored => Ok(()),
        }
    }
}

/// Kills a relay that has stored events, but could not write its checkpoint.
async fn crash_with_unconfirmed_events(site: &mut Site) -> Result<()> {
    let lock = connect(&site.rig.postgres.url()).await?;
    lock.batch_execute("BEGIN; LOCK waljet.checkpoint IN EXCLUSIVE MODE").await?;
    let last_sequence = async |site: &Site| anyhow::Ok(site.stream_info().await?["state"]["last_seq"].as_u64());
    let expected = last_sequence(site).await?.map(|last| last + 9);
    site.commit(9).await?;
    let are_stored = async || anyhow::Ok(last_sequence(site).await? == expected);
    waljet_testbed::wait_for("the events", waljet_integration::LIMIT, are_stored).await?;
    site.rig.relay()?.kill()?;
    // A statement that waits for the lock would still write the checkpoint.
    site.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'relay'").await?;
    drop(lock);
    site.stop_relay().await
}

async fn toggle_batches(site: &Site) -> Result<()> {
    if site.servers != Servers::Old {
        let had_batches = site.stream_info().await?["config"]["allow_batched"] == true;
        site.edit_stream("allow_batched", (!had_batches).into()).await?;
    }
    // A restarted server remembers only the ids of its duplicate window.
    site.edit_stream("duplicate_window", 100_000_000.into()).await?;
    site.restart_nats(|_| Ok(())).await?;
    site.edit_stream("duplicate_window", 120_000_000_000_u64.into()).await
}

/// Replaces the stream by one with another name that has its messages up to sequence 20.
async fn promote_mirror(site: &mut Site) -> Result<()> {
    const MIRROR: &str = "STANDBY";
    let jetstream = site.jetstream().await?;
    let (stream, mut messages) = (jetstream.get_stream(STREAM).await?, Vec::new());
    for sequence in 1..=20 {
        messages.extend(stream.get_raw_message(sequence).await);
    }
    let mut config = site.stream_info().await?["config"].take();
    config["name"] = MIRROR.into();
    jetstream.delete_stream(STREAM).await?;
    site.api(&format!("STREAM.CREATE.{MIRROR}"), &config).await?;
    for message in messages {
        // A mirror does not keep the headers that only tell a server how to store a message.
        let mut headers = HeaderMap::new();
        for (name, values) in message.headers.iter() {
            let text = name.to_string();
            if text == "Nats-Msg-Id" || !text.starts_with("Nats-") {
                headers.insert(name.clone(), values[0].clone());
            }
        }
        jetstream.publish_with_headers(message.subject, headers, message.payload).await?.await?;
    }
    MIRROR.clone_into(&mut site.subscriber.stream);
    site.rig.set("nats.stream", MIRROR)
}

async fn restore_dump(site: &mut Site) -> Result<()> {
    let pair = Pair::newest()?;
    let new = Postgres::start(PostgresOptions { fresh_initdb: true, ..PostgresOptions::new(&pair) }).await?;
    connect(&new.url()).await?.batch_execute(RELAY_ROLE).await?;
    let file = site.rig.config().with_file_name("backup.dump").display().to_string();
    let dump = ["--format=custom", "--no-sync", "--file", &file, &site.rig.postgres.url()];
    for (program, arguments) in [("pg_dump", &dump[..]), ("pg_restore", &["--dbname", &new.url(), &file])] {
        let output = Command::new(pair.postgres.join(program)).args(arguments).output()?;
        ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    }
    site.rig.postgres = new;
    site.rig.set("postgres.url", &site.rig.postgres.url().replace("postgres@", "relay@"))
}

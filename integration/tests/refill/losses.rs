//! The ways in which a server loses messages, and what the stream has at each sequence.

use std::collections::BTreeMap;
use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, status, until_true};
use waljet_testbed::{Nats, Rig, STREAM, wait_for};

/// Kills a server, cuts off this share of the file with its newest messages, and starts it again.
pub(super) async fn cut_power(nats: &Nats, lost_share: f64) -> Result<()> {
    nats.kill().await?;
    let folder = nats.store_dir().join(format!("jetstream/$G/streams/{STREAM}/msgs"));
    let number = |name: &str| name.strip_suffix(".blk")?.parse::<u32>().ok();
    // After a lost disk, the stream may not exist yet.
    let files = fs::read_dir(&folder).into_iter().flatten().flatten();
    if let Some(newest) = files.filter_map(|file| number(file.file_name().to_str()?)).max() {
        let file = File::options().write(true).open(folder.join(format!("{newest}.blk")))?;
        file.set_len((file.metadata()?.len() as f64 * (1.0 - lost_share)) as u64)?;
    }
    nats.start_again().await
}

/// With this limit, the files of a stream have 32 KiB.
pub(super) const SMALL_FILES: (&str, &str) = ("nats.max_bytes", "120KiB");

/// Lets a server write its index, and cuts off the second half of the file with its first messages.
pub(super) async fn damage_first_file(nats: &Nats) -> Result<()> {
    nats.stop().await?;
    let path = nats.store_dir().join(format!("jetstream/$G/streams/{STREAM}/msgs/1.blk"));
    let file = File::options().write(true).open(path)?;
    file.set_len(file.metadata()?.len() / 2)?;
    nats.start_again().await
}

/// Waits until the relay reports holes, and returns their hint.
pub(super) async fn until_holes(rig: &Rig) -> Result<String> {
    let hint = async || anyhow::Ok(status(rig).await?["holes"]["hint"].as_str().map(str::to_owned));
    wait_for("the holes", LIMIT, hint).await.with_context(|| rig.log())
}

/// Kills a server, and starts it with an empty store.
pub(super) async fn lose_disk(nats: &Nats) -> Result<()> {
    nats.kill().await?;
    fs::remove_dir_all(nats.store_dir().join("jetstream"))?;
    nats.start_again().await
}

/// A message without what a refill changes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) subject: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) payload: String,
}

/// Reads each message of the stream by its sequence.
pub(super) async fn by_sequence(url: &str) -> Result<BTreeMap<u64, Stored>> {
    let stream = waljet_integration::jetstream_at(url).await?.get_stream(STREAM).await?;
    let (state, mut all) = (&stream.cached_info().state, BTreeMap::new());
    for sequence in state.first_sequence.max(1)..=state.last_sequence {
        let Ok(message) = stream.get_raw_message(sequence).await else { continue };
        let headers = message.headers.iter().map(|(name, values)| (name.to_string(), values[0].to_string()));
        // The other headers of NATS tell the server how to store a message.
        let is_kept = |name: &str| name == "Nats-Msg-Id" || !name.starts_with("Nats-") && name != "Waljet-First-Stored";
        let headers = headers.filter(|(name, _)| is_kept(name)).collect();
        let payload = String::from_utf8_lossy(&message.payload).into_owned();
        all.insert(sequence, Stored { subject: message.subject.to_string(), headers, payload });
    }
    Ok(all)
}

/// Waits until the stream and the journal have reached a sequence, and the relay is ready.
pub(super) async fn until_journaled(rig: &Rig, sequence: u64) -> Result<()> {
    let reached = async || {
        let last = broker(rig).await?.get_stream(STREAM).await?.cached_info().state.last_sequence;
        ensure!(last >= sequence, "it ends at {last}");
        Ok(true)
    };
    wait_for("the stream", LIMIT, reached).await.with_context(|| rig.log())?;
    let is_confirmed =
        format!("SELECT gap IS NULL AND stream_sequence >= {sequence} FROM waljet.checkpoint WHERE slot = 'waljet'");
    until_true(rig, &is_confirmed).await.with_context(|| rig.log())?;
    rig.ready().await
}

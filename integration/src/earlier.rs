//! Restores servers from a copy of their files, to simulate a volume snapshot, a backup or a power failure.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use waljet_testbed::Rig;

/// Copies a server's folder, or a file of it, with owners and modes; the server does not run.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    let done = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(done.success(), "cp -a {} {} failed", from.display(), to.display());
    Ok(())
}

/// Keeps a copy of the database as it is.
pub async fn keep_database(rig: &Rig) -> Result<PathBuf> {
    rig.postgres.stop_fast().await?;
    keep_stopped_database(rig).await
}

/// Keeps a copy that replays its WAL when it is restored, as a standby or a base backup does.
pub async fn keep_crashed_database(rig: &Rig) -> Result<PathBuf> {
    rig.postgres.kill().await?;
    keep_stopped_database(rig).await
}

async fn keep_stopped_database(rig: &Rig) -> Result<PathBuf> {
    let kept = rig.postgres.data_dir().with_extension("kept");
    copy(rig.postgres.data_dir(), &kept)?;
    rig.postgres.start_again().await?;
    Ok(kept)
}

/// Crashes the database, and restores the copy.
pub async fn take_database_back(rig: &Rig, kept: &Path) -> Result<()> {
    rig.postgres.kill().await?;
    copy(kept, rig.postgres.data_dir())?;
    rig.postgres.start_again().await
}

/// Keeps a copy of the broker's streams as they are.
pub async fn keep_streams(rig: &Rig) -> Result<PathBuf> {
    let kept = rig.nats.store_dir().with_extension("kept");
    rig.nats.stop().await?;
    copy(rig.nats.store_dir(), &kept)?;
    rig.nats.start_again().await?;
    Ok(kept)
}

/// Crashes the broker, and restores the copy.
pub async fn take_streams_back(rig: &Rig, kept: &Path) -> Result<()> {
    rig.nats.kill().await?;
    copy(kept, rig.nats.store_dir())?;
    rig.nats.start_again().await
}

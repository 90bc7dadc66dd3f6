//! The JSON file in which `waljet dev` and `waljet serve` publish the settings that they chose at startup, such as the
//! URL of the NATS server that they started.
//!
//! Other commands and workers on the same machine read the file, so that they need no configuration of their own. The
//! writer holds a file lock for as long as it runs, which lets readers ignore the stale file of a killed process.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use waljet_config::Settings;

/// A published settings file. Other commands trust it only while this value holds its lock.
pub(crate) struct SettingsFile {
    file: File,
    path: PathBuf,
}

impl SettingsFile {
    /// Writes the file into a directory that only this user can read, since the settings can contain passwords.
    pub(crate) fn write(directory: &Path, settings: &Settings) -> io::Result<Self> {
        create_private(directory)?;
        fs::write(directory.join(".gitignore"), "*\n")?;
        // Write a new file and rename it, because a previous process that is finishing its jobs may still have the lock
        // of the old one.
        let (new, path) = (directory.join(format!("{}.new", std::process::id())), directory.join(Settings::FILE));
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec_pretty(settings)?)?;
        file.lock()?;
        fs::rename(new, &path)?;
        Ok(Self { file, path })
    }
}

impl Drop for SettingsFile {
    fn drop(&mut self) {
        let inode = |found: io::Result<fs::Metadata>| found.ok().map(|found| found.ino());
        // Remove the file only if it is still ours: a successor may have replaced it.
        if inode(self.path.metadata()) == inode(self.file.metadata()) {
            // Without its lock, the file has no effect anyway.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Creates a directory that only this user can read, unless it exists.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Creates a private directory in a shared location, and checks that another user did not create it first.
pub(crate) fn create_own(directory: &Path) -> io::Result<()> {
    create_private(directory)?;
    let found = directory.symlink_metadata()?;
    if found.is_dir() && found.uid() == geteuid().as_raw() {
        Ok(())
    } else {
        Err(io::Error::other("another user owns it"))
    }
}

//! The file from which other commands and workers learn the settings of this process.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use waljet_config::Settings;

/// Other commands believe the file while this value holds its lock.
pub(crate) struct SettingsFile {
    file: File,
    path: PathBuf,
}

impl SettingsFile {
    /// Writes it into a folder that only this user may read, since the settings can have passwords.
    pub(crate) fn write(folder: &Path, settings: &Settings) -> io::Result<Self> {
        create_private(folder)?;
        fs::write(folder.join(".gitignore"), "*\n")?;
        // A process that has handed over may still have the lock of the old file.
        let (new, path) = (folder.join(format!("{}.new", std::process::id())), folder.join(Settings::FILE));
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(&serde_json::to_vec_pretty(settings)?)?;
        file.lock()?;
        fs::rename(new, &path)?;
        Ok(Self { file, path })
    }
}

impl Drop for SettingsFile {
    fn drop(&mut self) {
        let number = |found: io::Result<fs::Metadata>| found.ok().map(|found| found.ino());
        if number(self.path.metadata()) == number(self.file.metadata()) {
            // Without its lock, the file has no effect anyway.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Creates a folder that only this user may read, unless it exists.
pub(crate) fn create_private(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Creates such a folder among those of all users, and checks that no other user has been there first.
pub(crate) fn create_own(folder: &Path) -> io::Result<()> {
    create_private(folder)?;
    let found = folder.symlink_metadata()?;
    if found.is_dir() && found.uid() == geteuid().as_raw() {
        Ok(())
    } else {
        Err(io::Error::other("another user owns it"))
    }
}

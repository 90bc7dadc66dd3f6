//! The folder `.waljet`: the settings for other commands, the key of the webhooks' secrets, and the streams.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use waljet_config::{DEV_SETTINGS, DevSettings};
use waljet_fault::Fault;
use waljet_job::halt;

use crate::error::DEV;

const FOLDER: &str = ".waljet";
pub(super) const MASTER_KEY: &str = ".waljet/master.key";

/// The folder, while this process has it.
pub(super) struct Folder {
    _lock: File,
    /// Other commands believe it while it is locked.
    _settings: File,
}

impl Folder {
    pub(super) fn take(settings: &DevSettings) -> Result<Self, Fault> {
        let failed = |error| {
            let hint = "start waljet dev in your project's folder, where you may write";
            halt(DEV, format!("folder {FOLDER:?} cannot be written")).cause(error).hint(hint)
        };
        // The settings can have the password of the database.
        DirBuilder::new().recursive(true).mode(0o700).create(FOLDER).map_err(failed)?;
        let lock = File::create(Path::new(FOLDER).join("lock")).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { _settings: fill(settings).map_err(failed)?, _lock: lock }),
            Err(TryLockError::Error(error)) => Err(failed(error)),
            Err(TryLockError::WouldBlock) => Err(halt(DEV, "waljet dev is running in this folder already")
                .hint("use that one, or stop it with Ctrl-C; waljet status shows its state")),
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        Path::new(FOLDER).join(name)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Without its lock, the file has no effect anyway.
        let _ = fs::remove_file(DEV_SETTINGS);
    }
}

/// Writes the files, and returns that of the settings with its lock.
fn fill(settings: &DevSettings) -> io::Result<File> {
    fs::write(Path::new(FOLDER).join(".gitignore"), "*\n")?;
    if fs::metadata(MASTER_KEY).map_or(true, |key| key.len() == 0) {
        let mut key = [0; 32];
        File::open("/dev/urandom")?.read_exact(&mut key)?;
        fs::write(MASTER_KEY, STANDARD.encode(key))?;
    }
    let mut file = File::create(DEV_SETTINGS)?;
    file.write_all(&serde_json::to_vec_pretty(settings)?)?;
    file.lock()?;
    Ok(file)
}

//! Temporary folders. They are removed together with their server; after a crash, the next process that uses this crate
//! removes them.
//!
//! ```text
//! $TMPDIR/waljet-<uid>/
//!   sweep.lock               held while a folder is made or old ones are removed
//!   runs/<label>-<pid>-<n>/  one server; `lock` in it is held for as long as the server is ours
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, process};

use anyhow::{Context, Result, ensure};

use crate::evidence::save_logs_in;
use crate::spawn::{Account, is_root};

/// A folder that belongs to the user that the servers run as.
#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    /// Shows other processes that this folder is in use.
    _lock: File,
}

impl Folder {
    /// Creates an empty folder. The first call in a process also removes the folders of crashed processes.
    pub(crate) fn create(label: &str) -> Result<Folder> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        static SWEEP: Once = Once::new();
        let runs = base()?.join("runs");
        fs::create_dir_all(&runs).with_context(|| format!("create {}", runs.display()))?;
        // Without this lock, another process could remove a folder that is created but not locked yet.
        let sweep_lock = open_lock(&runs.with_file_name("sweep.lock"))?;
        sweep_lock.lock().context("lock the temporary folders")?;
        SWEEP.call_once(|| sweep(&runs));
        let path = runs.join(format!("{label}-{}-{}", process::id(), NEXT.fetch_add(1, Ordering::Relaxed)));
        // An earlier process with the same id may have left a folder that could not be removed.
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| format!("remove the old {}", path.display()))?;
        }
        make_private(&path)?;
        let lock = open_lock(&path.join("lock"))?;
        lock.lock().with_context(|| format!("lock {}", path.display()))?;
        Ok(Folder { path, _lock: lock })
    }

    /// Returns the path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        save_logs_in(&self.path);
        if env::var_os("WALJET_KEEP").is_some() {
            let _ = File::create(self.path.join("keep"));
            let _ = writeln!(std::io::stderr(), "kept {}", self.path.display());
        } else {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Returns the folder of all our temporary files, and creates it if necessary.
fn base() -> Result<PathBuf> {
    let account = Account::for_servers()?;
    let mut parent = env::temp_dir();
    if !account.reaches(&parent) {
        // As root, TMPDIR may be a folder that the servers' user cannot enter.
        parent = PathBuf::from("/tmp");
    }
    let path = parent.join(format!("waljet-{}", Account::current().uid));
    match DirBuilder::new().mode(0o755).create(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            return Err(error).with_context(|| format!("create {}", path.display()));
        }
        _ => {}
    }
    // The name can be guessed, so another user may have created something there.
    let found = fs::symlink_metadata(&path).with_context(|| format!("read {}", path.display()))?;
    ensure!(
        found.is_dir() && found.uid() == Account::current().uid,
        "{} is not a folder of this user\nhint: remove it, or set TMPDIR to another folder",
        path.display()
    );
    Ok(path)
}

/// Returns the folder for files that are kept between runs, and creates it if necessary.
///
/// It is the same as in `tools.sh`, or the temporary folder if that one cannot be written.
pub(crate) fn cache() -> Result<PathBuf> {
    let home = env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let user = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or(home).map(|dir| dir.join("waljet"));
    let system = is_root().then(|| PathBuf::from("/var/cache/waljet"));
    let wanted = env::var_os("WALJET_TOOLS").map(PathBuf::from).or(system).or(user);
    let account = Account::for_servers()?;
    let usable = wanted
        .filter(|dir| dir.is_absolute() && DirBuilder::new().recursive(true).mode(0o755).create(dir).is_ok())
        .filter(|dir| account.reaches(dir))
        .filter(|dir| File::create(dir.join(".writable")).is_ok());
    usable.map_or_else(base, Ok)
}

/// Creates a folder that only the servers' user and root can enter.
pub(crate) fn make_private(path: &Path) -> Result<()> {
    DirBuilder::new().mode(0o700).create(path).with_context(|| format!("create {}", path.display()))?;
    give(path)
}

/// Changes the owner of a file or folder to the servers' user.
pub(crate) fn give(path: &Path) -> Result<()> {
    let account = Account::for_servers()?;
    if account == Account::current() {
        return Ok(());
    }
    chown(path, Some(account.uid), Some(account.gid)).with_context(|| format!("give {} away", path.display()))
}

/// Opens a file that is only used as a lock.
pub(crate) fn open_lock(path: &Path) -> Result<File> {
    let opened = File::options().create(true).truncate(false).write(true).open(path);
    opened.with_context(|| format!("open the lock {}", path.display()))
}

/// Removes folders whose process has ended, except those that are kept on purpose.
fn sweep(runs: &Path) {
    for entry in fs::read_dir(runs).into_iter().flatten().flatten() {
        let path = entry.path();
        let free = File::open(path.join("lock")).map_or(true, |lock| lock.try_lock().is_ok());
        if free && !path.join("keep").exists() {
            let _ = fs::remove_dir_all(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

    use super::*;

    #[test]
    fn only_unlocked_folders_are_removed() {
        let ours = Folder::create("sweep-test").unwrap();
        let runs = ours.path().join("runs");
        for name in ["left", "held", "kept"] {
            fs::create_dir_all(runs.join(name)).unwrap();
        }
        let held = open_lock(&runs.join("held/lock")).unwrap();
        held.lock().unwrap();
        open_lock(&runs.join("left/lock")).unwrap();
        File::create(runs.join("kept/keep")).unwrap();
        sweep(&runs);
        let left: Vec<_> = ["left", "held", "kept"].iter().filter(|name| runs.join(name).exists()).collect();
        assert_eq!(left, [&"held", &"kept"]);
        let path = ours.path().to_owned();
        drop(ours);
        assert!(!path.exists());
    }
}

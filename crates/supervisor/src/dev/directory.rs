//! The `.waljet` directory, which holds the settings for other commands, the master key for webhook secrets, and the
//! NATS stores (the servers' data directories).
//!
//! One `waljet dev` can run per database, so that tests can run alongside the instance used for development. Commands
//! find all instances. Workers without `NATS_URL` find only the first one.

use std::cell::OnceCell;
use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::sleep;
use waljet_config::{Address, Settings};
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_ops::error::DEV;

use crate::machine::child::Ending;
use crate::machine::nats_server::NatsServerOptions;
use crate::machine::random_bytes;
use crate::machine::settings_file::{SettingsFile, create_private};

pub(super) const MASTER_KEY: &str = ".waljet/master.key";

/// How often to check whether the first instance has exited.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// File systems allow 255 bytes for a name.
const MAX_NAME_BYTES: usize = 240;

/// The directory of one database, locked by this process.
pub(super) struct Directory {
    /// The directory of this database, below `.waljet`.
    path: PathBuf,
    settings: Settings,
    /// The data directory of the NATS server.
    store: PathBuf,
    /// The lock on `.waljet` itself, while this is the first instance: the one that workers find.
    first: OnceCell<DirectoryLock>,
    /// The lock on `path`.
    _own: DirectoryLock,
}

/// A locked directory with its settings file. The lock is dropped last, so that the next process's file is not removed.
struct DirectoryLock {
    _settings: SettingsFile,
    _lock: File,
}

impl Directory {
    /// Locks the directory. `others` are the instances that already run here.
    pub(super) fn acquire(settings: Settings, database: &Address, others: &[Settings]) -> Result<Self, Fault> {
        let failed = |error| {
            let hint = "start waljet dev in your project's directory, where you have write permission";
            halt(DEV, format!("directory {:?} cannot be written", Settings::FOLDER)).cause(error).hint(hint)
        };
        let path = Path::new(Settings::DATABASES).join(file_name(&database.to_string()));
        let Some(own) = lock_directory(&path, &settings).map_err(failed)? else {
            return Err(halt(
                DEV,
                format!("waljet dev is already running in this directory, with the database {database}"),
            )
            .hint(
                "use the running instance, or stop it with Ctrl-C; tests can run beside it with a database of their \
                 own: DATABASE_URL=URL waljet dev -- COMMAND",
            ));
        };
        create_master_key().map_err(failed)?;
        // A store is normally named after its database only, so that it survives a change of PostgreSQL's port. But two
        // NATS servers cannot share one, so if another instance has a database of the same name, the store goes into
        // this database's own directory, and stays there from then on.
        let is_name_shared = others.iter().flat_map(|other| &other.database).any(|other| other.name == database.name);
        let store_by_name =
            || Path::new(Settings::FOLDER).join("nats").join(file_name(database.name.as_deref().unwrap_or_default()));
        let store =
            Some(path.join("nats")).filter(|store| is_name_shared || store.exists()).unwrap_or_else(store_by_name);
        let first = lock_directory(Path::new(Settings::FOLDER), &settings)
            .map_err(failed)?
            .map(OnceCell::from)
            .unwrap_or_default();
        Ok(Self { path, settings, store, first, _own: own })
    }

    /// Returns whether workers without `NATS_URL` find this process.
    pub(super) fn is_first(&self) -> bool {
        self.first.get().is_some()
    }

    /// Becomes the first instance when the current first one exits.
    pub(super) async fn promote_when_first_exits(&self) -> Infallible {
        while !self.is_first() {
            sleep(PROMOTION_POLL_INTERVAL).await;
            if let Ok(Some(lock)) = lock_directory(Path::new(Settings::FOLDER), &self.settings) {
                self.first.get_or_init(|| lock);
            }
        }
        std::future::pending().await
    }

    /// Returns the port and the paths for the NATS server.
    pub(super) fn nats_server_options(&self, port: u16) -> NatsServerOptions {
        let directory = if self.is_first() { Path::new(Settings::FOLDER) } else { &self.path };
        NatsServerOptions {
            port,
            store: self.store.clone(),
            log: directory.join("nats-server.log"),
            ending: Ending::Interrupted,
            code: DEV,
        }
    }
}

/// Locks a directory and writes the settings into it. `None` if another process holds the lock.
fn lock_directory(directory: &Path, settings: &Settings) -> io::Result<Option<DirectoryLock>> {
    create_private(directory)?;
    let lock = File::create(directory.join("lock"))?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(DirectoryLock { _settings: SettingsFile::write(directory, settings)?, _lock: lock })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Encodes text as a file name. A long name keeps its end, which is where an address has its port and database.
fn file_name(text: &str) -> String {
    let mut name = utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    name.split_off(name.len().saturating_sub(MAX_NAME_BYTES))
}

fn create_master_key() -> io::Result<()> {
    if fs::metadata(MASTER_KEY).map_or(true, |key| key.len() == 0) {
        fs::write(MASTER_KEY, STANDARD.encode(random_bytes::<32>()?))?;
    }
    Ok(())
}

//! The folder `.waljet`: the settings for other commands, the key of the webhooks' secrets, and the streams.
//!
//! One `waljet dev` can run for each database, so that tests can run beside the one for development. Commands find
//! all of them. Workers without `NATS_URL` find the first one.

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
use crate::machine::nats_server::Place;
use crate::machine::random_bytes;
use crate::machine::settings_file::{SettingsFile, create_private};

pub(super) const MASTER_KEY: &str = ".waljet/master.key";

/// The pause between two looks whether the first process has ended.
const LOOK: Duration = Duration::from_millis(100);
/// File systems allow 255 bytes for a name.
const LONGEST_NAME: usize = 240;

/// The folder of a database, while this process has it.
pub(super) struct Folder {
    path: PathBuf,
    settings: Settings,
    store: PathBuf,
    /// Set while workers find this process.
    first: OnceCell<Claim>,
    _own: Claim,
}

/// The settings in a folder. The lock is dropped last, so that the next process keeps its file.
struct Claim {
    _settings: SettingsFile,
    _lock: File,
}

impl Folder {
    /// Takes the folder. `others` are the processes that run here already.
    pub(super) fn take(settings: Settings, database: &Address, others: &[Settings]) -> Result<Self, Fault> {
        let failed = |error| {
            let hint = "start waljet dev in your project's folder, where you may write";
            halt(DEV, format!("folder {:?} cannot be written", Settings::FOLDER)).cause(error).hint(hint)
        };
        // The helpers for tests would run its program, which resets its own database whatever they name.
        if others.iter().any(|other| other.database.is_none()) {
            return Err(halt(DEV, "an older waljet dev is running in this folder already")
                .hint("stop it with Ctrl-C, and start it again"));
        }
        let path = Path::new(Settings::DATABASES).join(file_name(&database.to_string()));
        let Some(own) = claim(&path, &settings).map_err(failed)? else {
            return Err(halt(
                DEV,
                format!("waljet dev is running in this folder already, with the database {database}"),
            )
            .hint(
                "use that one, or stop it with Ctrl-C; tests can run beside it with a database of their own: \
                 DATABASE_URL=URL waljet dev -- COMMAND",
            ));
        };
        create_master_key().map_err(failed)?;
        // A store goes by the name of its database, so that it survives a new port. But two servers cannot share one.
        let has_namesake = others.iter().flat_map(|other| &other.database).any(|other| other.name == database.name);
        let by_name =
            || Path::new(Settings::FOLDER).join("nats").join(file_name(database.name.as_deref().unwrap_or_default()));
        let store = Some(path.join("nats")).filter(|store| has_namesake || store.exists()).unwrap_or_else(by_name);
        let first =
            claim(Path::new(Settings::FOLDER), &settings).map_err(failed)?.map(OnceCell::from).unwrap_or_default();
        Ok(Self { path, settings, store, first, _own: own })
    }

    /// Returns whether workers without `NATS_URL` find this process.
    pub(super) fn is_first(&self) -> bool {
        self.first.get().is_some()
    }

    /// Takes the place of the first process when that ends.
    pub(super) async fn move_up(&self) -> Infallible {
        while !self.is_first() {
            sleep(LOOK).await;
            if let Ok(Some(claim)) = claim(Path::new(Settings::FOLDER), &self.settings) {
                self.first.get_or_init(|| claim);
            }
        }
        std::future::pending().await
    }

    /// Returns the place of the NATS server.
    pub(super) fn place_of_nats(&self, port: u16) -> Place {
        let folder = if self.is_first() { Path::new(Settings::FOLDER) } else { &self.path };
        Place {
            port,
            store: self.store.clone(),
            log: folder.join("nats-server.log"),
            ending: Ending::Interrupted,
            code: DEV,
        }
    }
}

/// Writes the settings into a folder, unless another process has it.
fn claim(folder: &Path, settings: &Settings) -> io::Result<Option<Claim>> {
    create_private(folder)?;
    let lock = File::create(folder.join("lock"))?;
    match lock.try_lock() {
        Ok(()) => Ok(Some(Claim { _settings: SettingsFile::write(folder, settings)?, _lock: lock })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Keeps the end of a long text, where an address has its port and its database.
fn file_name(text: &str) -> String {
    let mut name = utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    name.split_off(name.len().saturating_sub(LONGEST_NAME))
}

fn create_master_key() -> io::Result<()> {
    if fs::metadata(MASTER_KEY).map_or(true, |key| key.len() == 0) {
        fs::write(MASTER_KEY, STANDARD.encode(random_bytes::<32>()?))?;
    }
    Ok(())
}

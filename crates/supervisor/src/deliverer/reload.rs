//! Hot reload of the webhook settings, so that targets (webhook endpoints) and keys can change without a restart.
//!
//! A task polls the metadata of the configuration file, and of the files that it refers to. When one of them has
//! changed, the task loads the configuration again, and sends the new settings to the webhook sender through a `watch`
//! channel.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::{info, warn};
use waljet_deliver::PreparedSettings;
use waljet_fault::Fault;
use waljet_pipeline::log_fault;

use waljet_config::{DEFAULT_FILE, Deliver, Inputs, load};

/// A file is reloaded only after it is unchanged for two polls (debouncing), so that a half-written file is not read.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs until the future is dropped. `current` is the `[deliver]` section that the process started with. An invalid
/// configuration is logged, and the previous one stays in effect.
pub(crate) async fn follow(inputs: Inputs, mut current: Deliver, settings: watch::Sender<Arc<PreparedSettings>>) {
    let mut loaded = file_fingerprints(&inputs, &current);
    let mut latest = loaded.clone();
    loop {
        tokio::time::sleep(FILE_POLL_INTERVAL).await;
        let previous = std::mem::replace(&mut latest, file_fingerprints(&inputs, &current));
        // Reload only if the files have stopped changing, and differ from those that were loaded.
        if latest != previous || latest == loaded {
            continue;
        }
        loaded = previous;
        match prepare(&inputs, &mut current) {
            Ok(prepared) => {
                info!(targets = prepared.options.targets.len(), "the configuration was read again");
                if prepared.options.limits != settings.borrow().options.limits {
                    warn!("the limits of [deliver] for requests, retries and outages change only with a restart");
                }
                settings.send_replace(Arc::new(prepared));
            }
            Err(faults) => faults.iter().for_each(|fault| {
                log_fault!(warn, fault, "the changed configuration is not used, and the previous one stays in effect");
            }),
        }
    }
}

/// Loads the configuration again, and reads the key files that it names.
fn prepare(inputs: &Inputs, current: &mut Deliver) -> Result<PreparedSettings, Vec<Fault>> {
    // Update `current` even if one of its files is missing, so that the file is watched from now on.
    *current = load(inputs)?.deliver;
    PreparedSettings::new(current.options.clone()).map_err(|fault| vec![fault])
}

/// Returns a fingerprint of each file (inode, size and change time), which changes when it is written or replaced.
fn file_fingerprints(inputs: &Inputs, deliver: &Deliver) -> Vec<Option<(u64, u64, i64, i64)>> {
    let file = inputs.file.as_deref().unwrap_or(Path::new(DEFAULT_FILE));
    let files =
        deliver.options.files().into_iter().chain(deliver.secret_files.iter().map(PathBuf::as_path)).chain([file]);
    files
        .map(|file| file.metadata().ok().map(|found| (found.ino(), found.len(), found.ctime(), found.ctime_nsec())))
        .collect()
}

//! A nats-server that ends with this process, also if that is killed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{sleep, timeout};
use waljet_fault::Fault;
use waljet_job::halt;

use super::folder::Folder;
use crate::error::DEV;

const PROGRAM: &str = "nats-server";
/// Where the packages for pip and npm have theirs, seen from the folder of this program.
const PACKAGED: &str = "../libexec/waljet";
/// Runs its arguments, and interrupts them when its input is closed.
const UNTIL_INPUT_ENDS: &str = r#"exec 3<&0; { read -r _ <&3; kill -INT 0; } >/dev/null 2>&1 & exec "$@""#;
/// How long a start or a stop may take.
const LIMIT: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(20);

pub(super) struct NatsServer {
    child: Child,
    input: Option<ChildStdin>,
    log: PathBuf,
}

impl NatsServer {
    /// Starts it, and waits until it is ready. Each database has its own streams.
    pub(super) async fn start(folder: &Folder, database: &str, port: u16) -> Result<Self, Fault> {
        let program = find().ok_or_else(|| {
            halt(DEV, format!("{PROGRAM} is not on PATH")).hint(
                "install waljet's package for pip or npm, which includes it (docs/packages.md); or install it from \
                 your package manager; or set NATS_URL to a server with JetStream",
            )
        })?;
        let store = folder.path("nats").join(utf8_percent_encode(database, NON_ALPHANUMERIC).to_string());
        let log = folder.path("nats-server.log");
        let started = timeout(LIMIT, async {
            let failed = |error| halt(DEV, format!("could not start {}", program.display())).cause(error);
            let mut command = Command::new("/bin/sh");
            command.args(["-c", UNTIL_INPUT_ENDS, "sh"]).arg(&program).arg("--store_dir").arg(store);
            command.args(["--jetstream", "--addr", "127.0.0.1", "--port", &port.to_string()]);
            // In a group of its own, it does not get Ctrl-C before the parts have stopped.
            command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
            let mut child = command.stderr(locked(&log).await.map_err(failed)?).spawn().map_err(failed)?;
            let mut server = Self { input: child.stdin.take(), child, log: log.clone() };
            while !fs::read_to_string(&log).is_ok_and(|text| text.contains("Server is ready")) {
                if let Ok(fault) = timeout(LOOK, server.ended()).await {
                    return Err(fault);
                }
            }
            Ok(server)
        });
        let late = || halt(DEV, format!("{PROGRAM} was not ready after {LIMIT:?}")).hint(read_the_log(&log));
        started.await.map_err(|_| late())?
    }

    /// Waits until it ends by itself. Cancel safe.
    pub(super) async fn ended(&mut self) -> Fault {
        let status = self.child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let fault = halt(DEV, format!("{PROGRAM} has ended ({status})")).hint(read_the_log(&self.log));
        fault.cause(log.lines().next_back().unwrap_or("it has logged nothing").to_owned())
    }

    pub(super) async fn stop(mut self) {
        drop(self.input.take());
        if timeout(LIMIT, self.child.wait()).await.is_err() {
            // It is gone either way.
            let _ = self.child.kill().await;
        }
    }
}

fn read_the_log(log: &Path) -> String {
    format!("its log is {}", log.display())
}

fn find() -> Option<PathBuf> {
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    // npm and pipx start this program through a link.
    let own = std::env::current_exe().and_then(fs::canonicalize).ok();
    let packaged = own.map(|program| program.with_file_name(PACKAGED));
    let path = std::env::var_os("PATH");
    path.iter().flat_map(std::env::split_paths).chain(packaged).map(|folder| folder.join(PROGRAM)).find(is_program)
}

/// Opens the log, and empties it. The server inherits its lock, so this waits for one that is still ending.
async fn locked(log: &Path) -> io::Result<File> {
    let file = File::options().create(true).append(true).open(log)?;
    loop {
        match file.try_lock() {
            Ok(()) => return file.set_len(0).map(|()| file),
            Err(fs::TryLockError::WouldBlock) => sleep(LOOK).await,
            Err(error) => return Err(error.into()),
        }
    }
}

//! Runs nats-server as a child process that terminates with this process.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use waljet_fault::{Code, Fault, hint};
use waljet_job::halt;

use super::child::{Child, Ending};
use super::nats_binary::{PROGRAM, find, install_command};

/// The variable with which a project names its NATS servers.
pub(crate) const NATS_URL: &str = "NATS_URL";

/// How long a start or a stop may take.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(60);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where a server listens, and where it has its files.
pub(crate) struct NatsServerOptions {
    pub(crate) port: u16,
    /// The data directory of JetStream.
    pub(crate) store: PathBuf,
    pub(crate) log: PathBuf,
    /// How the server is terminated if this process is killed.
    pub(crate) ending: Ending,
    /// The error code to use for the server's faults.
    pub(crate) code: Code,
}

pub(crate) struct NatsServer {
    child: Child,
    log: PathBuf,
    code: Code,
}

impl NatsServer {
    /// Starts it, and waits until it is ready. `prepare` adds arguments and variables.
    pub(crate) async fn start(options: &NatsServerOptions, prepare: impl FnOnce(&mut Command)) -> Result<Self, Fault> {
        let NatsServerOptions { port, store, log, ending, code } = options;
        let program = find().ok_or_else(|| {
            let hint = hint!("set {NATS_URL} to a running server with JetStream, or run: {}", install_command());
            halt(*code, format!("cannot start a local NATS server: {PROGRAM} is not on PATH")).hint(hint)
        })?;
        let started = timeout(START_STOP_TIMEOUT, async {
            let failed = |error| halt(*code, format!("could not start {}", program.display())).cause(error);
            let output = open_locked_log(log).await.map_err(failed)?;
            let child = Child::start(program.as_os_str(), *ending, |command| {
                command.arg("--store_dir").arg(store).args(["--jetstream", "--addr", "127.0.0.1"]);
                prepare(command.args(["--port", &port.to_string()]).stdout(Stdio::null()).stderr(output));
            });
            let mut server = Self { child: child.map_err(failed)?, log: log.clone(), code: *code };
            while !fs::read_to_string(log).is_ok_and(|text| text.contains("Server is ready")) {
                if let Ok(fault) = timeout(READY_POLL_INTERVAL, server.ended()).await {
                    return Err(fault);
                }
            }
            Ok(server)
        });
        let timeout_fault =
            || halt(*code, format!("{PROGRAM} was not ready after {START_STOP_TIMEOUT:?}")).hint(log_hint(log));
        started.await.map_err(|_| timeout_fault())?
    }

    /// Waits until the server exits unexpectedly. Cancel safe.
    pub(crate) async fn ended(&mut self) -> Fault {
        let status = self.child.ended().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let fault = halt(self.code, format!("{PROGRAM} has ended ({status})")).hint(log_hint(&self.log));
        fault.cause(log.lines().next_back().unwrap_or("it has logged nothing").to_owned())
    }

    /// Stops the server with a signal, and waits for it to exit.
    pub(crate) async fn stop(mut self, signal: Signal) {
        self.child.signal(signal);
        if timeout(START_STOP_TIMEOUT, self.child.ended()).await.is_err() {
            self.child.signal(Signal::KILL);
        }
    }
}

fn log_hint(log: &Path) -> String {
    format!("see its log: {}", log.display())
}

/// Opens, locks and truncates the log. The server inherits the lock, so this waits for a previous server to exit.
async fn open_locked_log(log: &Path) -> io::Result<File> {
    let file = File::options().create(true).append(true).open(log)?;
    loop {
        match file.try_lock() {
            Ok(()) => return file.set_len(0).map(|()| file),
            Err(fs::TryLockError::WouldBlock) => sleep(READY_POLL_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
}

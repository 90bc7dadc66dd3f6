//! The built-in NATS server of `waljet serve`. Its store (the JetStream data) is in a temporary directory, and is
//! discarded on exit. A server that exits is restarted. One that is broken is replaced, and filled from the database.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::warn;
use waljet_config::Settings;
use waljet_config::database_url::exported;
use waljet_fault::{Code, Fault};
use waljet_jetstream::error::UNREACHABLE;
use waljet_job::halt;
use waljet_ops::error::SERVE;
use waljet_relay::assemble::RelayStatus;

use super::failure_detector::{FailureDetector, FreeSpace};
use crate::machine::child::Ending;
use crate::machine::nats_server::{NatsServer, NatsServerOptions};
use crate::machine::ports::HeldPort;
use crate::machine::settings_file::{create_own, create_private};
use crate::machine::temporary_directory;
use crate::probes::Probes;

/// How often the server's health is checked.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The `GOMEMLIMIT`. Without it, Go lets the heap grow to twice its live size. It is a soft limit.
const MEMORY_LIMIT: &str = "128MiB";
/// The `GOMEMLIMIT` if the server's files are also in memory.
const MEMORY_LIMIT_WITH_TMPFS: &str = "64MiB";
const CONFIGURATION_FILE: &str = "nats-server.conf";
const STORE_DIRECTORY: &str = "store";
const USER: &str = "waljet";

/// The server's address and password. They stay the same for the lifetime of the process, because the user's command
/// has them in its environment.
pub(crate) struct Login {
    pub(crate) port: HeldPort,
    pub(crate) password: String,
}

impl Login {
    pub(crate) fn url(&self) -> String {
        format!("nats://{USER}:{}@127.0.0.1:{}", self.password, self.port.number)
    }
}

/// A server with its directory.
pub(crate) struct TemporaryServer<'a> {
    login: &'a Login,
    server: Option<NatsServer>,
    directory: Directory,
    /// The free bytes when the server was started.
    free_space: u64,
}

impl<'a> TemporaryServer<'a> {
    /// Starts one with an empty store.
    pub(super) async fn start(login: &'a Login) -> Result<Self, Fault> {
        let directory = Directory::create(login.port.number).map_err(unwritable)?;
        let mut new = Self { login, server: None, directory, free_space: 0 };
        new.start_server().await?;
        Ok(new)
    }

    /// Restarts the server whenever it exits, and completes when its store is no longer usable.
    pub(super) async fn until_broken(&mut self, failure_detector: &mut FailureDetector, probes: &Probes<'_>) {
        let reason = loop {
            let Some(server) = &mut self.server else { return };
            let ended = timeout(HEALTH_POLL_INTERVAL, server.ended()).await;
            // The server notices a deleted file only when it needs it, so look for deletions here. A cleanup of old
            // temporary files would remove the configuration first, since it is the oldest.
            if ![CONFIGURATION_FILE, STORE_DIRECTORY].iter().all(|name| self.directory.path.join(name).exists()) {
                break format!("files were removed from directory {:?}", self.directory.path);
            }
            if let Ok(fault) = ended {
                warn!(code = %fault.code, error = fault.summary(), "starting nats-server again");
                if let Err(fault) = self.restart().await {
                    break fault.summary();
                }
            } else if let Some(relay) = probes.relay_status() {
                let (code, reason) = self.symptom(&relay).await.unzip();
                if failure_detector
                    .record_poll(code, FreeSpace { at_start: self.free_space, now: self.directory.free_space() })
                {
                    break reason.unwrap_or_default().to_owned();
                }
            }
        };
        warn!(code = %SERVE, reason, "the built-in NATS server is broken: a new one is filled from the database");
    }

    /// Kills the server, and removes its directory.
    pub(super) async fn remove(mut self) {
        if let Some(server) = self.server.take() {
            server.stop(Signal::KILL).await;
        }
    }

    /// Returns the code and the text of the fault that keeps the relay from working, if there is one.
    async fn symptom<'r>(&self, relay: &'r RelayStatus) -> Option<(&'r str, &'r str)> {
        let address = (Ipv4Addr::LOCALHOST, self.login.port.number);
        // A standby uses its server only when there are new events, so probe it: NATS greets every new connection.
        let greeting = async { TcpStream::connect(address).await?.read_u8().await };
        if relay.is_standby() && !matches!(timeout(HEALTH_POLL_INTERVAL, greeting).await, Ok(Ok(_))) {
            return Some((UNREACHABLE.name(), "it does not respond"));
        }
        let code = relay.refill_fault.map(Code::name).or(relay.pipeline.code.as_deref())?;
        Some((code, relay.pipeline.reason.as_deref().unwrap_or_default()))
    }

    /// Starts the server again with the same store. It tries twice, because a platform that signals all processes may
    /// do so again while the server starts.
    async fn restart(&mut self) -> Result<(), Fault> {
        self.server = None;
        if self.start_server().await.is_ok() {
            return Ok(());
        }
        sleep(HEALTH_POLL_INTERVAL).await;
        self.start_server().await
    }

    async fn start_server(&mut self) -> Result<(), Fault> {
        self.free_space = self.directory.free_space();
        let (Login { port, password }, directory) = (self.login, &self.directory.path);
        // The password goes into a file, because every user of the machine can read a process's arguments.
        let file = directory.join(CONFIGURATION_FILE);
        let login = format!("authorization {{ user: {USER}, password: \"{password}\" }}\n");
        fs::write(&file, login).map_err(unwritable)?;
        let (store, log) = (directory.join(STORE_DIRECTORY), directory.join("nats-server.log"));
        let options = NatsServerOptions { port: port.number, store, log, ending: Ending::Killed, code: SERVE };
        let memory = if temporary_directory::is_in_memory() { MEMORY_LIMIT_WITH_TMPFS } else { MEMORY_LIMIT };
        let server = NatsServer::start(&options, |command| {
            command.arg("--config").arg(file).env("GOMEMLIMIT", exported("GOMEMLIMIT").as_deref().unwrap_or(memory));
        });
        self.server = Some(server.await?);
        Ok(())
    }
}

/// A temporary directory. Its lock tells later processes, and systemd's cleanup of old files, that it is still in use.
struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    const PREFIX: &str = "nats-";

    /// Creates one, and removes those that killed processes have left.
    fn create(port: u16) -> io::Result<Self> {
        let parent = Settings::spare_folder();
        create_own(&parent)?;
        // Lock the parent, so that no process sees a directory between its creation and its lock.
        let parent_lock = File::open(&parent)?;
        parent_lock.lock()?;
        for entry in fs::read_dir(&parent)?.flatten() {
            let is_abandoned = || File::open(entry.path()).is_ok_and(|directory| directory.try_lock().is_ok());
            if entry.file_name().to_string_lossy().starts_with(Self::PREFIX) && is_abandoned() {
                // If this fails, the next process tries again.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let path = parent.join(format!("{}{port}-{}", Self::PREFIX, std::process::id()));
        create_private(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the free bytes of its file system.
    fn free_space(&self) -> u64 {
        rustix::fs::statvfs(&self.path).map_or(0, |found| found.f_bavail.saturating_mul(found.f_frsize))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // If this fails, the next process removes it.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn unwritable(error: io::Error) -> Fault {
    halt(SERVE, format!("directory {:?} cannot be written", Settings::spare_folder()))
        .cause(error)
        .hint("set TMPDIR to a directory for the NATS store; in a read-only container, mount an empty volume at /tmp")
}

//! The NATS server of a process. Its store is in a temporary folder, and nothing of it is kept.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;
use tracing::warn;
use waljet_config::Settings;
use waljet_config::database_url::exported;
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_ops::error::SERVE;

use crate::machine::child::Ending;
use crate::machine::nats_server::{NatsServer, Place};
use crate::machine::settings_file::{create_own, create_private};

/// The pause after a start that has failed.
const START_AGAIN: Duration = Duration::from_secs(1);
/// Without a limit, Go lets the heap grow to twice of what is in use. The server may exceed this one if it has to.
const MEMORY: &str = "128MiB";
const USER: &str = "waljet";

/// The address and the password of the server. They stay the same for the life of the process, since its command has
/// them.
pub(super) struct Login {
    pub(super) port: u16,
    pub(super) password: String,
}

impl Login {
    pub(super) fn url(&self) -> String {
        format!("nats://{USER}:{}@127.0.0.1:{}", self.password, self.port)
    }
}

/// The server, if the process has one. Otherwise the methods do nothing.
pub(super) struct OwnNats<'a>(Option<Running<'a>>);

struct Running<'a> {
    login: &'a Login,
    server: Option<NatsServer>,
    folder: Folder,
}

impl<'a> OwnNats<'a> {
    pub(super) async fn start(login: Option<&'a Login>) -> Result<Self, Fault> {
        let Some(login) = login else { return Ok(Self(None)) };
        let mut running = Running { login, server: None, folder: Folder::create(login.port).map_err(unwritable)? };
        running.start().await?;
        Ok(Self(Some(running)))
    }

    /// Starts it again whenever it ends. Cancel safe.
    pub(super) async fn keep_running(&mut self) -> Infallible {
        let Some(running) = &mut self.0 else { return std::future::pending().await };
        loop {
            if let Some(server) = &mut running.server {
                let fault = server.ended().await;
                warn!(code = %fault.code, error = fault.summary(), "starting nats-server again");
                running.server = None;
            }
            if let Err(fault) = running.start().await {
                warn!(code = %fault.code, error = fault.summary(), "nats-server does not start; trying with an empty store");
                // The next start reports a folder that cannot be used.
                let _ = running.remove_store();
                sleep(START_AGAIN).await;
            }
        }
    }

    /// Replaces the store by an empty one.
    pub(super) async fn empty(&mut self) -> Result<(), Fault> {
        let Some(running) = &mut self.0 else { return Ok(()) };
        running.kill().await;
        running.remove_store().map_err(unwritable)?;
        running.start().await
    }

    /// Ends it, and removes its folder.
    pub(super) async fn stop(self) {
        if let Some(mut running) = self.0 {
            running.kill().await;
        }
    }
}

impl Running<'_> {
    async fn start(&mut self) -> Result<(), Fault> {
        let (Login { port, password }, folder) = (self.login, &self.folder.path);
        // Every user of the machine can read the arguments of a process.
        let file = folder.join("nats-server.conf");
        let login = format!("authorization {{ user: {USER}, password: \"{password}\" }}\n");
        create_private(folder).and_then(|()| fs::write(&file, login)).map_err(unwritable)?;
        let (store, log) = (folder.join("store"), folder.join("nats-server.log"));
        let place = Place { port: *port, store, log, ending: Ending::Killed, code: SERVE };
        let server = NatsServer::start(&place, |command| {
            command.arg("--config").arg(file).env("GOMEMLIMIT", exported("GOMEMLIMIT").as_deref().unwrap_or(MEMORY));
        });
        self.server = Some(server.await?);
        Ok(())
    }

    async fn kill(&mut self) {
        if let Some(server) = self.server.take() {
            server.stop(Signal::KILL).await;
        }
    }

    fn remove_store(&self) -> io::Result<()> {
        fs::remove_dir_all(self.folder.path.join("store"))
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }
}

/// A temporary folder. Its lock shows that its process runs, to later processes and to systemd's clean-up of old files.
struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    const PREFIX: &str = "nats-";

    /// Creates one, and removes those that killed processes have left.
    fn create(port: u16) -> io::Result<Self> {
        let parent = Settings::spare_folder();
        create_own(&parent)?;
        // So no process sees a folder between its creation and its lock.
        let turn = File::open(&parent)?;
        turn.lock()?;
        for entry in fs::read_dir(&parent)?.flatten() {
            let is_left = || File::open(entry.path()).is_ok_and(|folder| folder.try_lock().is_ok());
            if entry.file_name().to_string_lossy().starts_with(Self::PREFIX) && is_left() {
                // The next process tries again.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let path = parent.join(format!("{}{port}-{}", Self::PREFIX, std::process::id()));
        create_private(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // The next process tries again.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn unwritable(error: io::Error) -> Fault {
    halt(SERVE, format!("folder {:?} cannot be written", Settings::spare_folder()))
        .cause(error)
        .hint("set TMPDIR to a folder for the store of NATS; in a read-only container, mount an empty volume at /tmp")
}

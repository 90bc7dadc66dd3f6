//! The blocking functions of a nats-server: its files, its process, its signals.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::NatsOptions;
use super::cluster::Member;
use crate::PortLease;
use crate::folder::{Folder, give, make_private};
use crate::http::http_get;
use crate::log::{log_tail, read_log, show_log_if_failing};
use crate::process::ServerProcess;
use crate::spawn::{ServerCommand, describe};
use crate::wait::poll;

/// How long a start may take. Recovering large streams takes some time.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a stop may take before the server is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take until the log shows a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of the configuration file in the server's folder.
const CONFIG: &str = "nats.conf";

/// The files of a server, and its process while it is running.
#[derive(Debug)]
pub(super) struct NatsProcess {
    options: NatsOptions,
    member: Option<Member>,
    port: PortLease,
    monitor: PortLease,
    process: Option<ServerProcess>,
    /// The process id for callers without the lock; 0 while the server is stopped.
    pid: Arc<AtomicU32>,
    /// This field must be the last one, so that the folder is removed after the process has ended.
    folder: Folder,
}

impl NatsProcess {
    /// Creates the folder, without starting the server.
    pub(super) fn create(options: NatsOptions, member: Option<Member>, pid: Arc<AtomicU32>) -> Result<NatsProcess> {
        let folder = Folder::create("nats")?;
        let (port, monitor) = (PortLease::take()?, PortLease::take()?);
        let server = NatsProcess { options, member, port, monitor, process: None, pid, folder };
        make_private(&server.store())?;
        for (name, content) in &server.options.files {
            server.write_file(name, content)?;
        }
        Ok(server)
    }

    /// Returns the port for clients.
    pub(super) fn port(&self) -> u16 {
        self.port.port()
    }

    /// Returns the port for monitoring.
    pub(super) fn monitor_port(&self) -> u16 {
        self.monitor.port()
    }

    /// Returns the folder of the streams.
    pub(super) fn store(&self) -> PathBuf {
        self.folder.path().join("store")
    }

    /// Returns the path of the log.
    pub(super) fn log(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    /// Starts the server, and waits until it is healthy.
    pub(super) fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.wait_until_served().inspect_err(|_| self.abandon())
    }

    /// Starts the server without waiting for it.
    pub(super) fn spawn(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "start nats-server: it is already running");
        self.write_file(CONFIG, self.config().as_bytes())?;
        let config = self.folder.path().join(CONFIG);
        let command = ServerCommand {
            program: self.options.program.clone(),
            args: vec!["-c".into(), config.clone().into()],
            dir: self.folder.path().to_owned(),
            log: self.log(),
            death_signal: libc::SIGTERM,
        };
        let process = self.process.insert(ServerProcess::start(command, &config)?);
        self.pid.store(process.pid(), Ordering::Release);
        Ok(())
    }

    /// Waits until a started server is healthy.
    pub(super) fn wait_until_served(&mut self) -> Result<()> {
        // A member of a cluster becomes healthy only after it has connected to the others, which may be stopped.
        // And a stream whose files a test has damaged keeps the whole check from passing.
        let path = if self.member.is_some() { "/varz" } else { "/healthz?js-enabled-only=true" };
        let (log, monitor) = (self.log(), self.monitor.port());
        let process = running(&mut self.process)?;
        poll("nats-server to start", START_TIMEOUT, || {
            if let Some(status) = process.ended()? {
                bail!("nats-server ended with {} while starting\n{}", describe(status), log_tail(&log));
            }
            Ok(http_get(monitor, path).is_ok_and(|response| response.status == 200).then_some(()))
        })
    }

    /// Stops the server normally.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.thaw()?;
        let process = running(&mut self.process)?;
        process.signal(libc::SIGTERM)?;
        if process.wait("nats-server to stop", STOP_TIMEOUT).is_err() {
            process.kill()?;
        }
        self.set_stopped();
        Ok(())
    }

    /// Kills the server.
    pub(super) fn kill(&mut self) -> Result<()> {
        running(&mut self.process)?.kill()?;
        self.set_stopped();
        Ok(())
    }

    /// Freezes the server.
    pub(super) fn freeze(&mut self) -> Result<()> {
        running(&mut self.process)?.freeze(|_| Vec::new())
    }

    /// Lets a frozen server continue.
    pub(super) fn thaw(&mut self) -> Result<()> {
        running(&mut self.process)?.thaw(|_| Vec::new())
    }

    /// Starts the lame duck mode.
    pub(super) fn lame_duck(&mut self) -> Result<()> {
        running(&mut self.process)?.signal(libc::SIGUSR2)
    }

    /// Replaces the further configuration.
    pub(super) fn reload(&mut self, extra: String) -> Result<()> {
        self.options.extra = extra;
        self.write_file(CONFIG, self.config().as_bytes())?;
        let log = self.log();
        let before = read_log(&log).len();
        running(&mut self.process)?.signal(libc::SIGHUP)?;
        poll("nats-server to reload", RELOAD_TIMEOUT, || {
            let all = read_log(&log);
            let new = all.get(before..).unwrap_or_default();
            // Other errors at the same time come from clients.
            if let Some(line) = new.lines().find(|line| line.contains("Failed to reload server configuration")) {
                bail!("nats-server refused the configuration: {line}");
            }
            Ok(new.contains("Reloaded server configuration").then_some(()))
        })
    }

    /// Ends the server as fast as possible, whatever its state is.
    pub(super) fn abandon(&mut self) {
        // Its streams are removed anyway, so nothing is lost by a kill.
        let _ = self.kill();
        self.set_stopped();
    }

    /// Writes a file that other users cannot read into the server's folder.
    pub(super) fn write_file(&self, name: &str, content: &[u8]) -> Result<()> {
        let path = self.folder.path().join(name);
        fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .with_context(|| format!("restrict the access to {}", path.display()))?;
        give(&path)
    }

    fn config(&self) -> String {
        let cluster = self.member.as_ref().map(Member::config).unwrap_or_default();
        config(&self.options, self.port(), self.monitor_port(), &self.store()) + &cluster
    }

    fn set_stopped(&mut self) {
        self.process = None;
        self.pid.store(0, Ordering::Release);
    }
}

impl Drop for NatsProcess {
    fn drop(&mut self) {
        self.abandon();
        show_log_if_failing(&format!("nats-server {}", self.options.name), &self.log());
    }
}

fn running(process: &mut Option<ServerProcess>) -> Result<&mut ServerProcess> {
    process.as_mut().context("nats-server is not running")
}

fn config(options: &NatsOptions, port: u16, monitor: u16, store: &Path) -> String {
    let NatsOptions { name, jetstream, extra, .. } = options;
    let mut text = format!("server_name: {name:?}\nlisten: \"127.0.0.1:{port}\"\nhttp: \"127.0.0.1:{monitor}\"\n");
    if let Some(limits) = jetstream {
        text.push_str(&format!(
            "jetstream {{\n  store_dir: {store:?}\n  max_memory_store: {}\n  max_file_store: {}\n  {}\n}}\n",
            limits.max_memory_store, limits.max_file_store, limits.extra
        ));
    }
    text + extra + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{JetStream, Pair};

    #[test]
    fn limits_and_further_lines_are_in_the_configuration() {
        let pair = Pair { postgres: "/x".into(), nats: "/y".into() };
        let mut options = NatsOptions::new(&pair);
        options.extra = "max_payload: 64KB".into();
        options.jetstream = Some(JetStream { extra: "sync_interval: always".into(), ..JetStream::default() });
        let text = config(&options, 21_000, 21_001, Path::new("/tmp/store"));
        for line in ["max_file_store: 4294967296", "sync_interval: always", "max_payload: 64KB", "\"127.0.0.1:21000\""]
        {
            assert!(text.contains(line), "{line} is missing in\n{text}");
        }
    }
}

//! The blocking functions of a PostgreSQL server: its files, its process, its signals.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::memory::Segment;
use super::{PostgresOptions, config, template};
use crate::PortLease;
use crate::folder::{Folder, give};
use crate::log::{log_tail, read_log, show_log_if_failing};
use crate::process::{ServerProcess, children, freeze, send};
use crate::spawn::{ServerCommand, describe};
use crate::wait::poll;

/// How long a start may take, including crash recovery.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a fast stop may take. Each walsender delays it until its client has answered.
const FAST_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an immediate stop may take before the postmaster is killed.
const IMMEDIATE_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long backends may take to detect that their postmaster was killed. After that, they are killed, too.
const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long killed backends may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may take until the log shows a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The request for TLS: the shortest message that PostgreSQL answers.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// A cluster, and its postmaster while it is running.
#[derive(Debug)]
pub(super) struct PostgresProcess {
    options: PostgresOptions,
    /// Settings that were changed after the start; the next start keeps them.
    changed: Vec<(String, String)>,
    port: PortLease,
    process: Option<ServerProcess>,
    /// The segment of the last postmaster, until it was removed.
    segment: Option<Segment>,
    /// The process id for callers without the lock; 0 while the server is stopped.
    pid: Arc<AtomicU32>,
    /// This field must be the last one, so that the folder is removed after the process has ended.
    folder: Folder,
}

impl PostgresProcess {
    /// Creates the cluster, without starting it.
    pub(super) fn create(options: PostgresOptions, pid: Arc<AtomicU32>) -> Result<PostgresProcess> {
        let folder = Folder::create("postgres")?;
        let port = PortLease::take()?;
        let server = PostgresProcess { options, changed: Vec::new(), port, process: None, segment: None, pid, folder };
        template::create(&server.options, &server.data())?;
        server.configure()?;
        Ok(server)
    }

    /// Replaces the stopped cluster by one of the programs in `bin`, with the same data.
    pub(super) fn upgrade(&mut self, bin: PathBuf) -> Result<()> {
        let (data, old_data) = (self.data(), self.folder.path().join("old"));
        // `pg_upgrade` connects through a socket.
        self.options.hba.push("local all all trust".to_owned());
        self.write_file("pg_hba.conf", config::hba(&self.options.auth, &self.options.hba).as_bytes())?;
        fs::rename(&data, &old_data).context("move the old cluster")?;
        let old_bin = std::mem::replace(&mut self.options.bin, bin);
        // A copy of a template could have the system identifier of the old cluster.
        self.options.fresh_initdb = true;
        template::create(&self.options, &data)?;
        self.configure()?;
        self.write_file(config::FILE, config::conf(&self.options, self.port(), &self.changed).as_bytes())?;
        let port = self.port().to_string();
        let mut args =
            ["--no-sync", "-U", super::ROLE, "-p", &port, "-P", &port].map(std::ffi::OsString::from).to_vec();
        for (flag, path) in [("-b", &old_bin), ("-B", &self.options.bin), ("-d", &old_data), ("-D", &data)] {
            args.extend([flag.into(), path.into()]);
        }
        let (program, log) = (self.options.bin.join("pg_upgrade"), self.folder.path().join("pg_upgrade.log"));
        let command = ServerCommand { program, args, dir: old_data, log: log.clone(), death_signal: libc::SIGTERM };
        ensure!(command.run()?.success(), "pg_upgrade failed\n{}", log_tail(&log));
        Ok(())
    }

    /// Writes the files of a new cluster.
    fn configure(&self) -> Result<()> {
        let conf = self.data().join("postgresql.conf");
        let mut text = fs::read_to_string(&conf).context("read postgresql.conf")?;
        text.push_str(&format!("\ninclude '{}'\n", config::FILE));
        fs::write(&conf, text).context("write postgresql.conf")?;
        self.write_file("pg_hba.conf", config::hba(&self.options.auth, &self.options.hba).as_bytes())?;
        self.options.files.iter().try_for_each(|(name, content)| self.write_file(name, content))
    }

    /// Returns the port.
    pub(super) fn port(&self) -> u16 {
        self.port.port()
    }

    /// Returns the data folder.
    pub(super) fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the path of the log.
    pub(super) fn log(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    /// Starts the server, and waits until it accepts connections.
    pub(super) fn start(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "start PostgreSQL: it is already running");
        let (data, log) = (self.data(), self.log());
        self.write_file(config::FILE, config::conf(&self.options, self.port(), &self.changed).as_bytes())?;
        let command = ServerCommand {
            program: self.options.bin.join("postgres"),
            args: vec!["-D".into(), data.clone().into()],
            dir: data.clone(),
            log: log.clone(),
            // Immediate shutdown: unlike after a kill, the postmaster removes its shared memory.
            death_signal: libc::SIGQUIT,
        };
        // Stored at once, so that the process is ended even if this function fails.
        let process = self.process.insert(ServerProcess::start(command, &data)?);
        let pid = process.pid();
        self.segment = poll("PostgreSQL to start", START_TIMEOUT, || {
            if let Some(status) = process.ended()? {
                bail!("PostgreSQL ended with {} while starting\n{}", describe(status), log_tail(&log));
            }
            Ok(ready_segment(&data, pid))
        })
        .inspect_err(|_| self.abandon())?;
        self.pid.store(pid, Ordering::Release);
        Ok(())
    }

    /// Stops with SIGINT, as a planned restart does, and returns how long it took.
    pub(super) fn stop_fast(&mut self) -> Result<Duration> {
        self.thaw()?;
        let started = Instant::now();
        let process = self.running()?;
        process.signal(libc::SIGINT)?;
        process.wait("the fast shutdown of PostgreSQL", FAST_STOP_TIMEOUT)?;
        self.set_stopped();
        Ok(started.elapsed())
    }

    /// Stops with SIGQUIT: without a checkpoint, so that the next start recovers from the WAL.
    pub(super) fn stop_immediate(&mut self) -> Result<()> {
        self.thaw()?;
        let process = self.running()?;
        process.signal(libc::SIGQUIT)?;
        if process.wait("the immediate shutdown of PostgreSQL", IMMEDIATE_STOP_TIMEOUT).is_err() {
            return self.kill();
        }
        self.set_stopped();
        Ok(())
    }

    /// Kills the postmaster, and waits until its backends have ended and its shared memory is free.
    pub(super) fn kill(&mut self) -> Result<()> {
        let process = self.running()?;
        let orphans = children(process.pid());
        process.kill()?;
        self.process = None;
        self.pid.store(0, Ordering::Release);
        let Some(segment) = self.segment else { return Ok(()) };
        // Frozen backends would never detect it.
        orphans.iter().for_each(|pid| drop(send(*pid, libc::SIGCONT)));
        let released = || Ok((!segment.in_use()).then_some(()));
        if poll("the backends to end", ORPHAN_EXIT_TIMEOUT, released).is_err() {
            // These backends are executing a long query. While one of them is attached, no new server can start.
            orphans.iter().for_each(|pid| drop(send(*pid, libc::SIGKILL)));
            poll("the killed backends to end", KILL_TIMEOUT, released)?;
        }
        Ok(())
    }

    /// Freezes the whole server.
    pub(super) fn freeze(&mut self) -> Result<()> {
        self.running()?.freeze(children)
    }

    /// Lets a frozen server continue, and also backends that were frozen separately.
    pub(super) fn thaw(&mut self) -> Result<()> {
        self.running()?.thaw(children)
    }

    /// Freezes one backend.
    pub(super) fn freeze_backend(&mut self, backend: u32) -> Result<()> {
        freeze(self.own(backend)?)
    }

    /// Sends a signal to one backend.
    pub(super) fn signal_backend(&mut self, backend: u32, signal: i32) -> Result<()> {
        send(self.own(backend)?, signal).with_context(|| format!("send signal {signal} to backend {backend}"))
    }

    /// Changes settings for now and for later starts. A running server reads them at once.
    pub(super) fn set(&mut self, settings: Vec<(String, String)>) -> Result<()> {
        self.changed.extend(settings);
        self.write_file(config::FILE, config::conf(&self.options, self.port(), &self.changed).as_bytes())?;
        self.reload()
    }

    /// Changes who may connect, and how.
    pub(super) fn set_hba(&mut self, lines: &[String]) -> Result<()> {
        self.write_file("pg_hba.conf", config::hba(&self.options.auth, lines).as_bytes())?;
        self.reload()
    }

    /// Writes a file that other users cannot read into the data folder, as PostgreSQL requires for keys.
    pub(super) fn write_file(&self, name: &str, content: &[u8]) -> Result<()> {
        let path = self.data().join(name);
        fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
            .with_context(|| format!("restrict the access to {}", path.display()))?;
        give(&path)
    }

    /// Ends the server as fast as possible, whatever its state is.
    pub(super) fn abandon(&mut self) {
        if self.process.is_some() && self.stop_immediate().is_err() {
            let _ = self.kill();
        }
        self.process = None;
        self.pid.store(0, Ordering::Release);
        if let Some(segment) = self.segment.take() {
            segment.remove();
        }
    }

    fn reload(&mut self) -> Result<()> {
        let Some(process) = &self.process else { return Ok(()) };
        let log = self.log();
        let count = || read_log(&log).matches("reloading configuration files").count();
        let before = count();
        process.signal(libc::SIGHUP)?;
        poll("PostgreSQL to reload", RELOAD_TIMEOUT, || Ok((count() > before).then_some(())))?;
        self.served().context("wait until PostgreSQL has read its settings")
    }

    /// Waits for the answer to a new connection.
    ///
    /// The postmaster handles one request after the other, and logs a reload before it executes it. So a connection
    /// that is answered after that log line uses the new settings.
    fn served(&self) -> Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port()))?;
        stream.set_read_timeout(Some(RELOAD_TIMEOUT))?;
        stream.write_all(&SSL_REQUEST)?;
        Ok(stream.read_exact(&mut [0])?)
    }

    /// Returns an error unless the process is a backend of this server.
    fn own(&mut self, backend: u32) -> Result<u32> {
        let postmaster = self.running()?.pid();
        ensure!(children(postmaster).contains(&backend), "process {backend} is not a backend of this server");
        Ok(backend)
    }

    fn running(&mut self) -> Result<&mut ServerProcess> {
        self.process.as_mut().context("PostgreSQL is not running")
    }

    /// Notes that the postmaster has ended normally and has removed its shared memory.
    fn set_stopped(&mut self) {
        self.process = None;
        self.segment = None;
        self.pid.store(0, Ordering::Release);
    }
}

impl Drop for PostgresProcess {
    fn drop(&mut self) {
        self.abandon();
        show_log_if_failing("PostgreSQL", &self.log());
    }
}

/// Reads from `postmaster.pid` whether the postmaster with this id accepts connections.
///
/// Line 1 is the process id, which may be that of an earlier postmaster; line 7 is the shared memory; line 8 is the
/// state.
fn ready_segment(data: &Path, pid: u32) -> Option<Option<Segment>> {
    let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let ours = lines.first()?.parse() == Ok(pid);
    (ours && *lines.get(7)? == "ready").then(|| Segment::parse(lines[6]))
}

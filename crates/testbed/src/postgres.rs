//! A private PostgreSQL server that can be stopped, killed, frozen and started again.

mod config;
mod memory;
mod server;
mod template;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;

use self::server::PostgresProcess;
use crate::Pair;
use crate::log::read_log;
use crate::process::lock;
use crate::spawn::off_thread;

/// The superuser of every cluster.
const ROLE: &str = "postgres";

/// How clients log in.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Auth {
    /// Without a password.
    Trust,
    /// With SCRAM-SHA-256; this is the password of the superuser.
    Scram(String),
}

/// Whether commits survive a crash of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Yes, with PostgreSQL's defaults: for the demo, for measurements and for tests with crashes.
    Durable,
    /// No: without fsync, which is faster. Commits still survive a kill of the server.
    Volatile,
}

/// The options of a PostgreSQL server.
#[derive(Debug, Clone)]
pub struct PostgresOptions {
    /// The folder that holds `postgres` and `initdb`.
    pub bin: PathBuf,
    /// Settings, which override those of the testbed.
    pub settings: Vec<(String, String)>,
    /// Whether commits survive a crash of the machine; the default is volatile.
    pub durability: Durability,
    /// How clients log in; the default is without a password.
    pub auth: Auth,
    /// Lines of `pg_hba.conf` that come before those of the testbed.
    pub hba: Vec<String>,
    /// Files in the data folder, such as the server's key, which other users cannot read.
    pub files: Vec<(String, Vec<u8>)>,
    /// Further arguments for `initdb`, such as `--wal-segsize=1`.
    pub initdb: Vec<String>,
    /// Whether to run `initdb` instead of copying a template, so that the cluster has its own system identifier.
    pub fresh_initdb: bool,
}

impl PostgresOptions {
    /// Returns the default options for the PostgreSQL of a pair.
    pub fn new(pair: &Pair) -> PostgresOptions {
        PostgresOptions {
            bin: pair.postgres.clone(),
            settings: Vec::new(),
            durability: Durability::Volatile,
            auth: Auth::Trust,
            hba: Vec::new(),
            files: Vec::new(),
            initdb: Vec::new(),
            fresh_initdb: false,
        }
    }
}

/// A private PostgreSQL server; dropping it stops it and removes its data.
///
/// The methods that change its state run one after the other, in a separate thread.
#[derive(Debug)]
pub struct Postgres {
    port: u16,
    data: PathBuf,
    log: PathBuf,
    auth: Auth,
    pid: Arc<AtomicU32>,
    server: Arc<Mutex<PostgresProcess>>,
}

impl Postgres {
    /// Creates a cluster and starts it.
    pub async fn start(options: PostgresOptions) -> Result<Postgres> {
        off_thread(move || {
            let pid = Arc::new(AtomicU32::new(0));
            let auth = options.auth.clone();
            let mut server = PostgresProcess::create(options, pid.clone())?;
            server.start()?;
            let (port, data, log) = (server.port(), server.data(), server.log());
            Ok(Postgres { port, data, log, auth, pid, server: Arc::new(Mutex::new(server)) })
        })
        .await
    }

    /// Returns the URL of the database `postgres` for the superuser.
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// Returns the same URL with another port, such as that of a proxy.
    pub fn url_at(&self, port: u16) -> String {
        let password = match &self.auth {
            Auth::Trust => String::new(),
            Auth::Scram(password) => format!(":{password}"),
        };
        format!("postgres://{ROLE}{password}@127.0.0.1:{port}/postgres")
    }

    /// Returns the port, which does not change while the server exists.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the process id of the postmaster while it is running.
    pub fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Acquire)).filter(|pid| *pid != 0)
    }

    /// Returns the data folder.
    pub fn data_dir(&self) -> &Path {
        &self.data
    }

    /// Returns the server's log of all its starts.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    /// Starts the server again after a stop or a kill.
    pub async fn start_again(&self) -> Result<()> {
        self.with(PostgresProcess::start).await
    }

    /// Stops the server normally, and starts it again.
    pub async fn restart(&self) -> Result<()> {
        self.with(|server| server.stop_fast().and_then(|_| server.start())).await
    }

    /// Stops the server normally, as for a planned restart, and returns how long that took.
    ///
    /// PostgreSQL waits for each walsender until its client has received and confirmed all WAL, so the time shows
    /// whether a relay releases its connection.
    pub async fn stop_fast(&self) -> Result<Duration> {
        self.with(PostgresProcess::stop_fast).await
    }

    /// Stops without a checkpoint; the next start recovers.
    pub async fn stop_immediate(&self) -> Result<()> {
        self.with(PostgresProcess::stop_immediate).await
    }

    /// Kills the postmaster with SIGKILL, and waits until its backends have ended, too.
    pub async fn kill(&self) -> Result<()> {
        self.with(PostgresProcess::kill).await
    }

    /// Freezes the postmaster and all backends: connections stay open, but the server does not answer.
    pub async fn freeze(&self) -> Result<()> {
        self.with(PostgresProcess::freeze).await
    }

    /// Lets a frozen server continue.
    pub async fn thaw(&self) -> Result<()> {
        self.with(PostgresProcess::thaw).await
    }

    /// Freezes one backend or walsender, by its process id in `pg_stat_activity`.
    pub async fn freeze_backend(&self, pid: u32) -> Result<()> {
        self.with(move |server| server.freeze_backend(pid)).await
    }

    /// Lets one frozen backend continue.
    pub async fn thaw_backend(&self, pid: u32) -> Result<()> {
        self.with(move |server| server.signal_backend(pid, libc::SIGCONT)).await
    }

    /// Kills one backend. The postmaster then ends all others and recovers.
    pub async fn kill_backend(&self, pid: u32) -> Result<()> {
        self.with(move |server| server.signal_backend(pid, libc::SIGKILL)).await
    }

    /// Changes settings. A running server reloads them; some need a restart.
    pub async fn set(&self, settings: &[(&str, &str)]) -> Result<()> {
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        self.with(move |server| server.set(settings)).await
    }

    /// Replaces the caller's lines of `pg_hba.conf` and reloads.
    pub async fn set_hba(&self, lines: &[&str]) -> Result<()> {
        let lines: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        self.with(move |server| server.set_hba(&lines)).await
    }

    /// Replaces files of the data folder, such as its certificate, and reloads.
    pub async fn put(&self, files: Vec<(String, Vec<u8>)>) -> Result<()> {
        self.with(move |server| {
            files.iter().try_for_each(|(name, content)| server.write_file(name, content))?;
            server.set(Vec::new())
        })
        .await
    }

    /// Upgrades the stopped server with `pg_upgrade` of the programs in `bin`. It keeps its port and its settings.
    pub async fn upgrade(&self, bin: PathBuf) -> Result<()> {
        self.with(move |server| server.upgrade(bin)).await
    }

    async fn with<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut PostgresProcess) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let server = self.server.clone();
        off_thread(move || job(&mut lock(&server))).await
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // This must happen here: the last reference may be in a thread that nobody waits for.
        lock(&self.server).abandon();
    }
}

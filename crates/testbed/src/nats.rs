//! A private nats-server that can be stopped, killed, frozen and started again.

mod cluster;
mod operator;
mod server;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::Result;

pub use self::cluster::NatsCluster;
pub use self::operator::Operator;
use self::server::NatsProcess;
use crate::Pair;
use crate::log::read_log;
use crate::process::lock;
use crate::spawn::off_thread;

/// The limits of JetStream. Without them, nats-server reserves most of the memory and of the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JetStream {
    /// For streams in memory, in bytes.
    pub max_memory_store: u64,
    /// For streams in files, in bytes.
    pub max_file_store: u64,
    /// Further configuration lines for JetStream, such as `sync_interval: always`.
    pub extra: String,
}

impl Default for JetStream {
    fn default() -> Self {
        JetStream { max_memory_store: 256 << 20, max_file_store: 4 << 30, extra: String::new() }
    }
}

/// The options of a nats-server.
#[derive(Debug, Clone)]
pub struct NatsOptions {
    /// The executable.
    pub program: PathBuf,
    /// The server's name.
    pub name: String,
    /// JetStream and its limits; `None` turns it off.
    pub jetstream: Option<JetStream>,
    /// Further configuration, such as accounts or TLS.
    pub extra: String,
    /// Files in the server's folder, which `extra` can refer to by name.
    pub files: Vec<(String, Vec<u8>)>,
}

impl NatsOptions {
    /// Returns the default options for the nats-server of a pair.
    pub fn new(pair: &Pair) -> NatsOptions {
        NatsOptions {
            program: pair.nats.clone(),
            name: "testbed".to_owned(),
            jetstream: Some(JetStream::default()),
            extra: String::new(),
            files: Vec::new(),
        }
    }
}

/// Splits the result of [`NatsCluster::url`] into the addresses for a client.
pub fn addresses(url: &str) -> Vec<String> {
    url.split(',').map(str::to_owned).collect()
}

/// A private nats-server; dropping it stops it and removes its streams.
///
/// The methods that change its state run one after the other, in a separate thread.
#[derive(Debug)]
pub struct Nats {
    name: String,
    port: u16,
    monitor_port: u16,
    store: PathBuf,
    log: PathBuf,
    pid: Arc<AtomicU32>,
    server: Arc<Mutex<NatsProcess>>,
}

impl Nats {
    /// Starts a new server.
    pub async fn start(options: NatsOptions) -> Result<Nats> {
        off_thread(move || {
            let nats = Nats::create(options, None)?;
            lock(&nats.server).start()?;
            Ok(nats)
        })
        .await
    }

    /// Creates the folder of a server, without starting it.
    fn create(options: NatsOptions, member: Option<cluster::Member>) -> Result<Nats> {
        let pid = Arc::new(AtomicU32::new(0));
        let name = options.name.clone();
        let server = NatsProcess::create(options, member, pid.clone())?;
        let (port, monitor_port, store, log) = (server.port(), server.monitor_port(), server.store(), server.log());
        Ok(Nats { name, port, monitor_port, store, log, pid, server: Arc::new(Mutex::new(server)) })
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// Returns the same URL with another port, such as that of a proxy.
    pub fn url_at(&self, port: u16) -> String {
        format!("nats://127.0.0.1:{port}")
    }

    /// Returns the server's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the port for clients, which does not change while the server exists.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the port of `/varz`, `/jsz` and `/healthz`.
    pub fn monitor_port(&self) -> u16 {
        self.monitor_port
    }

    /// Returns the process id, while the server runs.
    pub fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Acquire)).filter(|pid| *pid != 0)
    }

    /// Returns the folder of the streams. If it is removed while the server is stopped, the streams are lost.
    pub fn store_dir(&self) -> &Path {
        &self.store
    }

    /// Returns the server's log of all its starts.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    /// Starts the server again after a stop or a kill.
    pub async fn start_again(&self) -> Result<()> {
        self.with(NatsProcess::start).await
    }

    /// Stops the server and starts it again.
    pub async fn restart(&self) -> Result<()> {
        self.with(|server| server.stop().and_then(|()| server.start())).await
    }

    /// Stops the server normally.
    pub async fn stop(&self) -> Result<()> {
        self.with(NatsProcess::stop).await
    }

    /// Kills the server with SIGKILL.
    pub async fn kill(&self) -> Result<()> {
        self.with(NatsProcess::kill).await
    }

    /// Freezes the server: connections stay open, but it does not answer.
    pub async fn freeze(&self) -> Result<()> {
        self.with(NatsProcess::freeze).await
    }

    /// Lets a frozen server continue.
    pub async fn thaw(&self) -> Result<()> {
        self.with(NatsProcess::thaw).await
    }

    /// Starts the lame duck mode, in which the server disconnects its clients before it stops, as in a rolling upgrade.
    /// Returns at once.
    pub async fn lame_duck(&self) -> Result<()> {
        self.with(NatsProcess::lame_duck).await
    }

    /// Replaces the further configuration, for now and for later starts.
    pub async fn reload(&self, extra: &str) -> Result<()> {
        let extra = extra.to_owned();
        self.with(move |server| server.reload(extra)).await
    }

    /// Replaces files that the configuration refers to; a reload reads them.
    pub async fn put(&self, files: Vec<(String, Vec<u8>)>) -> Result<()> {
        self.with(move |server| files.iter().try_for_each(|(name, content)| server.write_file(name, content))).await
    }

    async fn with<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut NatsProcess) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let server = self.server.clone();
        off_thread(move || job(&mut lock(&server))).await
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        // This must happen here: the last reference may be in a thread that nobody waits for.
        lock(&self.server).abandon();
    }
}

//! A TCP proxy that simulates failures of a network.
//!
//! ```text
//! client ── socket ── read ─▶ queue (due times) ─▶ write ── socket ── server
//!                     read ◀─ queue (due times) ◀─ write
//! ```
//!
//! It runs in a separate thread, so that a blocking test does not slow the connections down.

mod connection;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use self::connection::serve;
use crate::PortLease;

/// How many requests may wait; each caller waits for its own one.
const REQUESTS: usize = 64;
/// How long binding the port again may take.
const BIND_TIMEOUT: Duration = Duration::from_secs(60);

/// The direction of the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
    /// Both directions.
    Both,
}

impl Direction {
    /// Returns whether this includes the direction `way`.
    fn covers(self, way: Direction) -> bool {
        self == way || self == Direction::Both
    }
}

/// What the proxy does with all connections, old and new, until the mode changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Forwards everything.
    Pass,
    /// Forwards everything with this delay, without reducing the throughput.
    Delay(Duration),
    /// Forwards nothing in this direction; the data arrives after the mode has changed.
    Stall(Direction),
    /// Stalls each connection just before the data with this text, such as a query, until the mode changes.
    HoldAt(&'static str),
    /// Closes each connection after this many more bytes, even in the middle of a message.
    Cut {
        /// The direction whose bytes count.
        direction: Direction,
        /// The number of bytes.
        after: u64,
    },
    /// Resets each connection; new ones as soon as they are made.
    Reset,
    /// Resets each connection and closes the port, so that new ones are refused.
    Refuse,
    /// Closes the connections to the server, but keeps those of the clients open: clients receive nothing, and what
    /// they send is discarded. The next mode resets them.
    HalfOpen,
}

/// The state that all connections watch.
#[derive(Debug, Clone, Copy)]
struct ProxyState {
    mode: Mode,
    /// Increased by each change of the mode; bytes are counted from there.
    generation: u64,
    /// The server's port for new clients.
    upstream: u16,
    /// Increased to reset the existing connections.
    resets: u64,
    /// Increased to leave the server with the existing connections.
    strands: u64,
    /// Whether the kernel ignores the server on those connections, too.
    strands_silently: bool,
}

/// A change of the state, with the channel to confirm it.
struct ModeChange {
    change: Box<dyn FnOnce(&mut ProxyState) + Send>,
    done: SyncSender<Result<()>>,
}

/// A proxy with its own port, for a server on this machine.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    /// Closing the channel ends the thread. It is an option only so that `drop` can close it.
    requests: Option<mpsc::Sender<ModeChange>>,
    counts: Arc<ConnectionCounts>,
    thread: Option<JoinHandle<()>>,
}

/// The numbers of connections.
#[derive(Debug, Default)]
struct ConnectionCounts {
    open: AtomicUsize,
    accepted: AtomicU64,
    held: AtomicU64,
}

impl Proxy {
    /// Starts a proxy for a port on loopback; it forwards everything.
    pub fn start(upstream: u16) -> Result<Proxy> {
        let lease = PortLease::take()?;
        let port = lease.port();
        let runtime = Builder::new_current_thread().enable_all().build().context("start the proxy")?;
        // Bound here, so that the port answers at once; without a runtime, because the caller may already be in one.
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).context("bind the proxy")?;
        listener.set_nonblocking(true).context("bind the proxy")?;
        let listener = {
            let _inside = runtime.enter();
            TcpListener::from_std(listener).context("bind the proxy")?
        };
        let (requests, queue) = mpsc::channel(REQUESTS);
        let counts = Arc::new(ConnectionCounts::default());
        let state =
            ProxyState { mode: Mode::Pass, generation: 0, upstream, resets: 0, strands: 0, strands_silently: false };
        let accepting = Accepting { lease, listener: Some(listener), state, counts: counts.clone() };
        let thread = thread::Builder::new().name("proxy".to_owned());
        let thread = thread.spawn(move || runtime.block_on(accepting.run(queue))).context("start the proxy")?;
        Ok(Proxy { port, requests: Some(requests), counts, thread: Some(thread) })
    }

    /// Returns the port to connect to, which does not change while the proxy exists.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Changes the mode, and returns when the change is effective.
    pub fn set(&self, mode: Mode) -> Result<()> {
        self.request(move |state| {
            state.mode = mode;
            state.generation += 1;
        })
    }

    /// Connects new clients to another port on loopback; existing connections stay.
    pub fn set_upstream(&self, upstream: u16) -> Result<()> {
        self.request(move |state| state.upstream = upstream)
    }

    /// Resets the existing connections on both sides, in any mode.
    pub fn reset_connections(&self) -> Result<()> {
        self.request(|state| state.resets += 1)
    }

    /// Resets the existing clients, but leaves the server with connections that still look alive.
    ///
    /// This is the state of a server after a network failure: a walsender still holds its slot. The proxy keeps these
    /// connections until [`Proxy::reset_connections`]; new clients are served normally.
    pub fn strand_server(&self) -> Result<()> {
        self.request(|state| (state.strands, state.strands_silently) = (state.strands + 1, false))
    }

    /// Like [`Proxy::strand_server`], but as if the clients' machine had vanished: on Linux, not even the kernel
    /// acknowledges the server's data and keepalives.
    pub fn strand_server_silently(&self) -> Result<()> {
        self.request(|state| (state.strands, state.strands_silently) = (state.strands + 1, true))
    }

    /// Returns how many connections are open, including those that are only kept for the server.
    pub fn connections(&self) -> usize {
        self.counts.open.load(Ordering::Acquire)
    }

    /// Returns how many connections were accepted in total.
    pub fn accepted(&self) -> u64 {
        self.counts.accepted.load(Ordering::Acquire)
    }

    /// Returns how often [`Mode::HoldAt`] has stalled a connection.
    pub fn held(&self) -> u64 {
        self.counts.held.load(Ordering::Acquire)
    }

    /// Sends a change, and waits for the proxy's thread to confirm it. That thread never waits for the caller.
    fn request(&self, change: impl FnOnce(&mut ProxyState) + Send + 'static) -> Result<()> {
        let (done, response) = sync_channel(1);
        let requests = self.requests.as_ref().context("the proxy has ended")?;
        let request = ModeChange { change: Box::new(change), done };
        requests.try_send(request).map_err(|_| anyhow!("the proxy accepts no requests"))?;
        response.recv().context("the proxy has ended")?
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The data of the proxy's thread.
struct Accepting {
    lease: PortLease,
    /// `None` while connections are refused.
    listener: Option<TcpListener>,
    state: ProxyState,
    counts: Arc<ConnectionCounts>,
}

impl Accepting {
    /// Accepts connections and executes requests until the last sender is dropped.
    async fn run(mut self, mut requests: mpsc::Receiver<ModeChange>) {
        let (state, watching) = watch::channel(self.state);
        // Dropped at the end, which closes all connections.
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                // 1. Requests first, so that a new connection has the requested mode.
                request = requests.recv() => {
                    let Some(ModeChange { change, done }) = request else { return };
                    state.send_modify(change);
                    self.state = *state.borrow();
                    let _ = done.send(self.listen_or_not().await);
                }
                // 2. Ended connections, so that they do not use memory.
                Some(_) = connections.join_next() => {}
                // 3. New clients.
                client = accept(self.listener.as_ref()) => {
                    self.counts.accepted.fetch_add(1, Ordering::AcqRel);
                    let open = Open::count(self.counts.clone());
                    let watching = watching.clone();
                    connections.spawn(async move {
                        serve(client, watching, &open.0.held).await;
                        drop(open);
                    });
                }
            }
        }
    }

    /// Closes the port or binds it again, according to the mode.
    async fn listen_or_not(&mut self) -> Result<()> {
        if self.state.mode == Mode::Refuse {
            self.listener = None;
            return Ok(());
        }
        let end = Instant::now() + BIND_TIMEOUT;
        while self.listener.is_none() {
            match TcpListener::bind(("127.0.0.1", self.lease.port())).await {
                Ok(listener) => self.listener = Some(listener),
                Err(error) if Instant::now() > end => return Err(error).context("bind the proxy's port again"),
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
        Ok(())
    }
}

/// Waits for a client; endlessly if there is no listener.
async fn accept(listener: Option<&TcpListener>) -> TcpStream {
    loop {
        match listener {
            None => std::future::pending().await,
            Some(listener) => match listener.accept().await {
                Ok((client, _)) => return client,
                // The client has disconnected again, or there are too many open files for a moment.
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            },
        }
    }
}

/// Counts a connection while it exists, even if its task is aborted.
struct Open(Arc<ConnectionCounts>);

impl Open {
    fn count(counts: Arc<ConnectionCounts>) -> Open {
        counts.open.fetch_add(1, Ordering::AcqRel);
        Open(counts)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::AcqRel);
    }
}

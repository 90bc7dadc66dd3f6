//! The pool of idle keep-alive connections. An idle connection has no task and no read buffer, so thousands are cheap.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use http::uri::{Authority, Scheme};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::connection::HttpConnection;
use super::files::max_requests;

/// How often old connections are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The memory limit for the idle connections of all pools. Beyond it, the new connection is closed rather than an old
/// one. If requests cycle through more hosts than fit, evicting the oldest would always close the one needed next.
const IDLE_BYTES: usize = 24 << 20;
static IDLE_BUDGET: Semaphore = Semaphore::const_new(IDLE_BYTES);

/// Scheme, host and port.
pub(super) type UrlOrigin = (Scheme, Authority);

#[derive(Debug)]
struct Idle {
    connection: HttpConnection,
    until: Instant,
    _permit: SemaphorePermit<'static>,
}

#[derive(Debug, Default)]
struct Connections {
    by_origin: HashMap<UrlOrigin, Vec<Idle>>,
    has_sweeper: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pool(Arc<Mutex<Connections>>);

impl Pool {
    /// Takes the most recently used connection, so that surplus connections expire.
    pub(super) fn take(&self, origin: &UrlOrigin) -> Option<HttpConnection> {
        let now = Instant::now();
        loop {
            let Idle { mut connection, until, .. } = lock(&self.0).by_origin.get_mut(origin)?.pop()?;
            if now < until && connection.is_idle() {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection for `time`, if the memory limit allows.
    pub(super) fn put(&self, origin: UrlOrigin, mut connection: HttpConnection, time: Duration) {
        let Some(bytes) = connection.prepare_for_idle() else { return };
        // The byte budget also enforces the limit on open files: each connection is charged at least its share of the
        // budget, so that at most about `max_requests` can be idle.
        let Ok(permit) = IDLE_BUDGET.try_acquire_many(bytes.max(IDLE_BYTES / max_requests()) as u32) else { return };
        let mut connections = lock(&self.0);
        let idle = Idle { connection, until: Instant::now() + time, _permit: permit };
        connections.by_origin.entry(origin).or_default().push(idle);
        if !std::mem::replace(&mut connections.has_sweeper, true) {
            tokio::spawn(sweep(Arc::downgrade(&self.0)));
        }
    }
}

/// Closes expired connections periodically. Ends when the pool is empty or dropped.
async fn sweep(pool: Weak<Mutex<Connections>>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(pool) = pool.upgrade() else { return };
        let (mut connections, now) = (lock(&pool), Instant::now());
        connections.by_origin.retain(|_, idle| {
            idle.retain(|idle| now < idle.until);
            !idle.is_empty()
        });
        if connections.by_origin.is_empty() {
            *connections = Connections::default();
            return;
        }
    }
}

fn lock(connections: &Mutex<Connections>) -> MutexGuard<'_, Connections> {
    connections.lock().unwrap_or_else(PoisonError::into_inner)
}

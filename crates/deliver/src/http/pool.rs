//! Idle connections. They have no task and no buffer of ours, so thousands of them are cheap.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use http::uri::{Authority, Scheme};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use super::files::most_requests;

/// How often old connections are closed.
const SWEEP: Duration = Duration::from_millis(500);
/// The memory of the idle connections of all pools. Beyond it, a new one is closed, not an old one: if more hosts take
/// turns than there are places, the oldest connection is the one that is needed next.
const IDLE_BYTES: usize = 24 << 20;
static PLACES: Semaphore = Semaphore::const_new(IDLE_BYTES);

/// Scheme, host and port.
pub(super) type Origin = (Scheme, Authority);

#[derive(Debug)]
struct Idle {
    connection: Connection,
    until: Instant,
    _place: SemaphorePermit<'static>,
}

#[derive(Debug, Default)]
struct Connections {
    by_origin: HashMap<Origin, Vec<Idle>>,
    has_sweeper: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pool(Arc<Mutex<Connections>>);

impl Pool {
    /// Takes the connection that was used last, so that those which are not needed grow old.
    pub(super) fn take(&self, origin: &Origin) -> Option<Connection> {
        let now = Instant::now();
        loop {
            let Idle { mut connection, until, .. } = lock(&self.0).by_origin.get_mut(origin)?.pop()?;
            if now < until && connection.is_idle() {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection for a time, if there is a place.
    pub(super) fn put(&self, origin: Origin, mut connection: Connection, time: Duration) {
        let Some(bytes) = connection.rest() else { return };
        // Where open files are scarcer than memory, each takes so much that they suffice.
        let Ok(place) = PLACES.try_acquire_many(bytes.max(IDLE_BYTES / most_requests()) as u32) else { return };
        let mut connections = lock(&self.0);
        let idle = Idle { connection, until: Instant::now() + time, _place: place };
        connections.by_origin.entry(origin).or_default().push(idle);
        if !std::mem::replace(&mut connections.has_sweeper, true) {
            tokio::spawn(sweep(Arc::downgrade(&self.0)));
        }
    }
}

/// Ends when the pool is empty or gone.
async fn sweep(pool: Weak<Mutex<Connections>>) {
    loop {
        sleep(SWEEP).await;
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

//! The common connection: a pool of size one for all components of a process that only make occasional short requests.
//!
//! Small plans of hosted databases allow about 20 connections, and the user's service needs most of them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};

/// The shortest time that a request waits for the connection before it opens a new one.
const MIN_ACQUIRE_TIMEOUT: Duration = Duration::from_millis(250);
/// If logins are slow, a request waits for this many login durations. Otherwise the requests queued behind a login
/// would keep abandoning the connection before it is open.
const LOGINS_PER_ACQUIRE_TIMEOUT: u32 = 6;
/// The longest wait for the connection. The leader lease of `waljet serve` allows for two such waits between renewals.
const MAX_ACQUIRE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Holds a connection between requests. It is empty until the first request, and after a fault.
pub(crate) type ConnectionCell<C> = Arc<Mutex<Option<C>>>;

/// A connection that requests use one after the other. They must leave no settings and no locks in its session.
#[derive(Debug)]
pub(crate) struct Common<C> {
    /// The cell that new requests wait for. It is replaced when a slow request holds it for too long.
    current: std::sync::Mutex<ConnectionCell<C>>,
    /// The runtime that owns the connection. `None` in a CLI command, which has one runtime at a time.
    runtime: Option<Handle>,
    /// How long the last login took, in milliseconds. Until the first login has ended, it is assumed to be slow.
    login_time: AtomicU64,
}

impl<C> Common<C> {
    /// Creates the pool for a long-running process. The current runtime must outlive all components that use it.
    pub(crate) fn new() -> Self {
        Self { runtime: Some(Handle::current()), ..Self::of_command() }
    }

    /// Creates the pool for a CLI command. The connection ends with the runtime that opens it.
    pub(crate) fn of_command() -> Self {
        let login_time = AtomicU64::new(MAX_ACQUIRE_TIMEOUT.as_millis() as u64);
        Self { current: std::sync::Mutex::default(), runtime: None, login_time }
    }

    /// Opens a connection whose socket and task belong to the runtime of [`new`](Self::new). Each component has a
    /// runtime of its own, and the connection must not end with the component that happened to open it.
    pub(crate) async fn open<T>(&self, open: impl Future<Output = T>) -> T {
        let (mut open, began) = (pin!(open), Instant::now());
        let opened = poll_fn(|context| {
            let _entered = self.runtime.as_ref().map(Handle::enter);
            open.as_mut().poll(context)
        })
        .await;
        self.login_time.store(began.elapsed().as_millis() as u64, Ordering::Relaxed);
        opened
    }

    /// Waits for the connection. To avoid head-of-line blocking, a slow request, such as one that waits for a lock,
    /// keeps the old connection until it ends, while the other requests continue with a new one.
    pub(crate) async fn lock(&self) -> OwnedMutexGuard<Option<C>> {
        loop {
            let cell = Arc::clone(&self.current());
            if let Ok(guard) = timeout(self.acquire_timeout(), Arc::clone(&cell).lock_owned()).await {
                return guard;
            }
            let mut current = self.current();
            // Another waiting request may have replaced it already.
            if Arc::ptr_eq(&current, &cell) {
                tracing::debug!("a request is slow; opening a new connection for the others");
                *current = ConnectionCell::default();
            }
        }
    }

    /// Returns how long a request waits for the connection before it opens a new one.
    fn acquire_timeout(&self) -> Duration {
        let login = Duration::from_millis(self.login_time.load(Ordering::Relaxed));
        // A CLI command always waits the longest time: it has no lease to renew, and its database is often far away.
        let min_timeout = if self.runtime.is_some() { MIN_ACQUIRE_TIMEOUT } else { MAX_ACQUIRE_TIMEOUT };
        (login * LOGINS_PER_ACQUIRE_TIMEOUT).clamp(min_timeout, MAX_ACQUIRE_TIMEOUT)
    }

    fn current(&self) -> std::sync::MutexGuard<'_, ConnectionCell<C>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Creates a request that takes this time, and returns the name of the request that has opened its connection.
    async fn request(common: &Common<Arc<str>>, name: &str, takes: Duration) -> Arc<str> {
        let mut cell = common.lock().await;
        let connection = Arc::clone(cell.get_or_insert_with(|| name.into()));
        sleep(takes).await;
        connection
    }

    #[tokio::test]
    async fn a_connection_outlives_the_runtime_of_the_part_that_has_opened_it() {
        let common = Common::<()>::new();
        let part = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(common.open(async { Some(tokio::spawn(sleep(MIN_ACQUIRE_TIMEOUT))) }))
        });
        assert!(part.join().unwrap().unwrap().await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn short_requests_wait_for_each_other() {
        let (common, short) = (Common::new(), MIN_ACQUIRE_TIMEOUT / 4);
        let used = tokio::join!(biased; request(&common, "a", short), request(&common, "b", short));
        assert_eq!((&*used.0, &*used.1), ("a", "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_logins_do_not_keep_replacing_each_other() {
        let (common, logins) = (Common::new(), AtomicU64::new(0));
        let part = async || {
            for _ in 0..100 {
                let mut cell = common.lock().await;
                if cell.is_none() {
                    common.open(sleep(MIN_ACQUIRE_TIMEOUT * 2)).await;
                    *cell = Some(logins.fetch_add(1, Ordering::Relaxed));
                }
                drop(cell);
                sleep(MIN_ACQUIRE_TIMEOUT / 5).await;
            }
        };
        tokio::join!(part(), part(), part());
        assert_eq!(logins.into_inner(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn those_behind_a_slow_request_share_one_new_connection_and_the_old_one_is_closed() {
        let (common, short) = (Common::new(), MIN_ACQUIRE_TIMEOUT / 4);
        let (slow, second, third) = tokio::join!(
            biased;
            request(&common, "slow", MIN_ACQUIRE_TIMEOUT * 100),
            request(&common, "other", short),
            request(&common, "other", short),
        );
        assert_eq!(&*second, "other");
        assert!(Arc::ptr_eq(&second, &third));
        assert_eq!(Arc::strong_count(&slow), 1);
        assert_eq!(&*request(&common, "later", short).await, "other");
    }
}

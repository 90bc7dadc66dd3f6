//! A short-lived DNS cache that serves stale entries while the resolver is slow. Callers must check an address before
//! they connect to it.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

/// Limits concurrent lookups. The system's resolver cannot be cancelled, and each lookup keeps a thread.
static LOOKUPS: Semaphore = Semaphore::const_new(256);
/// If a lookup takes this long, the previous addresses are used, unless they expired more than `MAX_STALE_AGE` ago.
const STALE_FALLBACK_DELAY: Duration = Duration::from_millis(500);
const MAX_STALE_AGE: Duration = Duration::from_secs(600);
/// The maximum number of cached names, and of addresses for each.
const MAX_NAMES: usize = 16_384;
const MAX_ADDRESSES: usize = 32;

/// Where addresses come from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolver {
    /// Resolves a name. The function may block.
    pub(super) resolve: fn(&str) -> io::Result<Vec<IpAddr>>,
    /// How long a result is cached.
    pub(super) valid: Duration,
}

impl Resolver {
    pub(crate) const SYSTEM: Self = Self {
        resolve: |name| Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect()),
        valid: Duration::from_secs(30),
    };
}

/// Why a name has no addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unresolved {
    /// The lookup has failed.
    Unknown,
    /// The lookup has timed out. It continues, and the next request gets its result.
    Slow,
}

#[derive(Clone, Debug)]
struct Addresses {
    list: Arc<[IpAddr]>,
    valid_until: Instant,
}

#[derive(Debug, Default)]
struct CacheEntry {
    addresses: Option<Addresses>,
    /// Closed when the lookup has ended. All requests for the name wait for the same one.
    lookup: Option<watch::Receiver<()>>,
}

/// The DNS cache. Clones share the entries.
#[derive(Clone, Debug)]
pub(super) struct NameCache {
    resolver: Resolver,
    entries: Arc<Mutex<HashMap<String, CacheEntry>>>,
}

impl NameCache {
    pub(super) fn new(resolver: Resolver) -> Self {
        Self { resolver, entries: Arc::default() }
    }

    /// Returns the addresses of a name, waiting at most `limit`. Failures are not cached.
    pub(super) async fn addresses(&self, name: &str, limit: Duration) -> Result<Arc<[IpAddr]>, Unresolved> {
        let now = Instant::now();
        let stale = match self.cached(name) {
            Some(cached) if now < cached.valid_until => return Ok(cached.list),
            cached => cached.filter(|cached| now < cached.valid_until + MAX_STALE_AGE),
        };
        let limit = if stale.is_some() { limit.min(STALE_FALLBACK_DELAY) } else { limit };
        // Nothing is sent on the channel: `changed` returns when it closes, at the end of the lookup.
        match timeout(limit, self.lookup(name).changed()).await {
            Ok(_) => self.cached(name).ok_or(Unresolved::Unknown),
            Err(_) => stale.ok_or(Unresolved::Slow),
        }
        .map(|addresses| addresses.list)
    }

    /// Expires a name, so that the next connection looks it up again: the host may have moved.
    pub(super) fn invalidate(&self, name: &str) {
        if let Some(addresses) = self.entries().get_mut(name).and_then(|entry| entry.addresses.as_mut()) {
            addresses.valid_until = addresses.valid_until.min(Instant::now());
        }
    }

    fn cached(&self, name: &str) -> Option<Addresses> {
        self.entries().get(name)?.addresses.clone()
    }

    /// Begins a lookup, unless one is under way. The returned channel closes when the lookup ends.
    fn lookup(&self, name: &str) -> watch::Receiver<()> {
        let mut entries = self.entries();
        if entries.len() >= MAX_NAMES && !entries.contains_key(name) {
            entries.clear();
        }
        let lookup = &mut entries.entry(name.to_owned()).or_default().lookup;
        // A closed channel belongs to a lookup that has ended.
        lookup.take_if(|lookup| lookup.has_changed().is_err());
        let begin = || {
            let (running, ended) = watch::channel(());
            tokio::spawn(self.clone().resolve(name.to_owned(), running));
            ended
        };
        lookup.get_or_insert_with(begin).clone()
    }

    /// Looks a name up and caches the result. Dropping `_running` then wakes the waiting requests.
    async fn resolve(self, name: String, _running: watch::Sender<()>) {
        let _permit = LOOKUPS.acquire().await;
        let Resolver { resolve, valid } = self.resolver;
        let asked = name.clone();
        let found = tokio::task::spawn_blocking(move || resolve(&asked)).await;
        let addresses = found.ok().and_then(Result::ok).map(|found| Addresses {
            list: found.into_iter().take(MAX_ADDRESSES).collect(),
            valid_until: Instant::now() + valid,
        });
        self.entries().insert(name, CacheEntry { addresses, lookup: None });
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, CacheEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

    use futures_util::future::join_all;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn address(number: u8) -> Result<Arc<[IpAddr]>, Unresolved> {
        Ok([[127, 0, 0, number].into()].into())
    }

    #[tokio::test]
    async fn requests_share_one_lookup_until_a_connection_fails() {
        static COUNT: AtomicU8 = AtomicU8::new(1);
        let resolve = |_: &str| Ok(vec![[127, 0, 0, COUNT.fetch_add(1, SeqCst)].into()]);
        let names = NameCache::new(Resolver { resolve, valid: HOUR });
        assert_eq!(join_all((0..50).map(|_| names.addresses("a.test", HOUR))).await, vec![address(1); 50]);
        assert_eq!(names.addresses("a.test", HOUR).await, address(1));
        names.invalidate("a.test");
        // On a busy machine, the earlier address comes once more.
        while names.addresses("a.test", HOUR).await != address(2) {}
    }

    #[tokio::test]
    async fn a_resolver_that_hangs_stops_only_names_that_it_has_never_resolved() {
        static RESOLVER_LOCK: Semaphore = Semaphore::const_new(1);
        let resolve = |_: &str| {
            tokio::runtime::Handle::current().block_on(RESOLVER_LOCK.acquire()).map(drop).unwrap();
            Ok(vec![[127, 0, 0, 1].into()])
        };
        let names = NameCache::new(Resolver { resolve, valid: Duration::ZERO });
        assert_eq!(names.addresses("known.test", HOUR).await, address(1));
        let closed = RESOLVER_LOCK.acquire().await.unwrap();
        assert_eq!(names.addresses("known.test", HOUR).await, address(1));
        assert_eq!(names.addresses("new.test", Duration::from_millis(1)).await, Err(Unresolved::Slow));
        drop(closed);
        assert_eq!(names.addresses("new.test", HOUR).await, address(1));
    }
}

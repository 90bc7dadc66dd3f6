//! The addresses of names, remembered for a short time. Whoever connects to one has to check it first.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

/// The system's resolver cannot be cancelled, and each lookup keeps a thread.
static LOOKUPS: Semaphore = Semaphore::const_new(256);
/// If a lookup takes this long, the addresses from the last one are used, unless they are older than `USABLE`.
const PATIENCE: Duration = Duration::from_millis(500);
const USABLE: Duration = Duration::from_secs(600);
/// The most names that are remembered, and the most addresses of each.
const NAMES: usize = 16_384;
const ADDRESSES: usize = 32;

/// Where addresses come from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolver {
    /// It may block.
    pub(super) resolve: fn(&str) -> io::Result<Vec<IpAddr>>,
    /// For how long a name is not looked up again.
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
    Unknown,
    /// The lookup continues, and the next request gets its result.
    Slow,
}

#[derive(Clone, Debug)]
struct Addresses {
    list: Arc<[IpAddr]>,
    valid_until: Instant,
}

#[derive(Debug, Default)]
struct Entry {
    addresses: Option<Addresses>,
    /// Closed when the lookup has ended. All requests for the name wait for the same one.
    lookup: Option<watch::Receiver<()>>,
}

/// Clones share what they know.
#[derive(Clone, Debug)]
pub(super) struct NameCache {
    resolver: Resolver,
    entries: Arc<Mutex<HashMap<String, Entry>>>,
}

impl NameCache {
    pub(super) fn new(resolver: Resolver) -> Self {
        Self { resolver, entries: Arc::default() }
    }

    /// Returns the addresses of a name, and waits at most for `limit`. A failure is not remembered.
    pub(super) async fn addresses(&self, name: &str, limit: Duration) -> Result<Arc<[IpAddr]>, Unresolved> {
        let now = Instant::now();
        let earlier = match self.known(name) {
            Some(known) if now < known.valid_until => return Ok(known.list),
            known => known.filter(|known| now < known.valid_until + USABLE),
        };
        let limit = if earlier.is_some() { limit.min(PATIENCE) } else { limit };
        match timeout(limit, self.lookup(name).changed()).await {
            Ok(_) => self.known(name).ok_or(Unresolved::Unknown),
            Err(_) => earlier.ok_or(Unresolved::Slow),
        }
        .map(|addresses| addresses.list)
    }

    /// Lets the next connection look the name up again: its host may have moved.
    pub(super) fn doubt(&self, name: &str) {
        if let Some(addresses) = self.entries().get_mut(name).and_then(|entry| entry.addresses.as_mut()) {
            addresses.valid_until = addresses.valid_until.min(Instant::now());
        }
    }

    fn known(&self, name: &str) -> Option<Addresses> {
        self.entries().get(name)?.addresses.clone()
    }

    /// Begins a lookup, unless one is under way.
    fn lookup(&self, name: &str) -> watch::Receiver<()> {
        let mut entries = self.entries();
        if entries.len() >= NAMES && !entries.contains_key(name) {
            entries.clear();
        }
        let lookup = &mut entries.entry(name.to_owned()).or_default().lookup;
        lookup.take_if(|lookup| lookup.has_changed().is_err());
        let begin = || {
            let (running, ended) = watch::channel(());
            tokio::spawn(self.clone().resolve(name.to_owned(), running));
            ended
        };
        lookup.get_or_insert_with(begin).clone()
    }

    async fn resolve(self, name: String, _running: watch::Sender<()>) {
        let _permit = LOOKUPS.acquire().await;
        let (Resolver { resolve, valid }, asked) = (self.resolver, name.clone());
        let found = tokio::task::spawn_blocking(move || resolve(&asked)).await;
        let addresses = found.ok().and_then(Result::ok).map(|found| Addresses {
            list: found.into_iter().take(ADDRESSES).collect(),
            valid_until: Instant::now() + valid,
        });
        self.entries().insert(name, Entry { addresses, lookup: None });
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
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
        names.doubt("a.test");
        // On a busy machine, the earlier address comes once more.
        while names.addresses("a.test", HOUR).await != address(2) {}
    }

    #[tokio::test]
    async fn a_resolver_that_hangs_stops_only_names_that_it_has_never_resolved() {
        static GATE: Semaphore = Semaphore::const_new(1);
        let resolve = |_: &str| {
            tokio::runtime::Handle::current().block_on(GATE.acquire()).map(drop).unwrap();
            Ok(vec![[127, 0, 0, 1].into()])
        };
        let names = NameCache::new(Resolver { resolve, valid: Duration::ZERO });
        assert_eq!(names.addresses("known.test", HOUR).await, address(1));
        let closed = GATE.acquire().await.unwrap();
        assert_eq!(names.addresses("known.test", HOUR).await, address(1));
        assert_eq!(names.addresses("new.test", Duration::from_millis(1)).await, Err(Unresolved::Slow));
        drop(closed);
        assert_eq!(names.addresses("new.test", HOUR).await, address(1));
    }
}

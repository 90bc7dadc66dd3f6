//! The cache for TLS session resumption. It is limited in bytes, because each session holds a copy of its server's
//! certificates.
//!
//! Resumption saves a full handshake when a new connection goes to a known webhook host. rustls calls the
//! `ClientSessionStore` methods to save and fetch sessions, but does not report their size. So each connection gets its
//! own `ConnectionSessionStore`, which estimates the size, and writes to the shared `Sessions`.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::NamedGroup;
use rustls::client::{ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::pki_types::ServerName;

use super::tls_budget::UNRESERVED_BYTES;

/// The size limit of the cache. When more than half is used, a new session replaces an older one of the same host.
const SESSION_BYTES: usize = 10 << 20;
const MAX_SESSIONS_PER_HOST: usize = 8;
/// The memory of an entry besides certificates and ticket, roughly.
const OVERHEAD: usize = 256;

enum CachedSession {
    Tls12(Tls12ClientSessionValue),
    /// A TLS 1.3 ticket, which can be used only once.
    Tls13(Tls13ClientSessionValue),
}

#[derive(Default)]
struct Host {
    /// The key exchange group that the server chose last time.
    group: Option<NamedGroup>,
    /// The host's sessions with their sizes, newest last.
    sessions: VecDeque<(CachedSession, usize)>,
}

impl Host {
    fn bytes(&self) -> usize {
        OVERHEAD + self.sessions.iter().map(|(_, bytes)| OVERHEAD + bytes).sum::<usize>()
    }
}

#[derive(Default)]
struct Hosts {
    by_name: HashMap<ServerName<'static>, Host>,
    bytes: usize,
}

/// The TLS sessions of all hosts. Clones share the sessions.
#[derive(Clone, Default)]
pub(super) struct Sessions(Arc<Mutex<Hosts>>);

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    /// Returns the session store for one connection. `read` counts the bytes that the connection has read.
    pub(super) fn of_connection(&self, read: Arc<AtomicUsize>) -> Arc<dyn ClientSessionStore> {
        Arc::new(ConnectionSessionStore { sessions: self.clone(), read, resumed: AtomicUsize::new(0) })
    }

    fn lock(&self) -> MutexGuard<'_, Hosts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates a host's entry, and then evicts other hosts until the cache fits. The callback is told whether less than
    /// half of the cache is used.
    fn change<T>(&self, name: &ServerName<'_>, change: impl FnOnce(&mut Host, bool) -> T) -> T {
        let mut hosts = self.lock();
        let Hosts { by_name, bytes } = &mut *hosts;
        let name = name.to_owned();
        // Take the host out of the map while it changes, so that it cannot be evicted below.
        let mut host = by_name.remove(&name).inspect(|host| *bytes -= host.bytes()).unwrap_or_default();
        let result = change(&mut host, *bytes < SESSION_BYTES / 2);
        *bytes += host.bytes();
        // Evict arbitrary hosts, not the oldest: if requests cycle through more hosts than fit, the oldest is the one
        // that is needed next.
        while *bytes > SESSION_BYTES
            && let Some((_, other)) = by_name.extract_if(|_, _| true).next()
        {
            *bytes -= other.bytes();
        }
        by_name.insert(name, host);
        result
    }
}

/// The session store of one connection. It estimates the size of a session, which rustls does not report. A session
/// cannot be larger than what the connection has read, or than the session that the connection resumed.
#[derive(Debug)]
struct ConnectionSessionStore {
    sessions: Sessions,
    /// The bytes that the connection has read.
    read: Arc<AtomicUsize>,
    /// The estimated size of the session that the connection resumed; 0 if there is none.
    resumed: AtomicUsize,
}

impl ConnectionSessionStore {
    /// Caches a session, unless it is unusually large. Only TLS 1.3 tickets are kept several to a host.
    fn keep(&self, name: &ServerName<'_>, session: CachedSession) {
        let bytes = self.read.load(Relaxed).max(self.resumed.load(Relaxed));
        // Certificates above this size must reserve memory from the budget in `tls_budget`, which happens while they
        // are read from the socket. A resumed connection would get them from this cache instead, and so bypass the
        // budget.
        if bytes > UNRESERVED_BYTES {
            return;
        }
        self.sessions.change(name, |host, has_capacity| {
            let is_one_of_several = has_capacity && matches!(session, CachedSession::Tls13(_));
            let older_to_keep = if is_one_of_several { MAX_SESSIONS_PER_HOST - 1 } else { 0 };
            host.sessions.drain(..host.sessions.len().saturating_sub(older_to_keep));
            host.sessions.push_back((session, bytes));
        });
    }
}

impl ClientSessionStore for ConnectionSessionStore {
    fn set_kx_hint(&self, name: ServerName<'static>, group: NamedGroup) {
        self.sessions.change(&name, |host, _| host.group = Some(group));
    }

    fn kx_hint(&self, name: &ServerName<'_>) -> Option<NamedGroup> {
        self.sessions.change(name, |host, _| host.group)
    }

    fn set_tls12_session(&self, name: ServerName<'static>, session: Tls12ClientSessionValue) {
        self.keep(&name, CachedSession::Tls12(session));
    }

    fn tls12_session(&self, name: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.sessions.change(name, |host, _| {
            let (CachedSession::Tls12(session), bytes) = host.sessions.back()? else { return None };
            self.resumed.store(*bytes, Relaxed);
            Some(session.clone())
        })
    }

    fn remove_tls12_session(&self, name: &ServerName<'static>) {
        self.sessions
            .change(name, |host, _| host.sessions.retain(|(session, _)| matches!(session, CachedSession::Tls13(_))));
    }

    fn insert_tls13_ticket(&self, name: ServerName<'static>, session: Tls13ClientSessionValue) {
        self.keep(&name, CachedSession::Tls13(session));
    }

    fn take_tls13_ticket(&self, name: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.sessions.change(name, |host, _| match host.sessions.pop_back()? {
            (CachedSession::Tls13(session), bytes) => {
                self.resumed.store(bytes, Relaxed);
                Some(session)
            }
            other => {
                host.sessions.push_back(other);
                None
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_leave_when_the_bytes_are_used() {
        let (sessions, max) = (Sessions::default(), SESSION_BYTES / OVERHEAD);
        let store = sessions.of_connection(Arc::default());
        let name = |number| ServerName::try_from(format!("h{number}.test")).unwrap();
        (0..max + 100).for_each(|number| store.set_kx_hint(name(number), NamedGroup::secp384r1));
        assert_eq!(store.kx_hint(&name(max + 99)), Some(NamedGroup::secp384r1));
        assert_eq!(sessions.lock().by_name.len(), max);
    }
}

//! Switches to the new primary when the former primary stays up read-only, as after a blue/green switchover.
//!
//! A server whose transactions are read-only by default may be a former primary, or may have a full disk. So its
//! sessions continue, while one of them keeps probing with new connections. When a probe reaches a different, writable
//! server, all sessions with the read-only server end, and each component reconnects as it does after a failover.
//!
//! On managed servers, only `ALTER DATABASE` or `ALTER ROLE` can change the default. Such a setting can also be a
//! permanent precaution, so it only counts in a process that has seen the same login writable.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use waljet_fault::{Code, Fault};

use crate::connect::options::ConnectOptions;
use crate::error::UNAVAILABLE;

/// The setting that makes a server read-only.
pub(super) const SETTING: &str = "default_transaction_read_only";

/// The column of a session's first query for [`DefaultAccess::parse`]: where `default_transaction_read_only = on` was
/// set, or NULL if it is off. `pg_settings` is slow to read, so that is done only if the setting is on.
pub(super) const READ_ONLY_BY: &str = "CASE WHEN pg_catalog.current_setting('default_transaction_read_only') = 'on' \
    THEN (SELECT source FROM pg_catalog.pg_settings WHERE name = 'default_transaction_read_only') END AS read_only_by";

/// The SQL condition that a new session would be read-only, evaluated in an open session.
///
/// The open session overrides the setting, which hides the server's default. So the query resets the setting for the
/// current transaction and reads the result (`own`). `ALTER ROLE` and `ALTER DATABASE` do not affect open sessions, so
/// their value is read from the catalog (`stored`). If the URL sets the option, the condition is not true.
pub(super) const IS_READ_ONLY: &str = "(SELECT CASE WHEN coalesce(stored, own) THEN \
      (SELECT source <> 'client' AND (stored OR source IN ('configuration file', 'command line')) \
      FROM pg_settings WHERE name = 'default_transaction_read_only') END \
    FROM (SELECT set_config('default_transaction_read_only', NULL, true) = 'on' AS own, \
      (SELECT split_part(s, '=', 2) FROM pg_db_role_setting, unnest(setconfig) s \
      WHERE s LIKE 'default_transaction_read_only=%' AND (setrole = 0 OR pg_get_userbyid(setrole) = session_user) \
        AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) \
      ORDER BY setrole DESC, setdatabase DESC LIMIT 1)::bool AS stored) d)";

/// The pause between two logins that look for a writable server.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The known servers, keyed by role, hosts and database. The map is process-wide, because all components must switch
/// together, even if each has read its own options.
static ADDRESSES: Mutex<BTreeMap<String, Arc<AddressState>>> = Mutex::new(BTreeMap::new());

/// The default access mode that a new session found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultAccess {
    Writable,
    /// The whole server is read-only.
    ReadOnly,
    /// The role or the database is read-only by a setting of its own.
    ReadOnlyLogin,
    /// The URL, or another client of a pooler, has made the session read-only, which hides all other settings.
    Hidden,
}

impl DefaultAccess {
    pub(super) fn parse(read_only_by: &str) -> Self {
        match read_only_by {
            "" => Self::Writable,
            "configuration file" | "command line" => Self::ReadOnly,
            "database" | "user" | "database user" | "global" => Self::ReadOnlyLogin,
            _ => Self::Hidden,
        }
    }
}

/// What is known about the servers behind one URL.
#[derive(Debug, Default)]
struct AddressState {
    /// The read-only servers, keyed by their start time.
    servers: watch::Sender<BTreeMap<String, ServerStatus>>,
    /// Whether any login of this process has found a writable default.
    was_writable: AtomicBool,
    /// Held by the one session that looks for a writable server.
    search: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerStatus {
    /// The server is read-only, but no other server has been seen to accept writes.
    InUse,
    /// A login has reached another server that accepts writes.
    Replaced,
}

/// The server of a session, unless it is a standby.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    address: Arc<AddressState>,
    /// The server's start time, which identifies it.
    started: String,
}

impl Primary {
    /// Records the access mode that a login has found. Returns `None` if the session cannot see whether its server
    /// becomes read-only.
    pub(super) fn at_login(options: &ConnectOptions, started: &str, access: DefaultAccess) -> Option<Self> {
        let primary = Self { address: options.address(), started: started.to_owned() };
        let was_writable = primary.address.was_writable.fetch_or(access == DefaultAccess::Writable, Ordering::Relaxed);
        // A read-only role or database counts only if it was seen writable before. See the module comment.
        let access =
            if access == DefaultAccess::ReadOnlyLogin && !was_writable { DefaultAccess::Hidden } else { access };
        match access {
            DefaultAccess::ReadOnly | DefaultAccess::ReadOnlyLogin => primary.note_read_only(),
            // This server is the primary, so it replaces all servers that were found read-only.
            DefaultAccess::Writable => primary.address.servers.send_modify(|servers| {
                servers.remove(started);
                servers.values_mut().for_each(|status| *status = ServerStatus::Replaced);
            }),
            DefaultAccess::Hidden => primary.address.servers.send_modify(|servers| _ = servers.remove(started)),
        }
        (access != DefaultAccess::Hidden).then_some(primary)
    }

    /// Records that this server is read-only, which starts the search for a writable one.
    pub(super) fn note_read_only(&self) {
        self.address
            .servers
            .send_modify(|servers| _ = servers.entry(self.started.clone()).or_insert(ServerStatus::InUse));
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.address.servers.borrow().contains_key(&self.started)
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.address.servers.borrow().get(&self.started) == Some(&ServerStatus::Replaced)
    }

    /// Waits until a writable server has replaced this one. Cancel safe.
    pub(super) async fn replaced(&self) {
        self.wait_for_status(ServerStatus::Replaced).await;
    }

    /// Calls `log_in` again and again while the server is read-only, unless another session does so. It never ends.
    pub(super) async fn search<F: Future<Output = ()>>(&self, options: &ConnectOptions, log_in: impl Fn() -> F) {
        loop {
            self.wait_for_status(ServerStatus::InUse).await;
            let _search_lock = self.address.search.lock().await;
            // Wait first, so that short commands end without logging a warning.
            sleep(PROBE_INTERVAL).await;
            if let Some(fault) = options.read_only_server() {
                tracing::warn!(hint = fault.printed_hint().map(display), "{}", fault.message);
            }
            while self.is_read_only() {
                log_in().await;
                sleep(PROBE_INTERVAL).await;
            }
        }
    }

    async fn wait_for_status(&self, status: ServerStatus) {
        let mut servers = self.address.servers.subscribe();
        // This cannot fail, because `self` has the sender.
        let _ = servers.wait_for(|servers| servers.get(&self.started) == Some(&status)).await;
    }
}

impl ConnectOptions {
    /// Returns a fault if the sessions of this process have found their server read-only. Sends no query.
    #[must_use]
    pub fn read_only_server(&self) -> Option<Fault> {
        let address = self.address();
        let is_in_use = address.servers.borrow().values().any(|status| *status == ServerStatus::InUse);
        is_in_use.then(|| read_only(UNAVAILABLE, self))
    }

    fn address(&self) -> Arc<AddressState> {
        Arc::clone(ADDRESSES.lock().unwrap_or_else(PoisonError::into_inner).entry(self.describe()).or_default())
    }
}

/// Describes a read-only server.
pub(crate) fn read_only(code: Code, options: &ConnectOptions) -> Fault {
    let what =
        format!("the server at {} is read-only ({SETTING} = on), so timers and workers wait", options.addresses());
    Fault::new(code, what).hint(
        "if this is a former primary, point its host name at the new primary, and waljet reconnects; if \
         its disk is full, free some space and turn the setting off",
    )
}

/// Returns the fault of a connection to a server that was replaced.
pub(super) fn replaced() -> Fault {
    Fault::new(UNAVAILABLE, "the server is read-only, and another one has become the primary")
}

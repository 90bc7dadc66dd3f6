//! Opens the replication connection, and replaces it to turn the streaming of in-progress transactions off or on.
//! `streaming` is an option of `START_REPLICATION`, so it cannot be changed on a running stream.
//!
//! The pipeline, which consumes the changes, does not notice a replacement, and so does not repeat its checks for
//! missing events. That is only safe if the slot passes directly from the old connection to the new one. Any other
//! outcome counts as a lost connection, after which the pipeline checks the server as usual.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};

use crate::connect::commands::{self, Values};
use crate::connect::dial::ServerSocket;
use crate::connect::options::{DEFAULT_TCP_USER_TIMEOUT, Endpoint};
use crate::connect::shared_connection::SharedControlConnection;
use crate::connect::wire::{QUERY_TIMEOUT, TextRow, Wire};
use crate::error::{self, CONNECTION_LOST, SLOT_MISSING};
use crate::options::SourceOptions;
use crate::setup::{published_updates, slot};
use crate::sql::quote_literal;

/// How often to check whether the old connection has released the slot. This connection wins the slot against a
/// standby relay, which checks less often and must still log in.
const RELEASE_INTERVAL: Duration = Duration::from_millis(5);
/// Distinguishes servers, and the runs of one server.
const STARTED: &str = "pg_catalog.pg_postmaster_start_time()";

/// The walsender process that reads the slot for a session, with the settings needed to start another one.
#[derive(Clone, Debug)]
pub(crate) struct Walsender {
    pub(crate) options: Arc<SourceOptions>,
    pub(crate) endpoint: Endpoint,
    pub(crate) control: SharedControlConnection,
    /// The `pgoutput` options.
    pub(crate) values: Values,
    /// The `wal_sender_timeout` to set.
    pub(crate) timeout: Option<Duration>,
    /// One row with the walsender's process id and the server's start time, for the last connection.
    pub(crate) identity: watch::Sender<Vec<TextRow>>,
}

impl Walsender {
    /// Logs in, sets `wal_sender_timeout`, and records the new connection's process in `identity`.
    pub(crate) async fn connect(&self) -> Result<Wire<ServerSocket>, Fault> {
        let mut connect = self.options.connect.clone();
        // Let TCP give up as early as the server does. If no status update gets through for `wal_sender_timeout`, the
        // server has ended the session anyway, or its machine is gone.
        if let Some(limit) = self.timeout.filter(|_| connect.tcp_user_timeout == DEFAULT_TCP_USER_TIMEOUT) {
            connect.tcp_user_timeout = limit;
        }
        let mut wire = Wire::connect(&connect, &self.endpoint).await?;
        let mut sql = format!("SELECT pg_catalog.pg_backend_pid(), {STARTED}");
        if let Some(limit) = self.timeout {
            sql += &format!(" FROM pg_catalog.set_config('wal_sender_timeout', '{}', false)", limit.as_millis());
        }
        sql += &format!(" WHERE {} IS NOT NULL", published_updates::announce());
        self.identity.send_replace(wire.query("prepare the replication session", &sql).await?);
        Ok(wire)
    }

    /// Starts the stream. If the slot was dropped since it was checked, the next attempt finds out whether events are
    /// missing.
    pub(crate) async fn start(&self, wire: &mut Wire<ServerSocket>, from: Lsn) -> Result<(), Fault> {
        match commands::start(wire, &self.options.slot, &self.options.publication, self.values, from).await {
            Err(fault) if fault.code == SLOT_MISSING => Err(Fault { action: Action::Retry, ..fault }),
            started => started,
        }
    }

    /// Returns when the server of the last connection was started, as the text of a `timestamptz`.
    pub(crate) fn server_started(&self) -> Option<String> {
        self.identity.borrow().first()?.get(1)?.clone()
    }

    /// Continues at `from` over a new connection. `close_old` closes the old one.
    pub(crate) async fn replace(self, from: Lsn, close_old: impl FnOnce()) -> Result<Wire<ServerSocket>, Fault> {
        let name = &self.options.slot;
        let context = format!("pass slot {name:?} to a new connection");
        let lost = || Fault::new(CONNECTION_LOST, format!("could not {context}"));
        let old_identity = self.identity.borrow().clone();
        let mut wire = self.connect().await?;
        let slot_reader_sql = format!(
            "SELECT active_pid, {STARTED} FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
            quote_literal(name)
        );
        // The old connection must still be the slot's reader, on the same server.
        if wire.query(&context, &slot_reader_sql).await? != old_identity {
            return Err(lost());
        }
        close_old();
        let released = async {
            while wire.query(&context, &slot_reader_sql).await? == old_identity {
                sleep(RELEASE_INTERVAL).await;
            }
            Ok::<_, Fault>(())
        };
        timeout(QUERY_TIMEOUT, released).await.map_err(|_| error::timed_out(&context, QUERY_TIMEOUT))??;
        self.start(&mut wire, from).await?;
        // If somebody has advanced the slot in between, the server silently starts there instead of at `from`.
        let control = self.control.current().ok_or_else(lost)?;
        let confirmed = slot::read(&control, name).await?.and_then(|slot| slot.confirmed_flush);
        if confirmed.is_some_and(|confirmed| confirmed <= from) { Ok(wire) } else { Err(lost()) }
    }
}

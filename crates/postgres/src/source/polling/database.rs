//! The connections and the state of a relay that polls the outbox tables instead of reading a slot.
//!
//! Only one relay may poll at a time: the one that holds the *lease*, which is kept in the checkpoint (the row with the
//! relay's position). One connection renews that lease, and the other one reads the tables. This module opens both,
//! adapts the statement timeout, and periodically checks that the tables can still be polled safely. Sibling modules
//! add the actual statements to `PolledDatabase`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;
use tokio_postgres::SimpleQueryRow;
use tracing::{info, warn};
use waljet_event::Lsn;
use waljet_fault::{Fault, Hint};
use waljet_pgoutput::Oid;
use waljet_pipeline::TableLayout;

use super::tree::InheritanceTree;
use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::shared_connection::SharedControlConnection;
use crate::connect::wal_functions::WalFunctions;
use crate::options::{PolledTable, SourceOptions, TableName};
use crate::setup::findings::fault_of;
use crate::setup::polling::{conditions, on_standby};
use crate::source::finder::{FoundTables, TableFinder};
use crate::source::replication::state::{PublicationState, SourceState};
use crate::sql::quote_literal;

/// The number of characters in a relay's token.
const TOKEN_LENGTH: usize = 16;

/// How often the conditions of the tables are checked while the relay runs.
const CONDITION_CHECK_INTERVAL: Duration = Duration::from_secs(14);

/// Each table costs several queries, and events wait meanwhile. So the interval grows for each so many tables.
const TABLES_PER_INTERVAL: usize = 25;

/// The initial timeout for a statement on an outbox table. Counting the rows takes longer after a long outage, so the
/// timeout doubles each time it expires, up to [`MAX_STATEMENT_TIMEOUT`].
const INITIAL_STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_STATEMENT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Planner settings that force an index scan. The statistics of an outbox are always out of date for its newest rows,
/// and no other plan is fast enough.
const PLANNER_SETTINGS: &[(&str, &str)] =
    &[("enable_seqscan", "off"), ("jit", "off"), ("max_parallel_workers_per_gather", "0")];

/// The lease and the tables of one relay.
#[derive(Debug)]
pub struct PolledDatabase {
    /// `None` if any change of the tables is left to a catch-up.
    pub(super) finder: Option<Arc<dyn TableFinder>>,
    /// The name of the checkpoint, as SQL.
    pub(super) name: String,
    /// A random token that identifies this relay as the owner of the lease, as SQL.
    pub(super) token: String,
    /// Supplies the connection that the startup checks have opened, so that polling need not log in again.
    pub checked: SharedControlConnection,
    /// The lease has its own connection, so that a long read does not delay its renewal.
    lease_connection: LazyConnection,
    pub(super) table_connection: LazyConnection,
    state: Mutex<PollingState>,
    source_state: watch::Sender<SourceState>,
}

/// What the relay knows about the polled tables. It changes while the relay runs.
#[derive(Debug)]
pub(super) struct PollingState {
    /// The options for the tables that rounds read.
    pub(super) options: Arc<SourceOptions>,
    pub(super) followed: Option<Followed>,
    /// Whether the reader has ended only because the tables have changed, so that the server and the lease are the same.
    pub(super) is_continued: bool,
    /// The tables that were added since the conditions were checked.
    pub(super) unchecked: Vec<PolledTable>,
    /// The tables that are polled, with their present columns.
    pub(super) tables: Vec<Arc<OpenTable>>,
    /// Old tables that a migration has replaced. They are polled too, until their last rows are confirmed.
    pub(super) replaced: Vec<ReplacedTable>,
    /// The partition trees that were last compared with the list of partitions in the checkpoint.
    pub(super) compared_trees: Vec<InheritanceTree>,
    /// The end of the last round at that comparison. Only these rounds still show the rows of a detached partition.
    pub(super) compared_at: Lsn,
    /// Whether a round was recorded since the tables were opened. Before that, another relay may have removed commit
    /// numbers that are newer than the checkpoint, for example during this relay's backfill.
    pub(super) has_recorded: bool,
    pub(super) removal: Removal,
    /// The current `statement_timeout` for the tables.
    timeout: Duration,
    /// When `check_conditions` last ran to its end; `None` until the tables have passed it once.
    pub(super) checked_at: Option<Instant>,
}

/// The tables of the last claim.
#[derive(Debug)]
pub(super) struct Followed {
    pub(super) found: Arc<FoundTables>,
    /// The tables whose first rows are not stored yet.
    pub(super) new: Vec<Oid>,
    /// The end of the round up to which those rows were sent.
    pub(super) copied_to: Option<Lsn>,
}

/// How far the removal of commit numbers has got.
#[derive(Clone, Debug)]
pub(super) struct Removal {
    /// Whether the table may have rows. An idle relay sends no statement for it.
    pub(super) is_due: bool,
    /// The last transaction that was removed. Earlier rows stay in the index while an old snapshot holds back VACUUM.
    pub(super) last: String,
}

impl Default for Removal {
    fn default() -> Self {
        Self { is_due: true, last: "0".to_owned() }
    }
}

/// An outbox table with its present columns.
#[derive(Debug)]
pub(super) struct OpenTable {
    pub(super) table: PolledTable,
    pub(super) layout: TableLayout,
    /// The `attnum` of each column of the layout.
    pub(super) attnums: Vec<String>,
    /// A text that changes with the columns.
    pub(super) fingerprint: String,
    pub(super) tree: InheritanceTree,
}

/// A table that a migration has replaced, but that still has unconfirmed rows.
#[derive(Clone, Debug)]
pub(super) struct ReplacedTable {
    /// The table under its present name, with the columns of the configured one.
    pub(super) table: PolledTable,
    /// The table's name before it was replaced.
    pub(super) outbox: TableName,
}

/// The connection for the tables during one request. After a failed or cancelled request, a new one is made.
pub(super) struct TableRequest<'a> {
    pub(super) control: ConnectionGuard<'a>,
    /// How long to wait for the response.
    pub(super) timeout: Duration,
    began: Instant,
}

impl PolledDatabase {
    /// Creates the database handle without connecting.
    #[must_use]
    pub fn new(options: SourceOptions) -> Self {
        let token: String = std::iter::repeat_with(fastrand::alphanumeric).take(TOKEN_LENGTH).collect();
        Self {
            name: quote_literal(&options.slot),
            token: quote_literal(&token),
            finder: None,
            checked: SharedControlConnection::default(),
            lease_connection: LazyConnection::default(),
            table_connection: LazyConnection::default(),
            state: Mutex::new(PollingState {
                options: Arc::new(options),
                followed: None,
                is_continued: false,
                unchecked: Vec::new(),
                tables: Vec::new(),
                replaced: Vec::new(),
                compared_trees: Vec::new(),
                compared_at: Lsn::ZERO,
                has_recorded: false,
                removal: Removal::default(),
                timeout: INITIAL_STATEMENT_TIMEOUT,
                checked_at: None,
            }),
            source_state: watch::Sender::default(),
        }
    }

    /// Lets tables come and go while the relay polls.
    #[must_use]
    pub fn following(self, finder: Option<Arc<dyn TableFinder>>) -> Self {
        Self { finder, ..self }
    }

    pub(super) fn options(&self) -> Arc<SourceOptions> {
        Arc::clone(&self.state().options)
    }

    /// Returns the state of the source, for operators.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SourceState> {
        self.source_state.subscribe()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, PollingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a connection with the planner settings for polling. Fails on a standby.
    async fn connect(&self) -> Result<ControlConnection, Fault> {
        let control = self.checked.connect(&self.options().connect).await?;
        if control.standby {
            return Err(on_standby());
        }
        control.set(PLANNER_SETTINGS).await?;
        self.source_state.send_modify(|source_state| source_state.server_version = Some(control.version_text.clone()));
        Ok(control)
    }

    /// Returns whether the lease connection may call the WAL functions.
    pub(super) async fn wal_functions(&self) -> Result<WalFunctions, Fault> {
        let control = self.lease_connection.acquire(self.connect()).await?;
        let wal = control.wal;
        control.keep_open();
        Ok(wal)
    }

    /// Runs statements on the connection of the lease, as one transaction, and notes the time for the status.
    pub(crate) async fn lease_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let control = self.lease_connection.acquire(self.connect()).await?;
        let rows = control.rows(context, sql).await?;
        control.keep_open();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok().map(|since| since.as_secs());
        self.source_state.send_modify(|source_state| {
            (source_state.refreshed, source_state.refreshed_unix_seconds) = (Some(Instant::now()), now);
        });
        Ok(rows)
    }

    /// Begins a request on the connection for the tables.
    pub(super) async fn request(&self) -> Result<TableRequest<'_>, Fault> {
        let timeout = self.state().timeout;
        let open = async {
            let control = self.connect().await?;
            control.set(&[("statement_timeout", &timeout.as_millis().to_string())]).await.map(|()| control)
        };
        let control = self.table_connection.acquire(open).await?;
        // The client waits two seconds longer than `statement_timeout`, so that it gets the server's own error.
        Ok(TableRequest { control, timeout: timeout + Duration::from_secs(2), began: Instant::now() })
    }

    /// Ends a request. Keeps the connection on success, and doubles the statement timeout if the request timed out.
    pub(super) fn finish<T>(&self, request: TableRequest<'_>, result: Result<T, Fault>) -> Result<T, Fault> {
        let mut state = self.state();
        if result.is_ok() {
            request.control.keep_open();
        } else if request.began.elapsed() >= state.timeout {
            state.timeout = (state.timeout * 2).min(MAX_STATEMENT_TIMEOUT);
        }
        result
    }

    /// Runs statements on the connection for the tables, as one transaction.
    pub(super) async fn table_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let request = self.request().await?;
        let rows = request.control.rows_within(context, sql, request.timeout).await;
        self.finish(request, rows)
    }

    /// Checks that the tables can be polled safely, if that check is due.
    ///
    /// A relay does not start if the first check fails. After a later failure it keeps polling and only reports that it
    /// is not ready: stopping would not fix the table, and its unread rows could be deleted or lost in the meantime.
    pub(super) async fn check_conditions(&self) -> Result<(), Fault> {
        let (options, checked_at) = (self.options(), self.state().checked_at);
        let intervals = options.polled_tables().len().div_ceil(TABLES_PER_INTERVAL);
        let interval = CONDITION_CHECK_INTERVAL.saturating_mul(intervals.try_into().unwrap_or(u32::MAX));
        let is_due = checked_at.is_none_or(|at| at.elapsed() >= interval);
        let added = std::mem::take(&mut self.state().unchecked);
        if !is_due && added.is_empty() {
            return Ok(());
        }
        let mut tables = if is_due { options.polled_tables().to_vec() } else { added };
        // The checks before the start have just seen the tenants.
        if checked_at.is_none() {
            let SourceOptions { patterns, changes, .. } = &*options;
            tables.retain(|table| !patterns.matched.contains_key(&table.name) || changes.is_pending(&table.name));
        }
        let request = self.request().await?;
        let checks = conditions::check_all(&request.control, &tables, &options.patterns, None).await;
        let (of_tenants, others): (Vec<_>, Vec<_>) =
            self.finish(request, checks)?.into_iter().partition(|check| check.name == conditions::TENANT_DELETING);
        let fault = match others.into_iter().find_map(fault_of) {
            Some(fault) if checked_at.is_none() => return Err(fault),
            fault => fault.or_else(|| of_tenants.into_iter().find_map(fault_of)),
        };
        if !is_due && fault.is_none() {
            return Ok(());
        }
        let is_logged = checked_at.is_some() || fault.is_some();
        // A polling relay has no publication, but reports the result in the same field of its status.
        let new_state = PublicationState::of(fault);
        self.state().checked_at = Some(Instant::now());
        if is_logged && self.source_state.borrow().publication != new_state {
            match &new_state {
                PublicationState::Fault { code, message, hint } => {
                    warn!(
                        code,
                        error = message,
                        hint = hint.as_ref().map(Hint::printed).map(display),
                        "polling continues, but events may be lost or reordered"
                    );
                }
                PublicationState::Good | PublicationState::Unread => info!("the tables can be polled safely again"),
            }
        }
        self.source_state.send_modify(|source_state| source_state.publication = new_state);
        Ok(())
    }
}

//! The connections and the state of a polling relay.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;
use tokio_postgres::SimpleQueryRow;
use tracing::{info, warn};
use waljet_fault::{Fault, Hint};
use waljet_pipeline::TableLayout;

use super::tree::Tree;
use crate::connect::control::Control;
use crate::connect::reopening::{Reopening, Turn};
use crate::connect::shared_control::SharedControl;
use crate::connect::wal_functions::WalFunctions;
use crate::options::{PolledTable, SourceOptions, TableName};
use crate::setup::findings::fault_of;
use crate::setup::polling::{conditions, on_standby};
use crate::source::replication::state::{PublicationState, SourceState};
use crate::sql::quote_literal;

/// The number of characters in a relay's token.
const TOKEN_LENGTH: usize = 16;

/// How often the conditions of the tables are checked while the relay runs.
const CHECK_AGAIN: Duration = Duration::from_secs(14);

/// How long a statement on an outbox table may take at first. After a long outage, counting the rows takes longer: then
/// the limit grows.
const FIRST_LIMIT: Duration = Duration::from_secs(20);
const LAST_LIMIT: Duration = Duration::from_secs(3600);

/// The statistics of an outbox are always out of date for its newest rows. Nothing but the index is fast enough.
const PLANNER: &[(&str, &str)] = &[("enable_seqscan", "off"), ("jit", "off"), ("max_parallel_workers_per_gather", "0")];

/// The lease and the tables of one relay.
#[derive(Debug)]
pub struct PolledDatabase {
    pub(super) options: SourceOptions,
    /// The name of the checkpoint, as SQL.
    pub(super) name: String,
    /// Identifies this relay, as SQL.
    pub(super) token: String,
    /// Where the checks of a starting relay leave their connection.
    pub checked: SharedControl,
    /// The lease has its own connection, so that a long read does not delay its renewal.
    of_lease: Reopening,
    pub(super) of_tables: Reopening,
    state: Mutex<State>,
    shown: watch::Sender<SourceState>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) tables: Vec<Arc<OpenTable>>,
    /// The tables that are polled besides the configured ones.
    pub(super) replaced: Vec<ReplacedTable>,
    /// The trees that were last compared with the partitions in the checkpoint.
    pub(super) compared: Vec<Tree>,
    limit: Duration,
    /// When the conditions of the tables were last checked; `None` if they were never met.
    checked_at: Option<Instant>,
}

/// An outbox table with its present columns.
#[derive(Debug)]
pub(super) struct OpenTable {
    pub(super) table: PolledTable,
    pub(super) layout: TableLayout,
    /// The `attnum` of each column of the layout.
    pub(super) numbers: Vec<String>,
    /// A text that changes with the columns.
    pub(super) fingerprint: String,
    pub(super) tree: Tree,
}

/// A table that was replaced, and has rows that are not confirmed.
#[derive(Clone, Debug)]
pub(super) struct ReplacedTable {
    /// The table under its present name, with the columns of the configured one.
    pub(super) table: PolledTable,
    /// The name that it had.
    pub(super) outbox: TableName,
}

/// The connection for the tables during one request. After a failed or cancelled request, a new one is made.
pub(super) struct Request<'a> {
    pub(super) control: Turn<'a>,
    /// How long to wait for the answer.
    pub(super) limit: Duration,
    began: Instant,
}

impl PolledDatabase {
    /// Connects to nothing.
    #[must_use]
    pub fn new(options: SourceOptions) -> Self {
        let token: String = std::iter::repeat_with(fastrand::alphanumeric).take(TOKEN_LENGTH).collect();
        Self {
            name: quote_literal(&options.slot),
            token: quote_literal(&token),
            options,
            checked: SharedControl::default(),
            of_lease: Reopening::default(),
            of_tables: Reopening::default(),
            state: Mutex::new(State {
                tables: Vec::new(),
                replaced: Vec::new(),
                compared: Vec::new(),
                limit: FIRST_LIMIT,
                checked_at: None,
            }),
            shown: watch::Sender::default(),
        }
    }

    /// Returns the state of the source, for operators.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SourceState> {
        self.shown.subscribe()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn connect(&self) -> Result<Control, Fault> {
        let control = self.checked.connect(&self.options.connect).await?;
        if control.standby {
            return Err(on_standby());
        }
        control.set(PLANNER).await?;
        self.shown.send_modify(|shown| shown.server_version = Some(control.version_text.clone()));
        Ok(control)
    }

    /// Returns whether the connection of the lease may call the functions of the WAL.
    pub(super) async fn wal_functions(&self) -> Result<WalFunctions, Fault> {
        let control = self.of_lease.turn(self.connect()).await?;
        let wal = control.wal;
        control.keep();
        Ok(wal)
    }

    /// Runs statements on the connection of the lease, as one transaction.
    pub(crate) async fn lease_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let control = self.of_lease.turn(self.connect()).await?;
        let rows = control.rows(context, sql).await?;
        control.keep();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok().map(|since| since.as_secs());
        self.shown.send_modify(|shown| (shown.refreshed, shown.refreshed_unix_seconds) = (Some(Instant::now()), now));
        Ok(rows)
    }

    /// Begins a request on the connection for the tables.
    pub(super) async fn request(&self) -> Result<Request<'_>, Fault> {
        let limit = self.state().limit;
        let open = async {
            let control = self.connect().await?;
            control.set(&[("statement_timeout", &limit.as_millis().to_string())]).await.map(|()| control)
        };
        let control = self.of_tables.turn(open).await?;
        // The server's own error should arrive first.
        Ok(Request { control, limit: limit + Duration::from_secs(2), began: Instant::now() })
    }

    /// Ends a request.
    pub(super) fn finish<T>(&self, request: Request<'_>, result: Result<T, Fault>) -> Result<T, Fault> {
        let mut state = self.state();
        if result.is_ok() {
            request.control.keep();
        } else if request.began.elapsed() >= state.limit {
            state.limit = (state.limit * 2).min(LAST_LIMIT);
        }
        result
    }

    /// Runs statements on the connection for the tables, as one transaction.
    pub(super) async fn table_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let request = self.request().await?;
        let rows = request.control.rows_within(context, sql, request.limit).await;
        self.finish(request, rows)
    }

    /// Checks the conditions of the tables, if it is time for that.
    ///
    /// A relay does not start unless they are met. Later it is only not ready: rows that wait are in more danger than
    /// published ones.
    pub(super) async fn check_conditions(&self) -> Result<(), Fault> {
        let checked_at = self.state().checked_at;
        if checked_at.is_some_and(|at| at.elapsed() < CHECK_AGAIN) {
            return Ok(());
        }
        let request = self.request().await?;
        let checks = conditions::check_all(&request.control, self.options.polled_tables(), None).await;
        let now = match self.finish(request, checks)?.into_iter().find_map(fault_of) {
            Some(fault) if checked_at.is_none() => return Err(fault),
            fault => PublicationState::of(fault),
        };
        self.state().checked_at = Some(Instant::now());
        if checked_at.is_some() && self.shown.borrow().publication != now {
            match &now {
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
        self.shown.send_modify(|shown| shown.publication = now);
        Ok(())
    }
}

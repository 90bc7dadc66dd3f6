//! Holds the events of a transaction back until other sessions can see it.
//!
//! The walsender sends a commit as soon as it is flushed. The transaction becomes visible later: usually within
//! microseconds, but with synchronous replication only when the standby has confirmed it. A consumer that got the event
//! in between would not find the rows that were committed with it.
//!
//! The source caches the last snapshot that it has read, and queries the server only for a transaction that is not
//! visible in that snapshot. So one query covers a whole backlog.

mod snapshot;

use std::collections::HashSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::field::display;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pgoutput::{Oid, Xid};
use waljet_pipeline::SourceChange;

use self::snapshot::VisibilitySnapshot;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::Endpoint;
use crate::connect::row::{parsed, text};
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::{self, CONNECTION_LOST, SYNCHRONOUS_STANDBY};
use crate::options::{Messages, SourceOptions};
use crate::source::replication::standby_names::{self, StandbyNames};
use crate::source::replication::state::{InvisibleTransaction, SourceState};

/// How many queries are sent without a pause. The committing backend is usually just about to finish, and the shortest
/// sleep takes a millisecond.
const IMMEDIATE_ATTEMPTS: u32 = 3;
/// The pause between later queries is a quarter of the time spent waiting, up to this.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, a wait is logged and the relay is not ready.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// How long the control connection may be busy, for example behind a lock on the checkpoint, before the query is also
/// sent over a connection of its own.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// Inspects the changes of one session, and holds back the first event of a transaction that is not visible yet.
#[derive(Debug)]
pub(crate) struct VisibilityBarrier {
    probe: Arc<VisibilityProbe>,
    snapshot: VisibilitySnapshot,
    /// The current transaction, unless it is known to be visible.
    unchecked: Option<InvisibleTransaction>,
    /// Published tables other than the outbox. A transaction without events costs no query and delays nothing.
    unrelated_tables: HashSet<Oid>,
}

impl VisibilityBarrier {
    pub(crate) fn new(probe: Arc<VisibilityProbe>) -> Self {
        let (snapshot, unrelated_tables) = (VisibilitySnapshot::default(), HashSet::new());
        Self { probe, snapshot, unchecked: None, unrelated_tables }
    }

    /// Starts a wait if this change is the first event of a transaction that may still be invisible.
    #[inline]
    pub(crate) fn start_wait_if_needed(&mut self, change: &SourceChange) -> Option<VisibilityWait> {
        match change {
            &SourceChange::Begin { xid: Xid(xid), commit_lsn, .. } => {
                let transaction = InvisibleTransaction { xid, commit_lsn };
                // If the relay is named as a synchronous standby, the commit may be waiting for the relay's
                // confirmation. Do not wait then: it would deadlock, and even one query would delay the commit.
                let must_wait = !self.snapshot.is_visible(transaction)
                    && self.probe.state.borrow().matching_standby_names.is_none();
                self.unchecked = must_wait.then_some(transaction);
            }
            SourceChange::Layout(layout) if layout.outbox.is_none() => _ = self.unrelated_tables.insert(layout.table),
            SourceChange::Layout(layout) => _ = self.unrelated_tables.remove(&layout.table),
            _ if self.unchecked.is_some() && self.is_event(change) => {
                let mut task = JoinSet::new();
                task.spawn(Arc::clone(&self.probe).wait_until_visible(self.unchecked.take()?));
                return Some(VisibilityWait(task));
            }
            _ => {}
        }
        None
    }

    fn is_event(&self, change: &SourceChange) -> bool {
        match change {
            SourceChange::Insert { table, .. } => !self.unrelated_tables.contains(table),
            SourceChange::Message { transactional: true, prefix, .. } => {
                matches!(&self.probe.options.messages, Messages::On(ours) if prefix == ours)
            }
            _ => false,
        }
    }

    /// Returns when the transaction of `wait` may be published.
    ///
    /// # Errors
    ///
    /// The server cannot be queried. The session must end, and the next one reads the transaction again.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the next one gets the result.
    pub(crate) async fn finish_wait(&mut self, wait: &mut VisibilityWait) -> Result<(), Fault> {
        let ended = || Fault::new(CONNECTION_LOST, "the task that waits for a transaction has ended");
        self.snapshot = wait.0.join_next().await.and_then(Result::ok).ok_or_else(ended)??;
        Ok(())
    }
}

/// A running wait. It has a task of its own, because a response that the pipeline does not read would block the shared
/// control connection.
#[derive(Debug)]
pub(crate) struct VisibilityWait(JoinSet<Result<VisibilitySnapshot, Fault>>);

/// Reads snapshots from the server of one session.
#[derive(Debug)]
pub(crate) struct VisibilityProbe {
    pub(crate) options: Arc<SourceOptions>,
    pub(crate) control: SharedControlConnection,
    pub(crate) endpoint: Endpoint,
    /// When the server was started. Another server may have used the same ids for other transactions.
    pub(crate) server_started: String,
    /// The `application_name` of the replication connection.
    pub(crate) application_name: String,
    pub(crate) state: watch::Sender<SourceState>,
}

/// The response to one query.
pub(super) struct ProbeResult {
    snapshot: VisibilitySnapshot,
    /// Whether commits may be waiting for the relay itself.
    may_be_synchronous_standby: bool,
}

impl VisibilityProbe {
    /// Polls until the transaction is visible, or until its commit may be waiting for the relay, which would be a
    /// deadlock. Each query reads the setting again, because it can change during the wait.
    pub(super) async fn wait_until_visible(
        self: Arc<Self>,
        transaction: InvisibleTransaction,
    ) -> Result<VisibilitySnapshot, Fault> {
        let (began, mut attempts, mut report) = (Instant::now(), 0_u32, None);
        loop {
            let ProbeResult { snapshot, may_be_synchronous_standby } = match self.read_snapshot().await {
                Ok(result) => result,
                Err(fault) if fault.code == SYNCHRONOUS_STANDBY => return Err(fault),
                // The commit may be waiting for this relay, so do not hold the event back.
                Err(_) if self.state.borrow().matching_standby_names.is_some() => {
                    return Ok(VisibilitySnapshot::default());
                }
                Err(fault) => {
                    let message = format!("transaction {} may not be visible yet: {}", transaction.xid, fault.message);
                    // Always retry: the source then connects anew with all its checks, which report any lasting fault.
                    return Err(Fault { action: Action::Retry, message, ..fault });
                }
            };
            let waited = began.elapsed();
            if snapshot.is_visible(transaction) || may_be_synchronous_standby {
                if report.is_some() {
                    tracing::info!(xid = transaction.xid, seconds = waited.as_secs(), "events are no longer waiting");
                }
                return Ok(snapshot);
            }
            if waited >= REPORT_DELAY {
                report.get_or_insert_with(|| LongWaitReport::new(&self.state, transaction));
            }
            attempts = attempts.saturating_add(1);
            if attempts >= IMMEDIATE_ATTEMPTS {
                sleep((waited / 4).min(MAX_POLL_INTERVAL)).await;
            }
        }
    }

    /// Queries the server over the control connection. If that connection is lost or busy, also uses a temporary one (a
    /// hedged request). Fails if `synchronous_standby_names` does not allow the relay to stream.
    pub(super) async fn read_snapshot(&self) -> Result<ProbeResult, Fault> {
        let mut shared = pin!(async {
            let closed = || error::lost("read a snapshot", io::ErrorKind::NotConnected.into());
            self.query_snapshot(&*self.control.current().ok_or_else(closed)?).await
        });
        let temporary = async {
            self.query_snapshot(&ControlConnection::connect_to(&self.options.connect, &self.endpoint).await?).await
        };
        let (snapshot, names) = match timeout(BUSY_TIMEOUT, &mut shared).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => temporary.await?,
            Err(_) => select_ok([shared.boxed(), temporary.boxed()]).await?.0,
        };
        let names = note_standby_names(&self.state, (&names, snapshot.wal_end), &self.application_name, &self.options)?;
        Ok(ProbeResult { snapshot, may_be_synchronous_standby: names == StandbyNames::Relay })
    }

    /// Returns a snapshot, and `synchronous_standby_names`.
    async fn query_snapshot(&self, control: &ControlConnection) -> Result<(VisibilitySnapshot, String), Fault> {
        // The snapshot is that of the statement, so it is older than the WAL position.
        const SQL: &str = "SELECT pg_current_snapshot() AS snapshot, \
            CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END AS lsn, \
            CASE WHEN pg_is_in_recovery() THEN '' ELSE current_setting('synchronous_standby_names') END AS names";
        if control.started != self.server_started {
            return Err(Fault::new(CONNECTION_LOST, "the server was restarted or replaced"));
        }
        let row = control.repeated("read a snapshot", "", &[SQL]).await?.pop();
        let row = row.ok_or_else(|| error::protocol("it sent no snapshot"))?;
        let snapshot = VisibilitySnapshot::parse(text(&row, "snapshot"), parsed(&row, "lsn")?);
        Ok((snapshot.ok_or_else(|| error::protocol("it sent an invalid snapshot"))?, text(&row, "names").to_owned()))
    }
}

/// Shows a wait in the source's state until it is dropped, which also happens when the session ends.
struct LongWaitReport<'a>(&'a watch::Sender<SourceState>);

impl<'a> LongWaitReport<'a> {
    fn new(state: &'a watch::Sender<SourceState>, transaction: InvisibleTransaction) -> Self {
        let fault = transaction.fault();
        let hint = fault.printed_hint().map(display);
        tracing::warn!(code = %fault.code, xid = transaction.xid, hint, "{}", fault.message);
        state.send_modify(|state| state.invisible_transaction = Some(transaction));
        Self(state)
    }
}

impl Drop for LongWaitReport<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|state| state.invisible_transaction = None);
    }
}

/// Records the current `synchronous_standby_names`, and logs when it suspends or resumes the waiting. `wal_end` is from
/// the same statement.
///
/// # Errors
///
/// The setting does not allow the relay to stream.
pub(crate) fn note_standby_names(
    state: &watch::Sender<SourceState>,
    (setting, wal_end): (&str, Lsn),
    application_name: &str,
    options: &SourceOptions,
) -> Result<StandbyNames, Fault> {
    let result = StandbyNames::allowing_stream(setting, application_name);
    let names = result.as_ref().map_or(StandbyNames::Wildcard, |names| *names);
    let matching = (names == StandbyNames::Relay && options.wait_until_visible).then(|| setting.to_owned());
    let has_others = matches!(names, StandbyNames::Others | StandbyNames::Wildcard);
    state.send_if_modified(|state| {
        state.no_standbys_until = (names == StandbyNames::Empty).then_some(wal_end);
        std::mem::replace(&mut state.has_other_standbys, has_others) != has_others
    });
    if state.borrow().matching_standby_names == matching {
        return result;
    }
    if matching.is_some() {
        tracing::warn!(
            synchronous_standby_names = setting,
            application_name,
            hint = standby_names::HINT,
            "the relay can be chosen as a synchronous standby, so it does not wait until transactions are visible"
        );
    } else {
        tracing::info!("the relay waits until transactions are visible again");
    }
    state.send_modify(|state| state.matching_standby_names = matching);
    result
}

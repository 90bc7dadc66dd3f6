//! Change data capture from a logical replication slot.
//!
//! One replication connection streams the slot's changes. One control connection (an ordinary SQL session) monitors the
//! slot, the publication and the server.
//!
//! Each connection attempt checks the slot and the publication, identifies the server, verifies that the relay can
//! resume from its checkpoint (its stored position), and starts the stream. If it cannot resume, the fault is a *gap*:
//! events may be missing.

mod batch;
mod child_table_tracker;
mod consistent_point;
mod decode;
mod final_rows;
mod follower;
mod in_progress;
mod large_rows;
mod last_sample;
mod pacing;
pub(crate) mod publication_watch;
mod reader;
mod receive_buffer;
pub(crate) mod relations;
mod renames;
mod savepoints;
mod server_position;
pub(crate) mod session;
mod slot_tracker;
pub(crate) mod standby_names;
pub(crate) mod state;
pub(crate) mod status_guard;
pub(crate) mod table_states;
pub(crate) mod visibility;
mod walsender;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch as channel};
use tokio::time::timeout;
use waljet_event::{History, Lsn};
use waljet_fault::{Action, Fault};
use waljet_pipeline::diagnosis::check_resume;
use waljet_pipeline::tables::{PublishedTable, TableSet, TableState};
use waljet_pipeline::{ChangeSource, Confirmed, FailureLog, Frame, Identity, Resume, binary};

use crate::connect::commands::{self, Values};
use crate::connect::control_connection::ControlConnection;
use crate::connect::dial::ServerSocket;
use crate::connect::row::flag;
use crate::connect::shared_connection::SharedControlConnection;
use crate::connect::wire::Wire;
use crate::error::{self, ROW_TOO_LONG, SLOT_MISSING, UNCONFIRMED};
use crate::options::{Messages, SourceOptions};
use crate::setup::publication::Published;
use crate::setup::slot::{self, SlotState};
use crate::source::finder::{FoundTables, TableFinder};
use crate::source::replication::follower::TableFollower;
use crate::source::replication::in_progress::Fallback;
use crate::source::replication::last_sample::{CatalogSample, LastSample};
use crate::source::replication::publication_watch::{
    PublicationVerifier, PublicationWatcher, RECHECK_INTERVAL, SampleComparison, VerificationStatus, warn_of_change,
};
use crate::source::replication::relations::Relations;
use crate::source::replication::server_position::ServerPosition;
use crate::source::replication::session::{ReplicationSession, SessionStart, SessionTimeouts, WatcherReports};
use crate::source::replication::slot_tracker::SlotTracker;
use crate::source::replication::state::SourceState;
use crate::source::replication::status_guard::StatusGuard;
use crate::source::replication::visibility::{VisibilityBarrier, VisibilityProbe, note_standby_names};
use crate::source::replication::walsender::Walsender;
use crate::sql::quote_literal;

/// How long to wait for a slot that another session reads, before the connection attempt fails.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long closing may take in total.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(3000);

/// A [`ChangeSource`] that reads a replication slot.
#[derive(Debug)]
pub struct ReplicationSource {
    options: Arc<SourceOptions>,
    control: SharedControlConnection,
    session: Option<ReplicationSession>,
    /// The highest position that the pipeline has reported as stored on this connection.
    reported: Lsn,
    /// Compares samples of the publication across connections, to notice that the server may have skipped rows.
    verifier: channel::Sender<PublicationVerifier>,
    state: channel::Sender<SourceState>,
    /// The end of the server's flushed WAL, as last polled.
    wal_ends: channel::Sender<Lsn>,
    /// The system identifier and timeline of the last connection's server.
    history: Option<History>,
    /// When the server of the last connection was started.
    server_started: String,
    /// The outbox tables at the time of the last connection.
    relations: Relations,
    /// Whether the current connection reported that rows may have been skipped. The caller acknowledges the report by
    /// reading the next frame.
    has_reported_skips: bool,
    /// Whether another session read the slot since the last connection, so that the slot may rightly have advanced.
    had_other_reader: bool,
    /// Whether the last such session had the name of a relay.
    has_met_relay: bool,
    /// Whether the server could not send the text of a row, so that binary values are needed.
    binary: bool,
    /// A large transaction that the last session could not receive while it was in progress (`streaming = on`).
    /// Streaming stays off until the slot has passed it.
    fallback: Option<Fallback>,
    /// `None` if any change of the tables is left to a catch-up.
    finder: Option<Arc<dyn TableFinder>>,
    /// The fingerprint in the checkpoint, before the next connection.
    stored: Option<String>,
}

impl ReplicationSource {
    /// Creates an unconnected source.
    #[must_use]
    pub fn new(options: SourceOptions) -> Self {
        Self {
            options: Arc::new(options),
            control: SharedControlConnection::default(),
            session: None,
            reported: Lsn::ZERO,
            verifier: channel::Sender::default(),
            state: channel::Sender::default(),
            wal_ends: channel::Sender::new(Lsn::ZERO),
            history: None,
            server_started: String::new(),
            relations: Relations::default(),
            has_reported_skips: false,
            had_other_reader: false,
            has_met_relay: false,
            binary: false,
            fallback: None,
            finder: None,
            stored: None,
        }
    }

    /// Lets tables come and go while the source is connected.
    #[must_use]
    pub fn following(self, finder: Option<Arc<dyn TableFinder>>) -> Self {
        Self { finder, ..self }
    }

    /// Returns the state of each table, if the source can continue from the checkpoint's fingerprint without a catch-up.
    async fn continue_stored(
        &self,
        control: &ControlConnection,
        (found, published): (&FoundTables, &Published),
    ) -> Result<Option<Vec<PublishedTable>>, Fault> {
        let Some(known) = self.stored.as_deref().and_then(table_states::covered_by) else { return Ok(None) };
        table_states::continued(control, (&known, &found.source), (found, published)).await
    }

    /// Returns the control connection, for a [`CheckpointTable`](crate::CheckpointTable).
    #[must_use]
    pub fn control_connection(&self) -> SharedControlConnection {
        self.control.clone()
    }

    /// Returns the state for operators. It is updated across connections.
    #[must_use]
    pub fn watch(&self) -> channel::Receiver<SourceState> {
        self.state.subscribe()
    }

    /// Runs the steps of a connection attempt, and stores the new session.
    async fn open_session(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        let options = self.options.clone();
        slot::validate_name(&options.slot)?;
        let control = match self.control.take_unused() {
            Some(control) => control,
            None => Arc::new(self.control.connect(&options.connect).await?),
        };
        self.control.put(Arc::clone(&control));
        let slot = self.verify_slot(&control, resume.map(|resume| resume.confirmed.lsn));
        let (timeouts, slot) = tokio::try_join!(SessionTimeouts::read(&control, &options), slot)?;
        // No other relay reads the slot now, so none begins a copy after this comparison.
        let found = OptionFuture::from(self.finder.as_ref().map(|finder| finder.find())).await.transpose()?;
        let options = found.as_ref().map_or(options, |found| Arc::clone(&found.source));
        self.options = Arc::clone(&options);
        // Check the publication. Comparing it with the previous connection's sample shows whether it was changed in
        // between, so that the server may have skipped rows.
        let position = ServerPosition::read(&control, &options, &self.state).await?;
        let standby_names = (&*position.standby_names, position.wal_end);
        note_standby_names(&self.state, standby_names, options.connect.application_name(), &options)?;
        let published = Published::read(&control, &options).await?;
        let sample = CatalogSample::of(&published, &options, position.wal_end, &self.state, None);
        let continued = match found.as_ref().filter(|_| sample.is_complete) {
            Some(found) => Box::pin(self.continue_stored(&control, (found, &published))).await?,
            None => None,
        };
        let mut comparison = SampleComparison::Waiting;
        self.verifier.send_modify(|verifier| {
            if continued.is_some() {
                verifier.continue_with(sample.fingerprint.clone());
            }
            comparison = verifier.compare(&sample);
        });
        let relations = Relations::read(&control, &options).await?;
        if let Some(fault) = published.fault(&options).or_else(|| published.columns_fault(&options)) {
            let renamed = relations.renamed_since(&self.relations, &control).await?;
            // At the start, the checks have already reported this fault.
            let fault = publication_watch::until_corrected(renamed.unwrap_or(fault));
            return Err(fault.retry_within(RECHECK_INTERVAL));
        }
        if let SampleComparison::Changed(from, to) = comparison
            && options.changes.pending.is_empty()
        {
            warn_of_change(&options, from, to);
        }
        // Open the replication connection, and identify the server behind it.
        let mut walsender = Walsender {
            options: options.clone(),
            endpoint: control.endpoint.clone(),
            control: self.control.clone(),
            values: Values::default(),
            timeout: timeouts.own_sender_timeout,
            identity: channel::Sender::default(),
        };
        let mut wire = walsender.connect().await?;
        let system = commands::identity(&mut wire).await?;
        let slot_confirmed = slot.confirmed_flush.unwrap_or(Lsn::ZERO);
        let identity = Identity {
            slot_confirmed,
            handed_over: self.had_other_reader && resume.is_some_and(|resume| !resume.from_slot),
            publication: match (&continued, &self.stored) {
                (Some(_), stored) => stored.clone(),
                // The rows of a new table must not be published before a catch-up has found its earlier ones.
                (None, Some(_)) if !options.changes.pending.is_empty() => Some(sample.fingerprint),
                (None, _) => (!sample.is_uncertain).then_some(sample.fingerprint),
            },
            skipped: self.verifier.borrow().skipped,
            ..system
        };
        self.has_reported_skips = identity.skipped;
        // Check before streaming starts: the first status update moves the slot, even if this is the wrong server.
        if let Some(resume) = resume {
            check_resume(&options.slot, resume, &identity, options.connect.fence.is_none())?;
            // Only after a promotion does the check accept a slot that is ahead of the stored checkpoint.
            if resume.stored && slot_confirmed.bytes_since(resume.confirmed.lsn) > resume.own_wal {
                tracing::warn!(
                    slot = options.slot, confirmed = %slot_confirmed, checkpoint = %resume.confirmed.lsn,
                    "the promoted server did not receive the last checkpoint; continuing from the position of its slot"
                );
            }
        }
        // Choose the `pgoutput` options, and start the stream.
        let binary = self.binary && has_binary_forms(&control, &options).await?;
        // The fallback's LSN is meaningless on another cluster or timeline.
        self.fallback.take_if(|_| self.history != Some(identity.history));
        let streaming = options.streaming && self.fallback.is_none();
        walsender.values = Values { messages: options.messages != Messages::Off, binary, streaming };
        // The slot has stayed before the rows that an earlier connection has withheld.
        let withheld = continued.iter().flatten().filter_map(|table| match table.state {
            TableState::Copying { since } => Some(since),
            _ => None,
        });
        let from = withheld.fold(resume.map_or(Lsn::ZERO, |resume| resume.start()), Lsn::min);
        walsender.start(&mut wire, from).await?;
        tracing::debug!(server = %control.endpoint, from = %from.max(slot_confirmed), "streaming");
        // Earlier catalog samples came from another cluster or timeline, and verify nothing on this one.
        if self.history.replace(identity.history).is_some_and(|history| history != identity.history) {
            self.verifier.send_replace(PublicationVerifier::default());
        }
        self.had_other_reader = false;
        self.server_started.clone_from(&control.started);
        // A position of another cluster must not be reported to this one.
        self.reported = Lsn::ZERO;
        self.wal_ends.send_replace(Lsn::ZERO);
        self.relations = relations.with_mapped_names_of(&self.relations, &options);
        // An uncertain sample leaves the checkpoint's fingerprint as it is, until the next connection.
        let tables = found.filter(|_| identity.publication.is_some()).map(|found| {
            table_states::table_set(&found, continued.unwrap_or_else(|| table_states::all_covered(&found, &published)))
        });
        let session = self.start_session(control, wire, (from.max(slot_confirmed), timeouts), tables);
        self.session.insert(session).set_walsender(walsender, self.fallback);
        Ok(identity)
    }

    /// Drops the session, and remembers whether the next one must read a transaction without streaming.
    fn disconnect(&mut self) {
        if let Some(session) = self.session.take() {
            self.fallback = session.fallback();
        }
    }

    /// Reads the slot and checks that it can be used.
    async fn verify_slot(&mut self, control: &ControlConnection, resume: Option<Lsn>) -> Result<SlotState, Fault> {
        let name = &self.options.slot;
        let missing = |fault: Fault| match resume {
            // The slot existed when this process confirmed the position. No slot contains the events since then.
            Some(resume) if fault.code == SLOT_MISSING => Fault {
                action: Action::Gap,
                message: format!(
                    "slot {name:?} does not exist any more; no slot contains the events committed since {resume}"
                ),
                ..fault
            },
            _ => fault,
        };
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let slot = slot::released(control, name, deadline).await.map_err(missing)?;
        self.state.send_modify(|state| state.slot = Some(slot.clone()));
        if let Some(fault) = slot.unusable(self.options.connect.dbname()) {
            return Err(fault);
        }
        match slot.active_pid {
            Some(pid) => {
                let (fault, is_relay) = slot::read_by(control, name, pid, Action::Retry).await;
                (self.had_other_reader, self.has_met_relay) = (true, is_relay);
                Err(fault)
            }
            None => Ok(slot),
        }
    }

    /// Starts the tasks that read the socket and watch the publication.
    fn start_session(
        &self,
        control: Arc<ControlConnection>,
        wire: Wire<ServerSocket>,
        (start, timeouts): (Lsn, SessionTimeouts),
        tables: Option<Arc<TableSet>>,
    ) -> ReplicationSession {
        let verified_lsn = self.verifier.borrow().verified_lsn();
        let (verification, verification_receiver) =
            channel::channel(VerificationStatus { verified_lsn, stopping: false, is_decoding: false });
        let (snapshot_sender, snapshots) = channel::channel(None);
        let (end_sender, end) = mpsc::channel(1);
        let replaced = control.replaced();
        let probe = Arc::new(VisibilityProbe {
            options: self.options.clone(),
            control: self.control.clone(),
            endpoint: control.endpoint.clone(),
            server_started: control.started.clone(),
            application_name: wire.application_name.clone(),
            state: self.state.clone(),
        });
        let barrier = self.options.wait_until_visible.then(|| VisibilityBarrier::new(Arc::clone(&probe)));
        let follower = |(finder, tables): (_, &Arc<TableSet>)| {
            TableFollower::new(
                (finder, Arc::clone(&probe)),
                tables.published.clone().unwrap_or_default(),
                self.relations.clone(),
            )
        };
        let (follower, following) = self.finder.clone().zip(tables.as_ref()).map(follower).unzip();
        let watcher = PublicationWatcher {
            options: self.options.clone(),
            control: Some(control),
            shared: self.control.clone(),
            application_name: wire.application_name.clone(),
            verifier: self.verifier.clone(),
            verification,
            state: self.state.clone(),
            wal_ends: self.wal_ends.clone(),
            snapshots: snapshot_sender,
            end: end_sender.clone(),
            ends: VecDeque::new(),
            unchanged_at: None,
            last_sample: LastSample::default(),
            child_table_tracker: child_table_tracker::ChildTableTracker::default(),
            slot_tracker: SlotTracker::new(self.options.heartbeat, Instant::now()),
            follower,
            logged: FailureLog::default(),
        };
        let watching = async move {
            tokio::select! {
                biased;
                // Another server has become the primary. End the session, or it would keep reading the former one.
                fault = replaced => drop(end_sender.try_send(fault)),
                () = watcher.run() => {}
            }
        };
        let (read_budget, guard) = (self.options.read_budget, Some(StatusGuard(probe)));
        let start_options = SessionStart { start, reported: self.reported, read_budget, timeouts, guard };
        let mut session = ReplicationSession::start(wire, start_options, self.relations.clone(), verification_receiver);
        if let Some((tables, following)) = tables.zip(following) {
            session.follow(tables, following);
        }
        session
            .with_watcher(watching, WatcherReports { snapshots, end, state: self.watch() })
            .with_visibility_barrier(barrier)
    }
}

impl ChangeSource for ReplicationSource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        self.disconnect();
        // This future is large and rarely used.
        Box::pin(self.open_session(resume)).await
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        let Some(session) = &mut self.session else { return Err(session::unconnected()) };
        // Asking for a frame shows that the caller has handled the skipped rows that `connect` reported.
        if std::mem::take(&mut self.has_reported_skips) {
            self.verifier.send_modify(|verifier| verifier.skipped = false);
        }
        let frame = session.next_frame().await;
        if let Err(fault) = &frame {
            self.binary |= fault.code == ROW_TOO_LONG;
            self.disconnect();
        }
        frame
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        self.session.as_mut()?.next_buffered()
    }

    fn wal_ends(&self) -> Option<channel::Receiver<Lsn>> {
        Some(self.wal_ends.subscribe())
    }

    fn expect_publication(&mut self, stored: Option<&str>) {
        self.stored = stored.map(str::to_owned);
    }

    fn has_met_relay(&self) -> bool {
        self.has_met_relay
    }

    fn skips(&self) -> bool {
        self.verifier.borrow().skips_without_trace()
    }

    fn report(&mut self, flushed: Lsn) {
        if flushed <= self.reported {
            return;
        }
        self.reported = flushed;
        if let Some(session) = &self.session {
            session.report_flushed(flushed);
        }
    }

    async fn close(&mut self, flushed: Option<Confirmed>) -> Result<(), Fault> {
        let session = self.session.take();
        let Some(Confirmed { lsn, .. }) = flushed else { return Ok(()) };
        let lsn = lsn.max(self.reported);
        self.reported = lsn;
        let options = self.options.clone();
        let confirmed = Box::pin(confirm_final_position(&options, session, lsn, &self.server_started));
        timeout(CLOSE_TIMEOUT, confirmed)
            .await
            .map_err(|_| unconfirmed(&options.slot, lsn).cause(error::timed_out("close the stream", CLOSE_TIMEOUT)))?
    }
}

/// Returns whether waljet can decode the binary format of all mapped columns.
async fn has_binary_forms(control: &ControlConnection, options: &SourceOptions) -> Result<bool, Fault> {
    let known: Vec<String> = binary::TYPES.iter().map(ToString::to_string).collect();
    for table in &options.tables {
        let columns: Vec<String> = table.mapped().map(|name| quote_literal(name)).collect();
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid WHERE a.attrelid = {} \
             AND a.attname IN ({}) AND t.typtype <> 'e' AND t.oid NOT IN ({})) AS unknown",
            table.name.oid(),
            columns.join(", "),
            known.join(", ")
        );
        if flag(&control.row("read the types of the columns", &sql).await?, "unknown") {
            tracing::warn!(table = %table.name, "waljet does not know the binary form of a mapped column");
            return Ok(false);
        }
    }
    tracing::info!("requesting values in binary form, because the text of a row is too long for the server");
    Ok(true)
}

/// Sends the last position over the stream, then checks that the slot has advanced to it.
async fn confirm_final_position(
    options: &SourceOptions,
    session: Option<ReplicationSession>,
    lsn: Lsn,
    server_started: &str,
) -> Result<(), Fault> {
    if let Some(session) = session {
        session.close(lsn).await;
    }
    let failed = |fault: Fault| unconfirmed(&options.slot, lsn).cause(fault);
    let control = ControlConnection::log_in(&options.connect).await.map_err(failed)?;
    let slot = slot::released(&control, &options.slot, Instant::now() + RELEASE_TIMEOUT).await.map_err(failed)?;
    if slot.confirmed_flush.is_some_and(|confirmed| confirmed >= lsn) {
        return Ok(());
    }
    // The slot has not advanced, so move it with SQL, but only on the same run of the same server. On another server,
    // or after a restore, the WAL before this position may contain unpublished events.
    if control.started != server_started {
        let what = format!("slot {:?} was not moved to {lsn}: the server was restarted or replaced", options.slot);
        return Err(Fault::new(UNCONFIRMED, what));
    }
    slot::advance_with(&control, &options.slot, lsn).await.map_err(failed)?;
    Ok(())
}

fn unconfirmed(slot: &str, flushed: Lsn) -> Fault {
    Fault::new(UNCONFIRMED, format!("could not confirm {flushed} for slot {slot:?}"))
}

//! The source of a replay, which publishes copies of old events: reads a part of the WAL again, with a temporary copy
//! of the relay's slot.
//!
//! ```text
//!  relay's slot ── pg_copy_logical_replication_slot(…, temporary) ──► copy ── START_REPLICATION from ──► frames
//!      └ is not affected                                               └ is dropped with its connection
//! ```
//!
//! The copy starts at the slot's position, so earlier events cannot be replayed. With `replay.window`, the slot's
//! position is older. See `docs/contributing/decisions/0008`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pgoutput::Oid;
use waljet_pipeline::{ChangeSource, Confirmed, Frame, Identity, Resume, SourceChange};

use crate::connect::commands;
use crate::connect::commands::Values;
use crate::connect::control_connection::{ControlConnection, RESPONSE_TIMEOUT};
use crate::connect::dial::ServerSocket;
use crate::connect::options::ConnectOptions;
use crate::connect::queries::SqlSession;
use crate::connect::row::{parsed, text};
use crate::connect::wire::Wire;
use crate::error;
use crate::error::{REPLAY_WINDOW, SLOTS_EXHAUSTED};
use crate::options::{Messages, SourceOptions};
use crate::setup::{publication, slot};
use crate::source::replication::publication_watch::{VerificationStatus, release_at_shutdown};
use crate::source::replication::relations::Relations;
use crate::source::replication::session::{ReplicationSession, SessionStart, SessionTimeouts};
use crate::sql::quote_literal;

/// A [`ChangeSource`] that reads a part of the WAL again.
#[derive(Debug)]
pub struct ReplaySource {
    options: Arc<SourceOptions>,
    /// Where the replay starts; `None` for the position of the relay's slot.
    from: Option<Lsn>,
    /// Where the replay ends.
    to: Lsn,
    /// The tables whose rows are skipped.
    skipped_tables: Vec<Oid>,
    /// Before this position, only the rows of new tables are events.
    withheld_before: Option<Lsn>,
    /// The commit LSN of the current transaction.
    commit_lsn: Lsn,
    /// The copy of the slot, while the source is connected.
    copy: Option<String>,
    session: Option<ReplicationSession>,
    done: watch::Sender<bool>,
}

impl ReplaySource {
    /// Creates an unconnected source of the transactions from `from`, or from the slot's position. The source is done
    /// when `to` is reported as stored. `options` are the relay's options.
    #[must_use]
    pub fn new(options: SourceOptions, from: Option<Lsn>, to: Lsn) -> Self {
        let done = watch::Sender::new(false);
        let (options, skipped_tables, commit_lsn) = (Arc::new(options), Vec::new(), Lsn::ZERO);
        Self { options, from, to, skipped_tables, withheld_before: None, commit_lsn, copy: None, session: None, done }
    }

    /// Skips the rows of the tables in a fingerprint of a publication.
    #[must_use]
    pub fn skipping_tables_of(self, publication: &str) -> Self {
        Self { skipped_tables: publication::tables_of(publication), ..self }
    }

    /// Also returns the rows of new tables that the slot has before the start. A relay may have withheld them.
    #[must_use]
    pub fn with_withheld_rows(self) -> Self {
        let has_new_tables = !self.options.changes.permits.is_empty();
        let (from, withheld_before) = if has_new_tables { (None, self.from) } else { (self.from, None) };
        Self { from, withheld_before, ..self }
    }

    /// Leaves out an event from before the start, unless it is a withheld row.
    fn keep_withheld_rows(&mut self, change: &mut SourceChange, start: Lsn) {
        let is_withheld = match *change {
            SourceChange::Begin { commit_lsn, .. } => return self.commit_lsn = commit_lsn,
            SourceChange::Insert { table, .. } | SourceChange::LateUpdate { table, .. } => {
                self.options.changes.permits.iter().any(|new| new.oid == table && new.permit.since <= self.commit_lsn)
            }
            SourceChange::Message { transactional: true, .. } => false,
            _ => return,
        };
        if self.commit_lsn < start && !is_withheld {
            *change = SourceChange::Unrelated { count: 1 };
        }
    }

    /// Becomes true when everything before the end is reported as stored.
    #[must_use]
    pub fn done(&self) -> watch::Receiver<bool> {
        self.done.subscribe()
    }

    /// Returns the slot that keeps the WAL for this source, while it is connected. Another replay can start from it,
    /// even if the relay's slot has moved.
    #[must_use]
    pub fn slot(&self) -> Option<&str> {
        self.copy.as_deref()
    }

    /// Connects, copies the slot, and starts the stream at the wanted position or where the last connection ended.
    async fn open(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        let options = Arc::clone(&self.options);
        let control = ControlConnection::connect(&options.connect).await?;
        let timeouts = SessionTimeouts::read(&control, &options).await?;
        let relations = Relations::read(&control, &options).await?;
        let mut wire = match Wire::connect(&options.connect, &control.endpoint).await {
            Err(fault) if fault.code == error::PRIVILEGE && options.connect.only_reads => {
                let (tables, role) = ("waljet.checkpoint, waljet.journal, waljet.journal_page", &control.role);
                let mut fault = error::hint_own_tables(fault, "SELECT", tables, role);
                let grant = fault.advice.take().unwrap_or_default();
                return Err(fault.hint(hint!("for the WAL, use the relay's role; the journal needs only: {}", grant)));
            }
            wire => wire?,
        };
        let system = commands::identity(&mut wire).await?;
        let name = slot::temporary_name("replay");
        let start = copy_slot(&mut wire, &options.slot, &name).await?;
        if let Some(from) = self.from.filter(|from| *from < start) {
            return Err(too_early(&options.slot, from, start));
        }
        let reached = resume.map_or(Lsn::ZERO, |resume| resume.start());
        let from = self.from.unwrap_or(start).max(reached).max(start);
        let values = Values { messages: options.messages != Messages::Off, ..Values::default() };
        commands::start(&mut wire, &name, &options.publication, values, from).await?;
        let start_options =
            SessionStart { start: from, reported: Lsn::ZERO, read_budget: options.read_budget, timeouts, guard: None };
        // A replay does not verify the publication, so every position counts as verified.
        let (verification, verification_receiver) =
            watch::channel(VerificationStatus { verified_lsn: Lsn(u64::MAX), stopping: false, is_decoding: false });
        let watcher = release_at_shutdown(Arc::clone(&self.options), control, verification);
        self.session =
            Some(ReplicationSession::start(wire, start_options, relations, verification_receiver).with_task(watcher));
        self.copy = Some(name);
        Ok(Identity { slot_confirmed: from, ..system })
    }
}

impl ChangeSource for ReplaySource {
    async fn connect(&mut self, resume: Option<Resume>) -> Result<Identity, Fault> {
        (self.session, self.copy) = (None, None);
        Box::pin(self.open(resume)).await
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        let Some(session) = &mut self.session else { return Err(crate::source::replication::session::unconnected()) };
        let mut frame = session.next_frame().await;
        while let Ok(Frame::Change { change, .. }) = &frame
            && let SourceChange::Insert { table, .. } | SourceChange::LateUpdate { table, .. } = change
            && self.skipped_tables.contains(table)
        {
            frame = session.next_frame().await;
        }
        if let (Ok(Frame::Change { change, .. }), Some(start)) = (&mut frame, self.withheld_before) {
            self.keep_withheld_rows(change, start);
        }
        if frame.is_err() {
            (self.session, self.copy) = (None, None);
        }
        frame
    }

    fn report(&mut self, flushed: Lsn) {
        // The position is not confirmed to the server: the copy is temporary, and each connection makes a new one.
        if flushed >= self.to {
            self.done.send_replace(true);
        }
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        (self.session, self.copy) = (None, None);
        Ok(())
    }
}

/// Returns a position after all transactions that are committed now. A replay reaches it even on an idle server.
///
/// # Cancel safety
///
/// May be cancelled.
pub fn end_of_wal(connect: &ConnectOptions) -> BoxFuture<'_, Result<Lsn, Fault>> {
    Box::pin(async move { read_end_of_wal(&ControlConnection::connect(connect).await?).await })
}

async fn read_end_of_wal(control: &ControlConnection) -> Result<Lsn, Fault> {
    // Assigning a transaction id forces a commit record, even though nothing is written. That record ends after the
    // returned position, so a replay gets past it on an idle server. The WAL writer flushes the record within three
    // times `wal_writer_delay`. A logical message would be flushed sooner, but readers of other slots would get it.
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
               WHEN pg_current_xact_id() IS NOT NULL THEN pg_current_wal_insert_lsn() END AS lsn";
    parsed(&control.row("find the end of the WAL", sql).await?, "lsn")
}

/// Like [`end_of_wal`], and writes enough WAL that the relay soon stores a checkpoint (its position) beyond it.
pub fn checkpoint_target(session: &SqlSession) -> BoxFuture<'_, Result<Lsn, Fault>> {
    Box::pin(async move {
        let control = session.acquire().await?;
        advance_wal(&control).await.inspect(|_| control.keep_open())
    })
}

/// Like [`checkpoint_target`], but returns zero if a running relay has already confirmed the whole WAL.
pub fn provoke_checkpoint(options: &SourceOptions) -> BoxFuture<'_, Result<Lsn, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(&options.connect).await?;
        let sql = format!(
            "SELECT FROM pg_replication_slots WHERE slot_name = {} AND active \
             AND confirmed_flush_lsn >= pg_current_wal_insert_lsn()",
            quote_literal(&options.slot)
        );
        if control.rows("read the slot", &sql).await?.is_empty() { advance_wal(&control).await } else { Ok(Lsn::ZERO) }
    })
}

/// Returns the end of the WAL, and then moves it by 64 KiB.
///
/// An idle relay may take minutes to store its position, but stores it at once after 64 KiB of new WAL. Commit records
/// are the only WAL that every role can write without changing anything, and that no reader of a slot receives. An idle
/// server needs about 1,400 of them. They are committed asynchronously, so this takes milliseconds.
async fn advance_wal(control: &ControlConnection) -> Result<Lsn, Fault> {
    const SQL: &str = "DO $$ DECLARE target pg_lsn; BEGIN \
        IF pg_is_in_recovery() THEN RETURN; END IF; target := pg_current_wal_insert_lsn() + 65536; \
        WHILE pg_current_wal_insert_lsn() < target LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";
    let end = read_end_of_wal(control).await?;
    control.run_standalone("make the relay store its position", SQL, RESPONSE_TIMEOUT).await?;
    Ok(end)
}

/// Returns the name of the publication that has this fingerprint (from a checkpoint), or `None` if none has.
pub fn publication_of<'a>(
    options: &'a SourceOptions,
    fingerprint: &'a str,
) -> BoxFuture<'a, Result<Option<String>, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(&options.connect).await?;
        for row in control.rows("list the publications", "SELECT pubname FROM pg_publication").await? {
            let named = SourceOptions { publication: parsed(&row, "pubname")?, ..options.clone() };
            if publication::Published::read(&control, &named).await?.fingerprint() == fingerprint {
                return Ok(Some(named.publication));
            }
        }
        Ok(None)
    })
}

/// Returns the time of the server's clock.
///
/// # Cancel safety
///
/// May be cancelled.
pub fn server_time(connect: &ConnectOptions) -> BoxFuture<'_, Result<Timestamp, Fault>> {
    Box::pin(async move { read_clock(&ControlConnection::connect(connect).await?).await })
}

/// Reads the server's clock in a session.
pub(super) async fn read_clock(control: &ControlConnection) -> Result<Timestamp, Fault> {
    let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now";
    let row = control.row("read the server's clock", sql).await?;
    text(&row, "now").parse().map(Timestamp::from_unix_micros).map_err(error::protocol)
}

/// Creates a temporary copy of a slot, and returns its position.
async fn copy_slot(wire: &mut Wire<ServerSocket>, slot: &str, copy: &str) -> Result<Lsn, Fault> {
    let context = format!("copy slot {slot:?}");
    let sql = format!(
        "SELECT slot_name, lsn FROM pg_copy_logical_replication_slot({}, {}, true)",
        quote_literal(slot),
        quote_literal(copy)
    );
    let hint = "a replay needs two more slots and two more WAL senders than the relay: ALTER SYSTEM SET \
                max_replication_slots = 20; then restart the server";
    let rows = wire.query(&context, &sql).await.map_err(|fault| error::hint_for(SLOTS_EXHAUSTED, fault, hint))?;
    let lsn = rows.first().and_then(|row| row.get(1)).and_then(|lsn| lsn.as_deref()?.parse().ok());
    lsn.ok_or_else(|| error::protocol("its response to pg_copy_logical_replication_slot is not valid"))
}

fn too_early(slot: &str, from: Lsn, start: Lsn) -> Fault {
    let what = format!("cannot replay from {from}: slot {slot:?} has already advanced to {start}, and cannot go back");
    Fault::new(REPLAY_WINDOW, what).hint(hint!(
        "replay by time instead, which reads the outbox table: {}; to find the time of an LSN, run {}; to keep more \
         WAL for future replays, set replay.window",
        command("replay --since TIME"),
        command("seek --lsn LSN")
    ))
}

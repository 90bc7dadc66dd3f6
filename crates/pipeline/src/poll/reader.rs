//! The polling loop, for a database without a slot. A *round* has the outbox rows that became visible between two MVCC
//! snapshots. The loop records each round in the database, and sends its rows to the pipeline as one transaction.
//!
//! A large round is read in *sections* (runs of rows in their order), and each section in *pages*. While there are no
//! events, the loop backs off.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use waljet_event::{History, Lsn};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint};
use waljet_pgoutput::Xid;

use super::copy::PolledCopy;
use super::servers::{LeaseStore, Range, Round, RoundRecording, RowPage, Section, Tables, Wanted};
use crate::error::{POLL_ROWS, SLOT_ACTIVE, TABLES_CHANGED};
use crate::tables::tables_changed;
use crate::{Frame, SourceChange, TableLayout, next_aligned_tick};

/// The pause between two rounds is this fraction of the time since the last event.
const IDLE_BACKOFF_DIVISOR: u32 = 8;

/// After this time without an event, an empty round advances the position. The interval doubles with each empty round.
const MIN_EMPTY_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two rounds.
const MAX_EMPTY_ROUND_INTERVAL: Duration = Duration::from_secs(30);

/// The shortest pause between two looks at the checkpoint.
const MIN_CONFIRMATION_PAUSE: Duration = Duration::from_millis(5);

/// The rows of the first page. Nothing is known about their size yet.
const FIRST_PAGE_ROWS: usize = 16;

/// How often and how much is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollOptions {
    /// The time from one round to the next while there are events.
    pub interval: Duration,
    /// The longest time until a new event is found.
    pub idle_interval: Duration,
    /// How many rows the server sorts at a time.
    pub section_rows: u64,
    /// The size of a page. Up to three are in memory in addition to the unacknowledged events.
    pub page_bytes: usize,
}

impl Default for PollOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(25),
            idle_interval: Duration::from_millis(500),
            // Rows of 1 KB fit into one page, and into the default `work_mem`.
            section_rows: 2048,
            page_bytes: 4 * 1024 * 1024,
        }
    }
}

/// Reads for one connection of the source.
pub(super) struct RoundReader<D> {
    pub(super) database: Arc<D>,
    pub(super) options: PollOptions,
    pub(super) history: History,
    pub(super) frames: mpsc::Sender<Vec<Frame>>,
    /// The end of the last recorded round. It is sent again after each poll without a new round, which tells the lag
    /// estimate that nothing newer exists.
    pub(super) ends: watch::Sender<Lsn>,
    /// See [`ChangeSource::is_copying`](crate::ChangeSource::is_copying).
    pub(super) is_copying: Arc<AtomicBool>,
}

/// What a reader remembers from page to page.
struct ReadState {
    /// Frames that are not sent yet.
    frames: Vec<Frame>,
    /// The end of the round before this one.
    received: Lsn,
    /// The table layout that was sent last.
    layout: Option<TableLayout>,
    /// How many rows to request for the next page.
    page_rows: usize,
}

impl ReadState {
    fn push(&mut self, change: SourceChange) {
        let size = if let SourceChange::Insert { row, .. } = &change { row.data().len() } else { 0 };
        self.frames.push(Frame::Change { wal_end: self.received, size, change });
    }
}

impl<D: LeaseStore + Tables> RoundReader<D> {
    /// Reads the `recorded` rounds after `last`, and then new ones, until something fails or the tables change.
    pub(super) async fn run(&self, last: Round, recorded: Vec<Round>, copy: Option<PolledCopy>) -> Fault {
        let Err(fault) = self.read_rounds(last, recorded, copy).await;
        // A table that was dropped or renamed lets a query fail before anything else notices it.
        if fault.code != TABLES_CHANGED && fault.code != SLOT_ACTIVE && self.database.have_changed(true).await {
            return tables_changed();
        }
        fault
    }

    async fn read_rounds(
        &self,
        mut last: Round,
        recorded: Vec<Round>,
        mut copy: Option<PolledCopy>,
    ) -> Result<Infallible, Fault> {
        let mut read_state =
            ReadState { frames: Vec::new(), received: last.end, layout: None, page_rows: FIRST_PAGE_ROWS };
        for round in recorded {
            self.read(&last, &round, &mut read_state).await?;
            last = round;
        }
        // Record the first round at once, even if it is empty. Its end tells the pipeline that it has received
        // everything that an earlier relay may have sent.
        let (mut last_event_at, mut next_empty_round_at) = (Instant::now(), Instant::now());
        let mut last_snapshot = String::new();
        loop {
            let began = Instant::now();
            // A new connection would begin the copy again, which might never end while tenants keep coming.
            if copy.as_ref().is_none_or(PolledCopy::is_stuck) && self.database.have_changed(false).await {
                return Err(tables_changed());
            }
            let is_due = copy.as_mut().is_some_and(PolledCopy::needs_round) || began >= next_empty_round_at;
            let when = if is_due { RoundRecording::Always } else { RoundRecording::WithRows };
            let is_busy = began < last_event_at + self.options.interval * 2;
            // While busy, query the tables at once. While idle, first check whether any transaction has ended.
            if (is_busy || when == RoundRecording::Always || self.has_changed(&mut last_snapshot).await?)
                && let Some(round) = self.database.record(self.history, &last, when).await?
            {
                self.ends.send_replace(round.end);
                let is_copied = match &mut copy {
                    Some(copy) => Box::pin(self.copy_page(copy, &last, &round, &mut read_state)).await?,
                    None => false,
                };
                self.read(&last, &round, &mut read_state).await?;
                if is_copied {
                    copy = None;
                    Box::pin(self.poll_new_tables(&round, &mut read_state)).await?;
                }
                if !round.counts.is_empty() || copy.as_ref().is_some_and(|copy| !copy.is_stuck()) {
                    last_event_at = began;
                }
                next_empty_round_at =
                    began + (began - last_event_at).clamp(MIN_EMPTY_ROUND_INTERVAL, MAX_EMPTY_ROUND_INTERVAL);
                last = round;
            } else {
                self.ends.send_replace(last.end);
            }
            let PollOptions { interval, idle_interval, .. } = self.options;
            let pause = ((began - last_event_at) / IDLE_BACKOFF_DIVISOR).max(interval);
            sleep_until(if pause < idle_interval { began + pause } else { next_aligned_tick(idle_interval) }).await;
        }
    }

    /// Sends the next page of a copy, if it is read, as a transaction between two rounds. Returns whether the new tables
    /// are then complete up to `round`.
    async fn copy_page(
        &self,
        copy: &mut PolledCopy,
        before: &Round,
        round: &Round,
        read_state: &mut ReadState,
    ) -> Result<bool, Fault> {
        let Some(pages) = copy.pages(round) else { return Ok(false) };
        let mut page = pages.next().await?;
        let mut rest = if page.is_last { Some(copy.read_rest(round).await?) } else { None };
        let is_complete = rest.is_some();
        if !self.is_copying.swap(true, Ordering::Relaxed) {
            self.wake_pipeline(before, read_state).await;
            copy.database.note_begun(&copy.tables).await?;
            // A relay that has taken the lease before that record copies the tables itself.
            self.database.renew().await?;
        }
        let commit_lsn = before.end;
        read_state.push(SourceChange::Begin { commit_lsn, commit_time: round.at, xid: Xid(0) });
        loop {
            page.changes.into_iter().for_each(|change| read_state.push(change));
            self.send(read_state).await;
            let Some(pages) = &mut rest else { break };
            page = pages.next().await?;
            rest.take_if(|_| page.is_last);
        }
        // Only the end of a round can be confirmed.
        read_state.push(SourceChange::Commit { commit_lsn, end_lsn: before.end });
        read_state.layout = None;
        if is_complete {
            self.database.cover_new_tables_at(round.end);
        }
        self.send(read_state).await;
        Ok(is_complete)
    }

    /// Waits until the checkpoint covers the new tables, since a round may only read covered ones.
    async fn poll_new_tables(&self, round: &Round, read_state: &mut ReadState) -> Result<(), Fault> {
        let began = Instant::now();
        while self.database.renew().await? < round.end {
            sleep(MIN_CONFIRMATION_PAUSE.max(began.elapsed() / 4).min(MIN_EMPTY_ROUND_INTERVAL)).await;
        }
        self.is_copying.store(false, Ordering::Relaxed);
        self.wake_pipeline(round, read_state).await;
        self.database.poll_new_tables().await
    }

    /// Sends a frame without effect, after which the pipeline asks again whether it may stop.
    async fn wake_pipeline(&self, last: &Round, read_state: &mut ReadState) {
        read_state.frames.push(Frame::Keepalive { wal_end: last.end });
        self.send(read_state).await;
    }

    /// Returns whether any transaction has ended since `last_snapshot`, and updates that. This check is much cheaper
    /// than querying the tables.
    async fn has_changed(&self, last_snapshot: &mut String) -> Result<bool, Fault> {
        let before = std::mem::replace(last_snapshot, self.database.snapshot().await?);
        Ok(before != *last_snapshot)
    }

    /// Sends the rows between the rounds `before` and `round` as one transaction, or a keepalive if there are none. The
    /// commit is sent only if the tables still have as many rows as were counted.
    async fn read(&self, before: &Round, round: &Round, read_state: &mut ReadState) -> Result<(), Fault> {
        let commit_lsn = round.commit_lsn();
        if round.counts.is_empty() {
            read_state.frames.push(Frame::Keepalive { wal_end: round.end });
        } else {
            read_state.push(SourceChange::Begin { commit_lsn, commit_time: round.at, xid: Xid(0) });
        }
        for &(table, rows) in &round.counts {
            let range = round.range(table, &before.snapshot);
            if !self.read_table(range, rows, read_state).await? {
                return Err(self.rows_changed(round, range, rows).await);
            }
        }
        read_state.received = round.end;
        if !round.counts.is_empty() {
            read_state.push(SourceChange::Commit { commit_lsn, end_lsn: round.end });
        }
        self.send(read_state).await;
        Ok(())
    }

    /// Reads one table's rows of a round. Returns `false` if the range does not have this many rows.
    async fn read_table(&self, range: Range<'_>, rows: u64, read_state: &mut ReadState) -> Result<bool, Fault> {
        if rows <= self.options.section_rows {
            return self.read_section(range, None, rows, read_state).await;
        }
        let sections = self.database.sections(range, self.options.section_rows).await?;
        if sections.iter().map(|section| section.rows).sum::<u64>() != rows {
            return Ok(false);
        }
        for section in &sections {
            if !self.read_section(range, Some(section), section.rows, read_state).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a section, page by page. Returns `false` if it does not have the `expected` number of rows.
    async fn read_section(
        &self,
        range: Range<'_>,
        section: Option<&Section>,
        expected: u64,
        read_state: &mut ReadState,
    ) -> Result<bool, Fault> {
        let mut offset = 0;
        loop {
            // Send the previous page before reading the next. The last page of a round is sent with its commit.
            if read_state.frames.len() > 1 || offset > 0 {
                self.send(read_state).await;
            }
            let wanted = Wanted { section, offset, rows: read_state.page_rows, bytes: self.options.page_bytes };
            let RowPage { layout, rows } = self.database.page(range, wanted).await?;
            let bytes: usize = rows.iter().map(|row| row.data().len()).sum();
            let is_last = rows.len() < wanted.rows && bytes < wanted.bytes;
            offset += rows.len() as u64;
            if offset > expected || is_last && offset < expected {
                return Ok(false);
            }
            // Rows beyond the page's byte limit would be transferred for nothing, so request about as many as fit.
            if let Some(rows_that_fit) = wanted.bytes.saturating_mul(rows.len()).checked_div(bytes) {
                read_state.page_rows = rows_that_fit.min(self.options.section_rows as usize + 1).max(1);
            }
            if let Some(layout) = layout.filter(|layout| read_state.layout.as_ref() != Some(layout)) {
                read_state.push(SourceChange::Layout(Box::new(layout.clone())));
                read_state.layout = Some(layout);
            }
            for row in rows {
                read_state.push(SourceChange::Insert { table: range.table, row });
            }
            if is_last {
                return Ok(true);
            }
        }
    }

    async fn send(&self, read_state: &mut ReadState) {
        // The receiver is dropped together with this task.
        let _ = self.frames.send(std::mem::take(&mut read_state.frames)).await;
    }

    /// Returns the fault for a round whose row count has changed since it was recorded.
    async fn rows_changed(&self, round: &Round, range: Range<'_>, rows: u64) -> Fault {
        let what = format!(
            "the polling round at {} had {rows} rows in the table with OID {}, but now has a different number",
            round.end, range.table
        );
        match self.database.renew().await {
            // The lease is lost. The new owner may have stored the round, and its cleanup deleted the rows.
            Err(fault) => fault,
            Ok(confirmed) if confirmed >= round.end => {
                Fault::acting(POLL_ROWS, Action::Retry, format!("{what}; all of them are stored"))
            }
            Ok(_) => Fault::new(POLL_ROWS, format!("{what}: rows were removed before they were confirmed as stored"))
                .hint(hint!("find out what deletes outbox rows, then run {} to publish the remaining ones", CatchUp)),
        }
    }
}

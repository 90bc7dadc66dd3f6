//! Records rounds, and turns their rows into frames.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use waljet_event::{History, Lsn};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint};
use waljet_pgoutput::Xid;

use super::servers::{Lease, Page, Range, Record, Round, Section, Tables, Wanted};
use crate::error::POLL_ROWS;
use crate::{Frame, SourceChange, TableLayout, next_beat};

/// The pause between two rounds is this fraction of the time since the last event.
const SLOW_DOWN: u32 = 8;

/// After this time without an event, an empty round moves the position. The time doubles with each one.
const FIRST_EMPTY_ROUND: Duration = Duration::from_secs(1);
/// The longest time between two rounds.
const LAST_EMPTY_ROUND: Duration = Duration::from_secs(30);

/// The rows of the first page. Nothing is known about their size yet.
const FIRST_PAGE: usize = 16;

/// How often and how much is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollOptions {
    /// The time from one round to the next while there are events.
    pub interval: Duration,
    /// The longest time until a new event is found.
    pub idle_interval: Duration,
    /// How many rows the server sorts at a time.
    pub section_rows: u64,
    /// The size of a page. Up to three are in memory beside the window.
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
pub(super) struct Reader<D> {
    pub(super) database: Arc<D>,
    pub(super) options: PollOptions,
    pub(super) history: History,
    pub(super) frames: mpsc::Sender<Vec<Frame>>,
    /// The end of the last recorded round. It is sent again whenever the tables have nothing newer.
    pub(super) ends: watch::Sender<Lsn>,
}

/// What a reader remembers from page to page.
struct Reading {
    /// Frames that are not sent yet.
    frames: Vec<Frame>,
    /// The end of the round before this one.
    received: Lsn,
    layout: Option<TableLayout>,
    page_rows: usize,
}

impl Reading {
    fn push(&mut self, change: SourceChange) {
        let size = if let SourceChange::Insert { row, .. } = &change { row.data().len() } else { 0 };
        self.frames.push(Frame::Change { wal_end: self.received, size, change });
    }
}

impl<D: Lease + Tables> Reader<D> {
    /// Reads the `recorded` rounds after `last`, and then new ones, until something fails.
    pub(super) async fn run(&self, mut last: Round, recorded: Vec<Round>) -> Result<Infallible, Fault> {
        let mut reading = Reading { frames: Vec::new(), received: last.end, layout: None, page_rows: FIRST_PAGE };
        for round in recorded {
            self.read(&last, &round, &mut reading).await?;
            last = round;
        }
        // The first round shows the pipeline that it has received everything that an earlier relay may have sent.
        let (mut last_event, mut empty_round_at) = (Instant::now(), Instant::now());
        let mut seen = String::new();
        loop {
            let began = Instant::now();
            let when = if began >= empty_round_at { Record::Always } else { Record::WithRows };
            let is_busy = began < last_event + self.options.interval * 2;
            if (is_busy || when == Record::Always || self.has_changed(&mut seen).await?)
                && let Some(round) = self.database.record(self.history, &last, when).await?
            {
                self.ends.send_replace(round.end);
                self.read(&last, &round, &mut reading).await?;
                if !round.counts.is_empty() {
                    last_event = began;
                }
                empty_round_at = began + (began - last_event).clamp(FIRST_EMPTY_ROUND, LAST_EMPTY_ROUND);
                last = round;
            } else {
                self.ends.send_replace(last.end);
            }
            let PollOptions { interval, idle_interval, .. } = self.options;
            let pause = ((began - last_event) / SLOW_DOWN).max(interval);
            sleep_until(if pause < idle_interval { began + pause } else { next_beat(idle_interval) }).await;
        }
    }

    /// Returns whether any transaction has ended. That question is much cheaper than a look into the tables.
    async fn has_changed(&self, seen: &mut String) -> Result<bool, Fault> {
        let before = std::mem::replace(seen, self.database.snapshot().await?);
        Ok(before != *seen)
    }

    /// Sends a round as one transaction. Its end is only sent if it still has the rows that were counted.
    async fn read(&self, before: &Round, round: &Round, reading: &mut Reading) -> Result<(), Fault> {
        let commit_lsn = round.commit_lsn();
        if round.counts.is_empty() {
            reading.frames.push(Frame::Keepalive { wal_end: round.end });
        } else {
            reading.push(SourceChange::Begin { commit_lsn, commit_time: round.at, xid: Xid(0) });
        }
        for &(table, rows) in &round.counts {
            let range = Range { table, after: &before.snapshot, up_to: &round.snapshot };
            if !self.read_table(range, rows, reading).await? {
                return Err(self.rows_changed(round, range, rows).await);
            }
        }
        reading.received = round.end;
        if !round.counts.is_empty() {
            reading.push(SourceChange::Commit { commit_lsn, end_lsn: round.end });
        }
        self.send(reading).await;
        Ok(())
    }

    /// Returns `false` if the range does not have this many rows.
    async fn read_table(&self, range: Range<'_>, rows: u64, reading: &mut Reading) -> Result<bool, Fault> {
        if rows <= self.options.section_rows {
            return self.read_section(range, None, rows, reading).await;
        }
        let sections = self.database.sections(range, self.options.section_rows).await?;
        if sections.iter().map(|section| section.rows).sum::<u64>() != rows {
            return Ok(false);
        }
        for section in &sections {
            if !self.read_section(range, Some(section), section.rows, reading).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns `false` if the section does not have the `expected` number of rows.
    async fn read_section(
        &self,
        range: Range<'_>,
        section: Option<&Section>,
        expected: u64,
        reading: &mut Reading,
    ) -> Result<bool, Fault> {
        let mut offset = 0;
        loop {
            // The last page of a round is sent together with the round's end.
            if reading.frames.len() > 1 || offset > 0 {
                self.send(reading).await;
            }
            let wanted = Wanted { section, offset, rows: reading.page_rows, bytes: self.options.page_bytes };
            let Page { layout, rows } = self.database.page(range, wanted).await?;
            let bytes: usize = rows.iter().map(|row| row.data().len()).sum();
            let is_last = rows.len() < wanted.rows && bytes < wanted.bytes;
            offset += rows.len() as u64;
            if offset > expected || is_last && offset < expected {
                return Ok(false);
            }
            // Rows beyond the size of a page are transferred in vain, so ask for about as many as fit.
            if let Some(fit) = wanted.bytes.saturating_mul(rows.len()).checked_div(bytes) {
                reading.page_rows = fit.min(self.options.section_rows as usize + 1).max(1);
            }
            if let Some(layout) = layout.filter(|layout| reading.layout.as_ref() != Some(layout)) {
                reading.push(SourceChange::Layout(Box::new(layout.clone())));
                reading.layout = Some(layout);
            }
            for row in rows {
                reading.push(SourceChange::Insert { table: range.table, row });
            }
            if is_last {
                return Ok(true);
            }
        }
    }

    async fn send(&self, reading: &mut Reading) {
        // The receiver is dropped together with this task.
        let _ = self.frames.send(std::mem::take(&mut reading.frames)).await;
    }

    /// Returns the fault for a round that has other rows than when it was recorded.
    async fn rows_changed(&self, round: &Round, range: Range<'_>, rows: u64) -> Fault {
        let what = format!(
            "the round at {} had {rows} rows in the table with OID {}, and has another number now",
            round.end, range.table
        );
        match self.database.renew().await {
            // Another relay may have stored the round, and cleaned up.
            Err(fault) => fault,
            Ok(confirmed) if confirmed >= round.end => {
                Fault::acting(POLL_ROWS, Action::Retry, format!("{what}; all of them are stored"))
            }
            Ok(_) => Fault::new(POLL_ROWS, format!("{what}: rows were removed before they were confirmed as stored"))
                .hint(hint!("find out who deletes rows; {} publishes those that are left", CatchUp)),
        }
    }
}

//! Reads the state of the consumers in a database, for `waljet consumers`, the status and the metrics.
//!
//! `ConsumerReader` reads each consumer's row (its position in the stream and its waiting events) and its declaration
//! (the event types of its workers, and the dispatcher's report). It then compares the position with the stream, to
//! find the lag, or a gap: events that the stream has lost before the consumer read them. A consumer's owner is the
//! process that currently reads the stream for it.

use std::collections::BTreeSet;

use waljet_dispatch::UNSURE_TYPE_GAP;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow, watch_hint};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Fault, hint};
use waljet_jetstream::Gap;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::now;
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::PRIVILEGE;
use waljet_stream::StreamPosition;
use waljet_stream::gap::Seen;
use waljet_stream::reader::Stream;

use super::causes::{self, TYPE_UNSURE};
use super::silence;
use super::state::{ConsumerState, WorkersState};
use super::unprocessed::Counter;
use crate::streams::Streams;

const EVENTS_EXPIRED: &str = "consumer-events-expired";

impl ConsumerState {
    /// Creates the state from the consumer's row alone, without information from the stream.
    pub(crate) fn new(database: &ConnectOptions, row: &ConsumerRow) -> Self {
        let ConsumerRow { name, stream, subjects, owner, position, backlog, .. } = row.clone();
        Self {
            name,
            database: database_name(database),
            stream,
            subjects,
            owner,
            position,
            waiting: backlog.waiting,
            failing: backlog.failing,
            failing_types: backlog.failing_types,
            postponed: backlog.postponed,
            behind_dead_letters: backlog.behind_dead_letters,
            dead_letters: backlog.dead_letters,
            passed: backlog.passed,
            passed_long_ago: backlog.passed_long_ago,
            lag_seconds: backlog.age,
            is_age_hidden: backlog.waiting > 0 && backlog.age.is_none(),
            is_partly_read: true,
            ..Self::default()
        }
    }

    /// Adds what its workers have declared. `has_dispatcher` says whether one serves any consumer of the database.
    fn add_declaration(&mut self, declaration: DeclarationRow, has_dispatcher: bool) {
        // A running dispatcher takes over only a few of the consumers that have no workers, so this one may have no
        // report. Waiting workers keep repeating their declaration. Without a recent one, it has no worker.
        let has_no_worker = has_dispatcher && declaration.crew.is_none() && !declaration.is_just_declared;
        self.gap = declaration.gap.as_ref().filter(|id| id.starts_with(UNSURE_TYPE_GAP)).map(|_| TYPE_UNSURE);
        self.has_stopped_at_gap = declaration.gap.is_some();
        let mut workers = WorkersState::from(declaration);
        workers.handlers.iter_mut().for_each(|handler| handler.note_failures(&self.failing_types));
        if has_no_worker {
            (workers.workers, workers.confirmed_pauses) = (Some(0), workers.paused_types.clone());
        }
        if self.stream.is_empty() {
            self.stream = workers.named_stream.clone().unwrap_or_default();
        }
        self.of_workers = Some(workers);
    }

    /// Adds the lag in the stream, or the gap. An event that the owner has read but not finished counts as lag, because
    /// the stored position is still before it.
    async fn compare(&mut self, row: &ConsumerRow, streams: &Streams) -> Result<(), Fault> {
        let stream = &stream_of(streams, row, row.position).await?;
        self.gap = gap(row, stream, streams).await?.or(self.gap);
        // A running owner may have read the messages after its stored position before they were removed. If it has
        // not, it stops at the gap, but still appears as the owner during each retry.
        let is_owner_active = row.owner.is_some() && !self.has_stopped_at_gap;
        let may_have_holes = self.gap.is_none() && !is_owner_active && row.position < stream.bounds.last;
        // Messages were removed from the middle of the stream, or an event can no longer be read from its outbox row.
        if may_have_holes && Box::pin(removed_after(streams, row)).await? > 0
            || self.gap.is_none() && self.has_stopped_at_gap && stream.lacks_row_after(row.position).await?
        {
            self.gap = Some(EVENTS_EXPIRED);
        }
        if self.gap.is_some() {
            return Ok(());
        }
        let mut unread = Vec::new();
        for subject in &row.subjects {
            unread.extend(stream.next(subject, row.position + 1).await?);
        }
        let next = unread.into_iter().min();
        self.lag_messages = Some(next.map_or(0, |(sequence, _)| stream.bounds.last.saturating_sub(sequence) + 1));
        let in_stream = next.map_or(0.0, |(_, stored)| (now().0 - stored.0).max(0) as f64 / 1e6);
        self.lag_seconds = Some(in_stream.max(self.lag_seconds.unwrap_or_default()));
        Ok(())
    }
}

/// Reads the consumers of one database, possibly many times. Keeps its connections open until an error occurs.
pub(crate) struct ConsumerReader {
    pub(crate) database: ConnectOptions,
    streams: Streams,
    tables: Option<ConsumerTables>,
    /// Set while the reader also counts the waiting events.
    counter: Option<Counter>,
}

impl ConsumerReader {
    pub(crate) fn new(database: &ConnectOptions, streams: Streams) -> Self {
        Self { database: database.clone(), streams, tables: None, counter: None }
    }

    /// Returns the consumers that can be read, and any error. If NATS is unreachable, only the stream lag is missing.
    pub(crate) async fn read(&mut self) -> (Vec<ConsumerState>, Option<Fault>) {
        self.counter = None;
        self.read_all().await
    }

    /// Like [`Self::read`], but also counts the waiting events, which requires reading the headers of unread messages.
    pub(crate) async fn read_and_count(&mut self) -> (Vec<ConsumerState>, Option<Fault>) {
        self.counter.get_or_insert_default();
        self.read_all().await
    }

    async fn read_all(&mut self) -> (Vec<ConsumerState>, Option<Fault>) {
        let mut reports = Vec::new();
        let fault = Box::pin(self.read_into(&mut reports)).await.err();
        for report in &mut reports {
            report.causes = causes::of(report);
        }
        (reports, fault)
    }

    /// Fills `reports` step by step, so that the caller keeps what was read before an error.
    async fn read_into(&mut self, reports: &mut Vec<ConsumerState>) -> Result<(), Fault> {
        let tables = match self.tables.take() {
            Some(tables) => tables,
            None => ConsumerTables::sharing(&self.database).await.map_err(with_login_hint)?,
        };
        let for_watcher =
            |fault: Fault| if fault.code == PRIVILEGE { fault.hint(watch_hint(&self.database)) } else { fault };
        // Read the declarations first. If a backfill ends between the two reads, the rows then include its events.
        let (declarations, rows) =
            (tables.declarations().await.map_err(for_watcher)?, tables.consumers().await.map_err(for_watcher)?);
        let mut result = if declarations.is_empty() { tables.check_declarations_readable().await } else { Ok(()) };
        self.tables = Some(tables);
        reports.extend(rows.iter().map(|row| ConsumerState::new(&self.database, row)));
        let has_dispatcher = declarations.iter().any(|declaration| declaration.crew.is_some());
        for declaration in declarations {
            let index = reports.iter().position(|report| report.name == declaration.name).unwrap_or_else(|| {
                let (name, database) = (declaration.name.clone(), database_name(&self.database));
                reports.push(ConsumerState { name, database, ..ConsumerState::default() });
                reports.len() - 1
            });
            reports[index].add_declaration(declaration, has_dispatcher);
        }
        let mut streams: BTreeSet<String> = reports.iter().map(|report| report.stream.clone()).collect();
        // A consumer without a position or a named stream has an empty stream name.
        streams.remove("");
        if streams.is_empty() {
            return result;
        }
        let silent = silence::among(streams, &self.streams).await?;
        // Keep going after an error, so that one missing stream does not hide the lag of other streams' consumers.
        let are_declarations_readable = result.is_ok();
        for (report, row) in reports.iter_mut().zip(&rows) {
            let compared = if silent.contains(&row.stream) {
                Err(silence::fault(&row.stream))
            } else {
                report.compare(row, &self.streams).await
            };
            report.is_partly_read = !are_declarations_readable || compared.is_err();
            result = result.and(compared);
        }
        // The remaining consumers have no position yet, so only check that their stream exists. Ignore other errors,
        // because this process may lack the permission to read that stream.
        for workers in reports.iter_mut().skip(rows.len()).filter_map(|report| report.of_workers.as_mut()) {
            if let (Some(stream), None) = (&workers.named_stream, workers.workers)
                && !silent.contains(stream)
            {
                let found = self.streams.end(stream).await;
                workers.lacks_stream = found.is_err_and(|fault| fault.code == STREAM_MISSING);
            }
        }
        if let (Some(counter), Some(tables)) = (&mut self.counter, &self.tables) {
            Box::pin(counter.count(tables, &self.streams, &rows, reports)).await;
            result = result.and(counter.refusal.take().map_or(Ok(()), Err));
        }
        result.inspect_err(|_| self.streams.disconnect())
    }
}

/// Returns the `waljet-consumer` error code if the stream does not continue at the consumer's position.
pub(crate) async fn gap(row: &ConsumerRow, stream: &Stream, streams: &Streams) -> Result<Option<&'static str>, Fault> {
    let gap = stream.gap_in_bounds(row.stream_created, row.stream_position()).await?;
    // Expired messages are no gap if they were only copies from a replay. `ahead_of` takes that into account.
    if matches!(gap, Some(Gap::Expired { .. }))
        && Box::pin(ahead_of(streams, row)).await.is_ok_and(|seen| seen.first <= row.position + 1)
    {
        return Ok(None);
    }
    Ok(gap.map(|gap| match gap {
        Gap::Recreated => "consumer-stream-recreated",
        Gap::WentBack => causes::WENT_BACK,
        Gap::Expired { .. } => EVENTS_EXPIRED,
    }))
}

/// Says what has happened to the stream, for a code that [`gap`] has returned.
pub(super) fn describe_gap(code: &str) -> &'static str {
    match code {
        causes::WENT_BACK => "has lost its newest messages, including some that the consumer had read",
        EVENTS_EXPIRED => "has removed messages that the consumer has not read",
        _ => "has been deleted and created again since the consumer last read it",
    }
}

/// Counts the messages after the consumer's position that were deleted from the middle of the stream.
pub(super) async fn removed_after(streams: &Streams, row: &ConsumerRow) -> Result<u64, Fault> {
    Ok(ahead_of(streams, row).await?.removed.iter().map(|(first, last)| last - first + 1).sum())
}

/// Inspects the stream after the consumer's position, for its first message and for removed ranges.
pub(super) async fn ahead_of(streams: &Streams, row: &ConsumerRow) -> Result<Seen, Fault> {
    let broker = streams.broker(&row.stream, row.subjects.clone()).await?;
    let seen = broker.inspect_ahead(StreamPosition::default(), row.position, u64::MAX).await;
    seen.map_err(|refused| refused.fault("look for removed messages"))
}

/// Reads the state of a consumer's stream, as far as it matters after a sequence.
pub(crate) async fn stream_of(streams: &Streams, row: &ConsumerRow, after: u64) -> Result<Stream, Fault> {
    let hint = hint!(
        "check that nats.url points to the consumer's NATS server; if that server has lost the stream, run this in the \
         service that publishes to it: {}",
        CatchUp
    );
    let stream = streams.open_after(&row.stream, after).await;
    stream.map_err(|fault| if fault.code == STREAM_MISSING { fault.hint(hint) } else { fault })
}

pub(crate) async fn connect(database: &ConnectOptions) -> Result<ConsumerTables, Fault> {
    ConsumerTables::connect(database).await.map_err(with_login_hint)
}

/// Replaces the hint of a connection error, which would refer to the settings of the outbox database.
fn with_login_hint(fault: Fault) -> Fault {
    let hint = "specify the service's database with --database or consumers.databases, and connect without a pooler";
    if fault.code == PRIVILEGE { fault } else { fault.hint(hint) }
}

/// Returns the address and name of a database, without credentials.
pub fn database_name(database: &ConnectOptions) -> String {
    format!("{}/{}", database.addresses(), database.dbname())
}

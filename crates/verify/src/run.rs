//! Runs `waljet verify`: reads the outbox tables, the pending events and the stream (or a file) into a `Collector`,
//! which sorts them by event id, and then compares the rows with the messages.
//!
//! The relay keeps running meanwhile. An event moves from its row to the slot, from there perhaps to the dead letters,
//! and then to the stream. These places are read in the same order, so an event that moves is found at least once.
//!
//! The messages come either from waljet's *own* stream, or from *another relay* that waljet is to replace. The
//! *built-in store* is the size-limited NATS storage of `waljet serve`. The events that it has evicted are read from
//! PostgreSQL instead. In the report, a *note* says what was not checked, and a *doubt* makes the result inconclusive.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_event::{Lsn, SubjectSpace, Timestamp, headers};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, counted, hint};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_jetstream::{Client, Expiry, StreamMessage, expiry, open_stream, read_in_bulk};
use waljet_job::{Failure, Job, Reporter, halt};
use waljet_pipeline::{CloudEventMode, CommitTimes};
use waljet_postgres::error::POLL_SEQUENCE;
use waljet_postgres::installation::coverage::{has_unrecorded_loss, lost_tables};
use waljet_postgres::{
    OutboxScan, RowTime, ScanOptions, end_of_wal, last_position, polling_faults, presence, server_time, switch_points,
};
use waljet_relay::journal::archive;
use waljet_relay::{CheckpointStore, RelayOptions};
use waljet_stream::reader::{Absence, Absent, Detail, Record, Stream};

use super::collect::Collector;
use super::compare::{ComparisonLimits, compare};
use super::dump::Dump;
use super::report::{SchemaCounts, VerifyReport, time_text};
use super::schemas::Schemas;
use super::subjects::Subjects;
use super::{digest, pending};
use crate::error::VERIFY;

/// How far the NATS server's clock may be behind the time in a row.
const CLOCK_MARGIN: Duration = Duration::from_secs(15 * 60);
/// How far a time without a time zone may be ahead of UTC.
const ZONE_MARGIN: Duration = Duration::from_secs(14 * 3600);

/// After this many attempts without a new message, reading has failed.
const MAX_READ_ATTEMPTS: u64 = 5;

/// What the rows are compared with.
pub enum Against {
    /// The relay's own stream.
    Own,
    /// Another relay's stream. If it is the configured stream and waljet is already set up, this is the same as `Own`.
    Stream(String),
    /// A file with the output of another relay.
    File(Dump),
}

/// The options of a comparison, as in `waljet verify --help`.
#[derive(Clone, Copy, Debug)]
pub struct VerifyOptions {
    /// Only rows that were written at or after this time.
    pub since: Option<Timestamp>,
    /// Only rows that were written before this time.
    pub until: Option<Timestamp>,
    /// How long to wait for events in flight.
    pub wait: Duration,
    /// An event that has waited for longer counts as missing.
    pub max_lag: Duration,
    /// How many differences of each kind are listed.
    pub limit: u64,
}

/// Reads both sides and compares them.
pub fn verify<'a>(
    config: &'a RelayOptions,
    against: Against,
    schemas: Option<Schemas>,
    options: VerifyOptions,
    reporter: &'a dyn Reporter,
) -> Job<'a, VerifyReport> {
    Box::pin(async move {
        read_and_compare(&config.with_existing_columns().await?, against, schemas, options, reporter).await
    })
}

async fn read_and_compare(
    config: &RelayOptions,
    against: Against,
    schemas: Option<Schemas>,
    options: VerifyOptions,
    reporter: &dyn Reporter,
) -> Result<VerifyReport, Failure> {
    let began = server_time(&config.source.connect).await?;
    let compares_metadata = matches!(against, Against::Stream(_));
    let is_configured_stream = matches!(&against, Against::Stream(name) if *name == config.stream.stream);
    let against = if is_configured_stream && is_set_up(config).await? { Against::Own } else { against };
    let mut report = VerifyReport::default();
    report.tables = config.tables().map(|(_, name)| name.to_string()).collect();
    report.new_table = config.source.changes.pending.first().map(|(name, _)| name.to_string());
    if let Some(fault) = waljet_relay::coverage::first_waiting(config, &config.source.changes) {
        report.doubts.push(waljet_fault::hint!("{}; {}", fault.message, fault.advice.unwrap_or_default()));
    }
    if config.tables_may_change() && matches!(against, Against::Own) {
        if config.polls() && Box::pin(has_unrecorded_loss(&config.source)).await? {
            report.doubts.push("a table was dropped with rows that may not have been published".into());
        }
        for fault in Box::pin(lost_tables(&config.source)).await? {
            report.doubts.push(waljet_fault::hint!("{}; {}", fault.message, fault.advice.unwrap_or_default()));
        }
    }
    report.schemas = schemas.as_ref().map(|_| SchemaCounts::default());
    report.since = options.since;
    report.until = options.until.unwrap_or(began);
    report.limit = options.limit;
    report.other_relay = !matches!(against, Against::Own);
    let structured =
        config.headers.cloud_events.as_ref().is_some_and(|events| events.mode == CloudEventMode::Structured);
    let (other_relay, commit_times) = (report.other_relay, CommitTimes::of(&config.message_options()));
    let collector =
        Collector { schemas, other_relay, compares_metadata, structured, commit_times, ..Collector::default() };
    let limits = ComparisonLimits {
        span: options.since.map_or(i64::MIN, |since| since.0)..options.until.map_or(i64::MAX, |until| until.0),
        overdue: before(began, options.max_lag).0,
        requires_same_metadata: is_configured_stream,
        ..ComparisonLimits::default()
    };
    let mut run = VerifyRun { config, reporter, options, collector, limits, report };
    match against {
        Against::Own => Box::pin(run.read_own_stream()).await?,
        Against::Stream(name) => Box::pin(run.read_other_stream(&name)).await?,
        Against::File(dump) => Box::pin(run.file(dump)).await?,
    }
    let VerifyRun { mut collector, limits, mut report, .. } = run;
    collector.pair_by_body(reporter)?;
    collector.schemas.as_ref().map_or(Ok(()), Schemas::check_decided)?;
    report.messages_without_id = collector.without_id;
    compare(collector.entries, collector.subjects, &limits, &mut report, reporter)?;
    if report.other_relay {
        report.doubt_other_relay();
    }
    report.doubts.extend(report.schemas.as_ref().and_then(SchemaCounts::doubt).map(Hint::from));
    report.notes.extend(report.metadata.notes());
    let mut note = |text: &str| report.notes.push(text.to_owned());
    if report.other_relay && report.rows.dropped > 0 {
        note("rows that a rule drops are not compared: to check them, use a configuration without route.rules");
    }
    if report.rows.replayed > 0 {
        note(
            "some events are only there as replayed copies: webhooks and the consumer crate ignore these unless they \
             name the run",
        );
    }
    if let count @ 1.. = report.events_not_compared {
        note(&format!(
            "not compared: {} that the built-in store has evicted, and whose rows are gone",
            counted(count, "event")
        ));
    }
    if let Some(limit) = limits.cleaned_up.filter(|_| limits.cleaned_up > limits.expired && report.rows.expired > 0) {
        let limit = time_text(Timestamp(limit));
        note(&format!("the cleanup removes old messages, so missing events are found only after {limit}"));
    }
    if report.rows.total == 0 {
        note("there are no rows in this time span, so missing, changed and reordered events cannot be found");
    } else if config.retention.mode.is_some() {
        note("rows that the cleanup has removed cannot be compared; retention.keep sets how long they stay");
    }
    Ok(report)
}

/// Returns whether `init` has set up a relay. Until then, the configured stream, and possibly the slot, belong to the
/// relay that waljet will replace.
async fn is_set_up(config: &RelayOptions) -> Result<bool, Fault> {
    let found = presence::read(&config.source.connect, &config.source.slot).await?;
    // With another checkpoint store, assume that it is set up. The database would show only the slot, and the relay may
    // have lost that.
    Ok(config.checkpoint.store != CheckpointStore::Postgres || found.has_relay && found.has_tables)
}

/// The reading phase of a comparison. It fills the collector, and determines the limits.
struct VerifyRun<'a> {
    config: &'a RelayOptions,
    reporter: &'a dyn Reporter,
    options: VerifyOptions,
    collector: Collector,
    limits: ComparisonLimits,
    report: VerifyReport,
}

/// A stream that is being read.
struct StreamCursor {
    client: Client,
    stream: Stream,
    /// One subject filter that matches the wanted messages, as the bulk reader needs. `None` if there is no such
    /// filter.
    filter: Option<String>,
    /// All messages before this sequence were read, or are not needed.
    next: u64,
}

impl VerifyRun<'_> {
    /// Reads everything for a comparison with the relay's own stream.
    async fn read_own_stream(&mut self) -> Result<(), Fault> {
        let config = self.config;
        let mut reader = self.open(&config.stream.stream, &config.stream.subject_space).await?;
        // If the oldest message has no position, it is from a previous relay, and payloads must be compared as JSON.
        // Find that out now, because the rows are read first, and parsing all their payloads is too slow to do
        // needlessly.
        let oldest = reader.stream.next_id(reader.next.max(1)).await.ok().flatten();
        self.collector.follows_other_relay =
            oldest.is_some_and(|message| message.headers.get(headers::POSITION).is_none());
        if let Some(start) = self.read_tables().await? {
            reader.next = reader.stream.last_before(start).await? + 1;
        }
        // A new built-in store leaves the sequence of an event empty if its row is gone.
        let empty = reader.stream.bounds.removed;
        if config.has_own_broker && empty > 0 {
            self.report.notes.push(format!(
                "{empty} of the stream's sequences are empty: events whose rows were deleted cannot be compared"
            ));
        }
        // All rows that were read were committed before this position. Note it before reading the stream, so that the
        // relay has that time to reach it.
        let end = if config.polls() { None } else { Some(end_of_wal(&config.source.connect).await?) };
        self.read_stream(&mut reader).await?;
        match end {
            Some(end) => {
                Box::pin(pending::in_slot(config, end, self.options.wait, &mut self.collector, self.reporter)).await?;
            }
            None => Box::pin(pending::in_tables(config, self.options.wait, &mut self.collector)).await?,
        }
        if config.polls() {
            // The relay and this comparison take the order from the same column. If that column is unreliable, a wrong
            // order would go unnoticed, so add a doubt.
            let faults = Box::pin(polling_faults(&config.source, None)).await?;
            let doubt = |fault: &Fault| hint!("the order is not known: {}; see {}", fault.message, command("check"));
            self.report.doubts.extend(faults.iter().filter(|fault| fault.code == POLL_SEQUENCE).map(doubt));
        }
        let note = Box::pin(pending::earlier_rows(config, &mut self.collector)).await?;
        self.report.notes.extend(note);
        Box::pin(pending::dead_letters(config, &mut self.collector)).await?;
        // Read the stream again, for the events that were published meanwhile.
        self.read_stream(&mut reader).await?;
        if let Err(fault) = self.find_lost_commits().await {
            self.report.notes.push(format!("the events of lost commits cannot be found: {}", fault.summary()));
        }
        self.find_expired(&reader).await
    }

    /// Finds the LSN at which the database diverged from each earlier timeline that the stream has events from.
    async fn find_lost_commits(&mut self) -> Result<(), Fault> {
        let connect = &self.config.source.connect;
        let earlier = &mut self.collector.histories;
        let (now, _) = last_position(connect).await?;
        earlier.retain(|history| history.system_id == now.system_id && history.timeline < now.timeline);
        let ancestors = if earlier.is_empty() { Vec::new() } else { switch_points(connect, now.timeline).await? };
        for history in earlier {
            // A timeline that is no ancestor was abandoned by a restore, so all its commits may be lost (`Lsn::ZERO`).
            let switch_point = ancestors.iter().find(|(timeline, _)| *timeline == history.timeline);
            self.limits.lost_from.push((digest::of(*history) as u32, switch_point.map_or(Lsn::ZERO, |(_, at)| *at)));
        }
        Ok(())
    }

    /// Compares with another relay's stream. That relay's position is unknown, so only waiting can tell a missing event
    /// from one in flight.
    async fn read_other_stream(&mut self, name: &str) -> Result<(), Fault> {
        let mut reader = self.open(name, &">".into()).await?;
        let last = reader.stream.bounds.last;
        let (own, stored) = (&self.config.stream, &reader.stream.bounds.subjects);
        // If the stream also has subjects beyond ours, read only ours. The others carry the events of other services,
        // whose ids may equal those of the rows.
        self.limits.omits_subjects = name == own.stream
            && own.subject_space.is_within(stored)
            && !stored.iter().all(|filter| own.subject_space.covers(filter));
        if self.limits.omits_subjects {
            reader = self.open(name, &own.subject_space).await?;
        }
        // A service that publishes to NATS directly may do so before it commits, so give its rows time to appear.
        sleep(self.options.wait).await;
        if let Some(start) = self.read_tables().await? {
            reader.next = reader.stream.last_before(start).await? + 1;
        }
        let tables_read = Instant::now();
        self.expect_rows(i64::try_from(last).unwrap_or(i64::MAX)).await?;
        self.read_stream(&mut reader).await?;
        sleep(self.options.wait.saturating_sub(tables_read.elapsed())).await;
        self.read_stream(&mut reader).await?;
        self.find_expired(&reader).await
    }

    /// Reads everything for a comparison with a file.
    async fn file(&mut self, dump: Dump) -> Result<(), Failure> {
        self.report.against = format!("file {}", dump.path().display());
        dump.read(self.reporter, &mut |message| self.collector.message(message))?;
        self.read_tables().await?;
        Ok(self.expect_rows(i64::MAX).await?)
    }

    /// Opens a stream at its first message, and notes its settings for the comparison.
    async fn open(&mut self, stream: &str, subjects: &SubjectSpace) -> Result<StreamCursor, Fault> {
        self.report.against = format!("stream {stream}");
        let (nats, client) = (&self.config.nats, Box::pin(waljet_jetstream::connect(&self.config.nats)).await?);
        let found = open_stream(&client, nats, (stream, subjects), archive(self.config), 0).await.map_err(|fault| {
            if fault.code != STREAM_MISSING || !self.collector.other_relay {
                return fault;
            }
            halt(VERIFY, format!("stream {stream:?} does not exist")).hint("check the name after --against stream:")
        })?;
        let Expiry { is_queue, changes_subjects, per_subject, .. } = expiry(&client, nats, stream).await?;
        if is_queue {
            let what =
                format!("stream {stream:?} removes consumed messages, so it cannot show which events it received");
            return Err(halt(VERIFY, what).hint("use a stream with the retention policy \"limits\""));
        }
        self.limits.first_new_sequence = i64::try_from(found.bounds.last + 1).ok();
        self.collector.has_subjects = !changes_subjects;
        self.collector.subjects = per_subject.filter(|_| !self.collector.other_relay).map(Subjects::new);
        // If all of the stream's subjects are wanted, use `>`: the server is faster without a real filter.
        let wants_all_subjects = found.bounds.subjects.iter().all(|stored| subjects.covers(stored));
        let filter =
            if wants_all_subjects { Some(">") } else { subjects.single_filter().filter(|_| !changes_subjects) };
        Ok(StreamCursor {
            client,
            filter: filter.map(str::to_owned),
            next: found.bounds.first,
            stream: if wants_all_subjects { found.with_subjects(">") } else { found },
        })
    }

    /// Reads the rows. Returns a time before which none of their messages was stored, if one is known.
    async fn read_tables(&mut self) -> Result<Option<Timestamp>, Fault> {
        let VerifyOptions { since, until, .. } = self.options;
        let options = ScanOptions { since, until, with_others: self.collector.other_relay };
        let mut start = since.map(|since| before(since, CLOCK_MARGIN));
        let mut tables = OutboxScan::open(&self.config.source, self.config.message_options(), options).await?;
        for (number, (table, name)) in (0..).zip(self.config.tables()) {
            let mut scan = tables.next_table().await?;
            match scan.time() {
                RowTime::Exact => {}
                RowTime::Local => {
                    self.limits.zone_margin = micros(ZONE_MARGIN);
                    self.report.notes.push(format!(
                        "the times in {name} have no time zone, and outbox.time_zone is not set: if the stream has \
                         removed old messages, events that are missing up to a day later may count as expired"
                    ));
                }
                RowTime::Unknown => {
                    start = None;
                    self.report.notes.push(format!(
                        "{name} has no column with the time of the insert (outbox.columns.created_at): all its rows \
                         are compared, and if the stream has removed old messages, missing events count as expired"
                    ));
                }
            }
            if self.collector.other_relay && table.columns.sequence.is_none() {
                self.report.notes.push(format!(
                    "{name} has no column with the order of its rows \
                    (outbox.columns.sequence): the order is not checked"
                ));
            }
            let mut progress = self.reporter.begin("reading the outbox (pages)");
            while scan.read(&mut |row| self.collector.row(number, row)).await? {
                let (done, pages) = scan.progress();
                progress.show(done, pages);
            }
        }
        Ok(start.map(|start| Timestamp(start.0.saturating_sub(self.limits.zone_margin))))
    }

    /// Reads the stream up to its present end.
    async fn read_stream(&mut self, reader: &mut StreamCursor) -> Result<(), Fault> {
        reader.stream.measure(reader.next - 1).await?;
        let (first_in_store, last) = (reader.stream.bounds.first_in_store, reader.stream.bounds.last);
        // First the evicted events, then as much as possible in bulk, and then whatever is left.
        self.read_before(first_in_store, reader).await?;
        Box::pin(self.read_fast(last, reader)).await?;
        self.read_before(last + 1, reader).await
    }

    /// Reads with the bulk reader, which is faster but cannot read evicted events, for as long as it works. The caller
    /// reads the rest with the normal reader.
    async fn read_fast(&mut self, last: u64, reader: &mut StreamCursor) -> Result<(), Fault> {
        let StreamCursor { client, stream, filter: Some(filter), next } = reader else { return Ok(()) };
        let config = self.config;
        let first = *next;
        let mut result = Ok(());
        // The bulk reader would wait for seconds if there is no message.
        if first > last || !matches!(stream.next_id(first).await, Ok(Some(_))) {
            return Ok(());
        }
        let mut progress = self.reporter.begin("reading the stream");
        let mut take = |message: &StreamMessage<'_>| {
            // A jump in the sequence may mean that the built-in store has evicted messages meanwhile. Stop, so that the
            // normal reader fetches them from PostgreSQL.
            if config.has_own_broker && message.sequence != *next {
                return false;
            }
            if message.sequence.is_multiple_of(256) {
                progress.show(message.sequence + 1 - first, last + 1 - first);
            }
            *next = message.sequence + 1;
            result = self.collector.message(message);
            result.is_ok()
        };
        // Ignore a fault: the normal reader continues from `next`, and reports one that lasts.
        let _ = read_in_bulk(client, &config.nats, (stream.name(), filter.as_str()), first..=last, &mut take).await;
        result
    }

    /// Reads the messages before the sequence `end` with the normal reader, and retries after temporary faults.
    async fn read_before(
        &mut self,
        end: u64,
        StreamCursor { stream, next, .. }: &mut StreamCursor,
    ) -> Result<(), Fault> {
        let range = *next..end;
        let (mut records, mut failures) = (stream.records(range.clone(), Detail::Whole), 0);
        let mut progress = self.reporter.begin("reading the stream");
        for count in 1_u64.. {
            match records.next().await {
                Ok(Some(Record::Message(message))) => {
                    failures = 0;
                    if count.is_multiple_of(256) {
                        progress.show(message.position.sequence + 1 - range.start, range.end - range.start);
                    }
                    self.collector.message(&StreamMessage {
                        sequence: message.position.sequence,
                        stored_at: Some(Timestamp(message.position.stored_at)),
                        subject: Some(message.subject.as_bytes()),
                        headers: message.headers.block().as_bytes(),
                        payload: &message.payload,
                    })?;
                }
                Ok(Some(Record::Absent(Absent { from, to, reason }))) => {
                    self.report.events_not_compared += if reason == Absence::RowsGone { to + 1 - from } else { 0 };
                }
                Ok(None) => break,
                Err(fault) if fault.action != Action::Retry || failures + 1 >= MAX_READ_ATTEMPTS => return Err(fault),
                Err(_) => {
                    failures += 1;
                    sleep(Duration::from_secs(failures)).await;
                }
            }
        }
        *next = range.end.max(*next);
        Ok(())
    }

    /// Requires a row for the messages of another relay up to a sequence.
    async fn expect_rows(&mut self, up_to: i64) -> Result<(), Fault> {
        let RelayOptions { outbox, retention, source, .. } = self.config;
        // Logical messages have no rows.
        self.limits.rows_up_to = outbox.message_prefix.is_none().then_some(up_to);
        if retention.mode.is_some() {
            // The cleanup removes rows by their age, but a message is stored up to `max_lag` after its row was written.
            let removed = before(server_time(&source.connect).await?, retention.keep);
            self.limits.cleaned = Some(removed.0.saturating_add(micros(self.options.max_lag)));
        }
        Ok(())
    }

    /// Determines which messages the stream's limits or the cleanup may have removed. Call this last, because messages
    /// also expire while the stream is being read.
    async fn find_expired(&mut self, reader: &StreamCursor) -> Result<(), Fault> {
        let expiry = expiry(&reader.client, &self.config.nats, reader.stream.name()).await?;
        // The limit is compared with the times of rows, and a row is at least as old as its message. So the database's
        // clock can be used, although NATS expires messages by its own.
        let now = server_time(&self.config.source.connect).await?;
        if let Some(max_per_subject) = expiry.per_subject {
            let consequence = if self.collector.subjects.is_some() && self.collector.has_subjects {
                "older events of a subject that has so many count as expired"
            } else {
                "the subjects of the rows in it are not known, so events that this limit removed count as missing"
            };
            self.report.notes.push(format!(
                "the stream keeps only the last {} of each subject: {consequence}",
                counted(max_per_subject, "message")
            ));
        }
        if let Some(limit) = expiry.max_age.map(|age| before(now, age)).max(expiry.up_to) {
            let limit = Timestamp(limit.0.saturating_add(self.limits.zone_margin));
            self.limits.expired = Some(limit.0);
            if self.options.since <= Some(limit) {
                self.report.notes.push(format!(
                    "the stream's limits remove old messages, so missing events are found only after {}",
                    time_text(limit)
                ));
            }
        }
        let cleaned_up = self.cleaned_up_to(reader, now).await?;
        self.limits.cleaned_up = cleaned_up.map(|limit| limit.0.saturating_add(self.limits.zone_margin));
        Ok(())
    }

    /// Returns the time up to which `retention.stream` may have removed events. Their rows can stay for longer, for
    /// example while a consumer still needs a later event of the same transaction.
    async fn cleaned_up_to(&self, reader: &StreamCursor, now: Timestamp) -> Result<Option<Timestamp>, Fault> {
        if !self.config.retention.stream || self.report.other_relay {
            return Ok(None);
        }
        let due = before(now, self.config.retention.keep);
        let Some(first) = reader.stream.next_id(reader.stream.bounds.first.max(1)).await? else { return Ok(Some(due)) };
        // The cleanup removes the oldest events first, so one that is missing after the first message was lost. Take the
        // later of that message's times, because the database's clock may be ahead.
        let committed = first.headers.get(headers::COMMIT_TIME).and_then(headers::parse_commit_time);
        let first_at = Timestamp(first.position.stored_at).max(committed.unwrap_or_default());
        Ok((first.position.sequence > 1).then_some(due.min(first_at)))
    }
}

fn before(time: Timestamp, span: Duration) -> Timestamp {
    Timestamp(time.0.saturating_sub(micros(span)))
}

fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}

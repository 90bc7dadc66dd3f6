//! Replay from the journal: maps a range of LSNs to stream sequences, and counts the events of the range that the
//! journal or the outbox no longer has.
//!
//! The journal is PostgreSQL's index of published events. Its head says which sequences it covers, from the floor to
//! the end. A record-only journal does not know the stream's sequences. LSNs can repeat after a failover or a restore,
//! so events are compared by their `Rank` instead. A gap is a period whose events may never have been published.
//!
//! `JournalSnapshot::find` locates the range, which is then counted, and finally read as the replay's source.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;
use tracing::error;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_jetstream::{SeekTarget, StreamOfJournal};
use waljet_job::Reporter;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::journal::{
    EntryOrigin, Head, Journal, JournalEntry, JournalReader, JournaledStream, OutboxRows, StreamState,
};
use waljet_pipeline::locate::{Bound, EventSample, Locator, Rank};
use waljet_pipeline::{ReplaySelection, Survey};
use waljet_postgres::JournalTable;

use super::ReplayRequest;
use crate::commit_point::CommitPoint;
use crate::dead_letters::RelayDeadLetters;
use crate::error::REPLAY;
use crate::journal::{OriginalMessages, Tables, table, usable_head};
use crate::source::events::EventSource;
use crate::{RelayOptions, checkpoint};

/// How many sequences before a range are read from the stream, to find an event that shows that none is missing.
const LOOKBACK_SEQUENCES: u64 = 4096;
/// Reading more messages than this from the stream takes longer than waiting for the relay's next checkpoint.
const MAX_UNJOURNALED_READS: u64 = 20_000;
/// How long to wait for that checkpoint. A stalled relay must not use up the time for the whole comparison.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(2);

/// What a replay leaves out, apart from events whose rows were deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Omitted {
    /// How many of the requested ids were not found in the source.
    pub ids: u64,
    /// Whether the stream could not show that the table has the rows of the whole range.
    pub unchecked: bool,
    /// The number of messages that have expired from both the stream and the journal, if the range may begin among
    /// them.
    pub expired: u64,
    /// The commit time of the oldest event after the expired messages.
    pub expired_before: Option<Timestamp>,
    /// The number of sequences in the range whose event is known to neither the stream nor the journal.
    pub unknown: u64,
    /// The accepted gaps that may be within the range. The relay has never published their events.
    pub gaps: u64,
    /// The rows of the events in those gaps were inserted after this time.
    pub gaps_since: Option<Timestamp>,
    /// The periods that may be within the range, in which no slot had the events. Those whose rows were deleted before
    /// the table was read are unknown.
    pub unread_periods: u64,
    /// The events of the range that wait among the relay's dead letters.
    pub dead_letters: u64,
    /// The relay has only reached this LSN, so it may still publish more events of the range.
    #[serde(serialize_with = "waljet_pipeline::as_text")]
    pub relay_at: Option<Lsn>,
}

/// A journal, and the stream that it describes.
pub(super) struct JournalSnapshot {
    journal: JournalTable,
    head: Head,
    /// `None` if NATS has lost that stream.
    stream: Option<(StreamOfJournal, StreamState)>,
}

/// The events of a request in a journal.
pub(super) struct Range {
    snapshot: JournalSnapshot,
    /// The sequences to read. They may include events outside the range.
    sequences: RangeInclusive<u64>,
    /// Gives each event its rank.
    ranks: Locator,
    /// The range is `from..to`. Without `to`, it has no upper bound.
    from: Rank,
    to: Option<Rank>,
    /// The request's filters other than its LSN bounds.
    selection: ReplaySelection,
    omitted: Omitted,
    /// Whether the request begins before the first event that the stream has ever had.
    pub(super) precedes_stream: bool,
}

/// What a range holds.
#[derive(Default)]
pub(super) struct Count {
    pub(super) survey: Survey,
    /// The number of events whose rows are gone. `None` if no row was read, in which case `survey` includes such
    /// events.
    pub(super) gone: Option<u64>,
    pub(super) omitted: Omitted,
    /// The latest event in the range.
    latest: Option<(Rank, Position)>,
}

impl JournalSnapshot {
    /// Returns `None` if the relay has no journal of the stream that it last published to.
    pub(super) async fn open(relay: &RelayOptions) -> Result<Option<Self>, Fault> {
        let Some(journal) = table(relay, None).filter(|_| !relay.outbox.tables.is_empty()) else { return Ok(None) };
        let Some(head) = usable_head(&journal).await? else { return Ok(None) };
        let client = waljet_jetstream::connect(&relay.nats).await?;
        let stream = StreamOfJournal::on_client(&client, &relay.nats, &relay.stream);
        let stream = match stream.state().await {
            Err(fault) if fault.code == STREAM_MISSING => None,
            state => Some((stream, state?)).filter(|(_, state)| state.created == head.created),
        };
        // Whether the relay has stopped writing this journal, because its stream was changed or replaced.
        let is_abandoned = match &stream {
            Some((_, state)) => state.unsuitable.is_some() && !head.is_record_only,
            None => {
                let mark = checkpoint::load(relay).await?.and_then(|stored| stored.stream);
                mark.is_some_and(|mark| mark.created != head.created)
            }
        };
        // A stream that cannot be refilled also cannot supply the events for which the journal has no page.
        let stream = stream.filter(|(_, state)| state.unsuitable.is_none());
        Ok((!is_abandoned).then_some(Self { journal, head, stream }))
    }

    /// Returns whether a search also finds the events that only the stream has.
    pub(super) fn includes_stream(&self) -> bool {
        self.stream.is_some() && !self.head.is_record_only
    }

    /// Finds the range of a request. This reads the whole journal, since the same LSNs may occur in several parts of
    /// it.
    pub(super) async fn find(
        self,
        relay: &RelayOptions,
        request: &ReplayRequest,
        reporter: &dyn Reporter,
    ) -> Result<Range, Fault> {
        let search_start = CommitPoint::now(relay).await?;
        // A locator is shown all events in stream order, and then tells where among them its bound lies.
        let bound = request.from_lsn.unwrap_or(Bound::FIRST);
        let (mut from, mut to) = (Locator::new(bound), request.to_lsn.map(Locator::new));
        let first = self.first_sequence(relay, request).await?;
        self.scan(first..=self.head.end, (&mut from, &mut to), reporter).await?;
        // The journal is written once a second, so it may lack the newest events. Give the relay time to store what was
        // committed before this search began, and then scan what was added.
        let (stored, has_relay_caught_up) = search_start.wait(relay).await?;
        let mark = stored.as_ref().and_then(|stored| stored.stream.as_ref());
        // The sequence of the newest event that is known to be published.
        let mut last = mark.map_or(0, |mark| mark.last_sequence).max(self.head.end);
        if self.head.is_record_only {
            // A record-only journal does not use stream sequences, so the stream cannot supply the newest events.
            last = self.journal.head().await?.map_or(last, |head| head.end.max(last));
        } else if let Some((stream, _)) = self.stream.as_ref().filter(|_| !has_relay_caught_up) {
            last = last.max(stream.state().await?.last);
        }
        self.scan(self.head.end + 1..=last, (&mut from, &mut to), reporter).await?;

        let (begin, end) = (from.locate()?, to.as_ref().map(Locator::locate).transpose()?);
        // Whether the known events reach back to the beginning of the request, so that none of it has expired.
        let has_beginning = match from.first() {
            Some(oldest) => {
                from.rank(oldest.sequence, &oldest.position) <= begin.rank
                    || request.since.is_some_and(|since| oldest.commit_time < since)
            }
            // No event is left. Nothing is missing only if the request begins after the newest one ever published.
            None => mark
                .and_then(|mark| mark.event)
                .is_some_and(|newest| matches!(bound, Bound::Lsn(_)) && bound.is_after(&newest.position)),
        };
        // Whether the relay has published everything up to the end of the request.
        let has_end = has_relay_caught_up || end.is_some_and(|end| end.next.is_some());
        let expired = if has_beginning { 0 } else { first - 1 };
        let last_in_range = end.map_or(last, |end| end.previous);
        let (mut gaps, mut unread) = self.journal.periods_without_slot().await?;
        if gaps.len() + unread.len() > 0 {
            // A period has no sequences, so it is compared with the commit times of the range's neighbours.
            let before = self.first_commit_time(begin.previous..=begin.previous).await?.max(request.since);
            let after = self.first_commit_time(last_in_range + 1..=last).await?.into_iter().chain(request.until).min();
            gaps.retain(|period| overlaps(period, before, after));
            unread.retain(|period| overlaps(period, before, after));
        }
        let omitted = Omitted {
            unread_periods: unread.len() as u64,
            gaps: gaps.len() as u64,
            gaps_since: gaps.iter().map(|gap| *gap.start()).min(),
            expired,
            expired_before: from.first().map(|oldest| oldest.commit_time).filter(|_| expired > 0),
            relay_at: (!has_end).then(|| stored.map_or(Lsn::ZERO, |stored| stored.confirmed.lsn)),
            ..Omitted::default()
        };
        Ok(Range {
            snapshot: self,
            // Read up to the newest event, not only to the range's end: a dead letter of the range may have been
            // retried, and so stored, much later.
            sequences: first.max(begin.previous + 1)..=last,
            ranks: from,
            from: begin.rank,
            to: end.map(|end| end.rank),
            selection: request.filters(),
            omitted,
            precedes_stream: !has_beginning && expired == 0,
        })
    }

    /// Returns the sequence at which the search begins. That is the journal's first one, unless the stream reaches
    /// further back: the cleanup removes events from the journal with their rows, and then only the stream can tell how
    /// many events of the range are gone.
    async fn first_sequence(&self, relay: &RelayOptions, request: &ReplayRequest) -> Result<u64, Fault> {
        let floor = self.head.floor.max(1);
        let first = self.journal.pages(floor, 0).await?.first().map_or(floor, |page| page.first().min(floor));
        let Some((_, state)) = self.stream.as_ref().filter(|(_, state)| state.first < first) else { return Ok(first) };
        let Some(target) = request.from_lsn.map(SeekTarget::Lsn).or(request.since.map(SeekTarget::Time)) else {
            return Ok(state.first);
        };
        let found = super::seek(relay, target).await?;
        Ok(found.sequence.saturating_sub(LOOKBACK_SEQUENCES).clamp(state.first, first))
    }

    async fn first_commit_time(&self, sequences: RangeInclusive<u64>) -> Result<Option<Timestamp>, Fault> {
        let entries = self.reader(&sequences).next_entries().await?.unwrap_or_default();
        Ok(entries.iter().find(|entry| entry.origin == EntryOrigin::Row).map(|entry| entry.commit_time))
    }

    /// Feeds the events at `sequences` to the locators of both bounds.
    async fn scan(
        &self,
        sequences: RangeInclusive<u64>,
        (from, to): (&mut Locator, &mut Option<Locator>),
        reporter: &dyn Reporter,
    ) -> Result<(), Fault> {
        let (mut reader, mut show) = (self.reader(&sequences), progress(reporter, "searching the journal", &sequences));
        while let Some(entries) = reader.next_entries().await? {
            for JournalEntry { sequence, position, commit_time, .. } in
                entries.into_iter().filter(|e| e.origin == EntryOrigin::Row)
            {
                let event = EventSample { sequence, position, commit_time };
                from.add(event);
                to.iter_mut().for_each(|to| to.add(event));
            }
            show(reader.reached());
        }
        Ok(())
    }

    /// Looks up the rows of the requested events at `sequences`, until one is missing. `None` if an event is unknown.
    async fn have_rows(
        &self,
        relay: &RelayOptions,
        request: &ReplayRequest,
        sequences: RangeInclusive<u64>,
    ) -> Result<Option<bool>, Fault> {
        let (mut reader, selection, mut tables) = (self.reader(&sequences), request.filters(), Tables::new(relay));
        while let Some(mut entries) = reader.next_entries().await? {
            entries.retain(|entry| selection.may_include(&entry.id, entry.commit_time));
            if tables.exist(&entries).await?.contains(&false) {
                return Ok(Some(false));
            }
        }
        Ok((reader.unknown() == 0).then_some(true))
    }

    fn reader(&self, sequences: &RangeInclusive<u64>) -> JournalReader<'_> {
        let stream = self.stream.as_ref().map(|(stream, _)| stream as &dyn JournaledStream);
        JournalReader::new(&self.journal, stream, sequences.clone())
    }
}

impl Range {
    fn reader(&self) -> JournalReader<'_> {
        self.snapshot.reader(&self.sequences).in_commit_order()
    }

    /// Counts the events without reading their rows, which takes a fraction of the time.
    pub(super) async fn count_entries(&self, config: &RelayOptions, reporter: &dyn Reporter) -> Result<Count, Fault> {
        let (mut reader, mut count) = (self.reader(), Count::default());
        let mut show = progress(reporter, "counting", &self.sequences);
        while let Some(entries) = reader.next_entries().await? {
            for entry in entries.iter().filter(|entry| self.has(entry)) {
                self.add(&mut count, entry);
            }
            show(reader.reached());
        }
        Ok(Count { omitted: self.omitted(config, &reader).await?, ..count })
    }

    /// Counts the events by reading their rows, and separately those whose rows were deleted. The aggregate of a
    /// deleted row is unknown, so it counts as gone even if `--aggregate` would not have selected it.
    pub(super) async fn count_rows(&self, config: &RelayOptions, reporter: &dyn Reporter) -> Result<Count, Fault> {
        let (mut reader, mut outbox) = (self.reader(), OriginalMessages::new(config));
        let (mut count, mut gone) = (Count::default(), 0);
        let mut show = progress(reporter, "counting", &self.sequences);
        while let Some((entry, message)) = reader.next_message(&mut outbox, &|entry| self.has(entry)).await? {
            match message {
                Some(message) if self.selection.includes(&message) => {
                    self.add(&mut count, &entry);
                    count.survey.bytes += message.payload.len() as u64;
                }
                Some(_) => {}
                None => gone += 1,
            }
            show(entry.sequence);
        }
        Ok(Count { gone: Some(gone), omitted: self.omitted(config, &reader).await?, ..count })
    }

    /// Passes the ids of this range's events to `take`.
    pub(super) async fn read_ids(&self, mut take: impl FnMut(&str)) -> Result<(), Fault> {
        let mut reader = self.reader();
        while let Some(entries) = reader.next_entries().await? {
            for entry in entries {
                take(&entry.id);
            }
        }
        Ok(())
    }

    /// Begins to read the messages, and counts in `gone` the events whose rows are gone.
    pub(super) fn read(self, config: RelayOptions, gone: Arc<AtomicU64>) -> EventSource {
        EventSource::start(|mut feed| {
            Box::pin(async move {
                let (mut reader, mut outbox) = (self.reader(), OriginalMessages::new(&config));
                while let Some((entry, message)) = reader.next_message(&mut outbox, &|entry| self.has(entry)).await? {
                    let Some(message) = message.map(Arc::new) else {
                        gone.fetch_add(1, Ordering::Relaxed);
                        continue;
                    };
                    // If an operator has edited a dead letter's subject, --subject does not replace it. It may then lie
                    // outside the destination's subjects, and cannot be published there.
                    let subject = message.subject.as_str();
                    if entry.origin == EntryOrigin::Row || config.stream.subject_space.covers(subject) {
                        feed.push(message).await;
                    } else {
                        error!(
                            code = %REPLAY,
                            id = &*entry.id,
                            "event omitted: its subject was edited while it was a dead letter, and is outside the \
                             replay's subjects"
                        );
                    }
                }
                feed.flush().await;
                Ok(())
            })
        })
    }

    /// Returns whether an entry is within the bounds, and passes the filters that need no row.
    fn has(&self, entry: &JournalEntry) -> bool {
        self.is_within_bounds(entry.sequence, &entry.position)
            && self.selection.may_include(&entry.id, entry.commit_time)
    }

    /// Returns whether an event is within the LSN bounds.
    fn is_within_bounds(&self, sequence: u64, position: &Position) -> bool {
        let rank = self.ranks.rank(sequence, position);
        self.from <= rank && self.to.is_none_or(|to| rank < to)
    }

    fn add(&self, count: &mut Count, entry: &JournalEntry) {
        let commit = (entry.position.commit_lsn, entry.commit_time);
        count.survey.events += 1;
        count.survey.first.get_or_insert(commit);
        count.survey.last = Some(commit);
        let rank = self.ranks.rank(entry.sequence, &entry.position);
        if count.latest.is_none_or(|(latest, _)| latest < rank) {
            count.latest = Some((rank, entry.position));
        }
    }

    /// Completes the omissions after `reader` has read the range: unknown sequences and open dead letters.
    async fn omitted(&self, config: &RelayOptions, reader: &JournalReader<'_>) -> Result<Omitted, Fault> {
        let mut dead_letters = 0;
        // An open dead letter has no sequence yet, so it is ranked as if it were stored after all other events.
        let add = |record: DeadLetterRecord| {
            dead_letters += u64::from(self.is_within_bounds(u64::MAX, &record.letter.position));
        };
        Box::pin(RelayDeadLetters::new(config).list(&Scope::Open, add)).await?;
        Ok(Omitted { unknown: reader.unknown(), dead_letters, ..self.omitted })
    }
}

impl Count {
    /// Returns whether the range is known to have no other events.
    pub(super) fn is_complete(&self) -> bool {
        self.gone == Some(0) && self.omitted == Omitted::default()
    }

    /// Returns the bound after the latest event.
    pub(super) fn end(&self) -> Option<Bound> {
        self.latest.map(|(_, last)| Bound::Position(Position { ordinal: last.ordinal.saturating_add(1), ..last }))
    }
}

/// Returns whether each event of a request by time, at some sequences, still has its row. `None` if the journal cannot
/// tell.
pub(super) async fn have_rows(
    relay: &RelayOptions,
    request: &ReplayRequest,
    sequences: RangeInclusive<u64>,
) -> Result<Option<bool>, Fault> {
    let Some(snapshot) = JournalSnapshot::open(relay).await?.filter(JournalSnapshot::includes_stream) else {
        return Ok(None);
    };
    let ((first, mut last), journal_end) = (sequences.into_inner(), snapshot.head.end);
    let journaled = snapshot.have_rows(relay, request, first..=last.min(journal_end)).await?;
    if journaled != Some(true) {
        return Ok(journaled);
    }
    // Many messages after the journal's end are usually the copies of an earlier replay. They need not be read if a new
    // checkpoint shows where the events end.
    if last > journal_end + MAX_UNJOURNALED_READS
        && let Ok(Ok((Some(checkpoint), true))) =
            timeout(CHECKPOINT_WAIT, CommitPoint::now(relay).await?.wait(relay)).await
        && let Some(mark) = checkpoint.stream.filter(|mark| mark.created == snapshot.head.created)
    {
        last = last.min(mark.last_sequence);
    }
    snapshot.have_rows(relay, request, first.max(journal_end + 1)..=last).await
}

/// Counts the periods without a slot that lie within the times of a request, for a replay from the table or the WAL.
pub(super) async fn count_unread_periods(relay: &RelayOptions, request: &ReplayRequest) -> Result<u64, Fault> {
    let Some(journal) = table(relay, None) else { return Ok(0) };
    let (gaps, unread) = journal.periods_without_slot().await?;
    Ok(gaps.iter().chain(&unread).filter(|period| overlaps(period, request.since, request.until)).count() as u64)
}

fn overlaps(period: &RangeInclusive<Timestamp>, since: Option<Timestamp>, until: Option<Timestamp>) -> bool {
    since.is_none_or(|at| at <= *period.end()) && until.is_none_or(|at| at >= *period.start())
}

/// Starts a progress step, and returns a callback that takes the sequence reached so far.
fn progress(reporter: &dyn Reporter, step: &'static str, sequences: &RangeInclusive<u64>) -> impl FnMut(u64) + use<> {
    let (mut progress, first, last) = (reporter.begin(step), *sequences.start(), *sequences.end());
    move |reached| progress.show((reached + 1).saturating_sub(first), (last + 1).saturating_sub(first))
}

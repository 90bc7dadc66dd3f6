//! Searches the stream for `waljet trace`. A stream has no index by event id, so this has two phases.
//!
//! First, for each outbox row that the caller has found, a binary search estimates the sequence of its message, and the
//! messages around that sequence are read. Then the stream is scanned backwards from its newest message, which also
//! finds events whose rows were deleted. That scan is kept short if the outbox is "conclusive": its rows already
//! account for the wanted events.
//!
//! Only matching messages are kept, without their payloads, so memory use does not grow with the stream. With `waljet
//! serve`, NATS (the "store") has only the newest events, and older, "evicted" ones are read from PostgreSQL.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use waljet_config::Config;
use waljet_event::SequenceSearch;
use waljet_event::{Timestamp, headers};
use waljet_fault::{Fault, hint};
use waljet_jetstream::find_time;
use waljet_job::Reporter;
use waljet_relay::RelayOptions;
use waljet_stream::reader::{Absence, Absent, Detail, Stream};

use super::{Results, SearchRequest, Searched};
use crate::streams::Streams;
use crate::tail::Templates;
use crate::trace::finding::EventState;
use crate::trace::found_message::FoundMessage;
use crate::trace::outbox::{OutboxRow, OutboxSearch};
use crate::trace::wanted::Wanted;

/// How many messages are read on each side of a row's expected sequence, in the first and in the second pass. The
/// expected sequence is only approximate, because transactions do not commit in the order of their rows.
const RADII: [u64; 2] = [64, 8192];
/// The minimum time allowed for locating the messages of rows, even if the request's timeout is shorter.
const MIN_ROW_SEARCH_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the stream is scanned backwards if the outbox rows are conclusive. The scan finds events without rows.
const INITIAL_SCAN_TIMEOUT: Duration = Duration::from_millis(500);
/// The size of the first batch. As in slow start, the size doubles while batches are quick, so that a search ends in
/// time even if each message needs its own request.
const FIRST_STEP: u64 = 1024;
const QUICK_STEP_THRESHOLD: Duration = Duration::from_millis(100);

struct StreamSearch<'a> {
    relay: &'a RelayOptions,
    request: &'a SearchRequest,
    templates: &'a Templates,
    stream: Stream,
    results: &'a mut Results,
    /// The first and the last of the searched sequences whose events cannot be read, because their rows are gone.
    unreadable_range: Option<(u64, u64)>,
}

/// The messages of one batch that match the request, but have neither the wanted id nor a known row.
struct OtherMatches {
    /// How many of them were added to the results.
    added: usize,
    /// The sequence of the oldest one that was added, if the limit has left out older ones.
    cut_at: Option<u64>,
}

pub(in crate::trace) async fn open_stream(config: &Config) -> Result<Stream, Fault> {
    Streams::new(config).open(&config.relay.stream.stream, &config.relay.stream.subject_space).await
}

/// Opens the stream of another service, with all of its subjects.
pub(in crate::trace) async fn open_other_stream(config: &Config, name: &str) -> Result<Stream, Fault> {
    Streams::new(config).open(name, ">").await
}

/// Adds the wanted messages to the results, and how far back it has looked.
pub(super) async fn search(
    config: &Config,
    request: &SearchRequest,
    templates: &Templates,
    results: &mut Results,
    reporter: &dyn Reporter,
) -> Result<(), Fault> {
    let relay = &config.relay;
    let stream = open_stream(config).await?;
    let all = stream.bounds.sequences();
    results.first_sequence = all.start;
    let start = match request.since {
        // With the built-in server, use the time of storing. A search by commit time would read thousands of ids from
        // PostgreSQL, possibly over a slow connection.
        Some(time) if relay.has_own_broker => stream.last_before(time).await? + 1,
        Some(time) => Box::pin(find_time(&stream, time)).await?.sequence,
        None => all.start,
    };
    let start = start.clamp(all.start, all.end);
    let end = request.before.unwrap_or(all.end).clamp(all.start, all.end);

    // Take the outbox session out of the results for now, because the search changes the results while it uses it.
    let outbox = results.outbox.take();
    let mut search = StreamSearch { relay, request, templates, stream, results, unreadable_range: None };
    // Whether the outbox still has the rows of all events in the stream.
    let mut covers_stream = false;
    if let Some(outbox) = &outbox {
        Box::pin(search.search_near_rows(outbox)).await?;
        covers_stream = search.results.has_searched_tables && Box::pin(search.is_covered_by(outbox)).await?;
    }
    search.results.outbox = outbox;

    let oldest = Box::pin(search.scan_backwards(start..end, covers_stream, reporter)).await?;
    if !search.has_the_message() {
        search.results.searched = Some(search.searched_range(oldest, covers_stream).await?);
        if let Some((from, to)) = search.unreadable_range {
            search.results.warnings.push(hint!(
                "the result may be incomplete: some events from sequence {from} to {to} cannot be read, since their \
                 rows are gone from the outbox"
            ));
        }
        // The built-in server rebuilds its stream from the outbox at each start. An event whose row is gone then leaves
        // an empty sequence.
        let empty = search.stream.bounds.removed;
        if relay.has_own_broker && empty > 0 {
            search.results.warnings.push(hint!(
                "the result may be incomplete: {empty} of the stream's sequences are empty, as after rows were deleted"
            ));
        }
    }
    Ok(())
}

impl StreamSearch<'_> {
    /// Looks for each row's message near its expected sequence, starting with the newest row.
    async fn search_near_rows(&mut self, outbox: &OutboxSearch) -> Result<(), Fault> {
        let (all, began) = (self.stream.bounds.sequences(), Instant::now());
        for radius in RADII {
            let mut last_expected = None;
            for index in (0..self.results.findings.all.len()).rev() {
                let finding = &self.results.findings.all[index];
                let Some(row) = finding.row.as_ref().filter(|_| finding.message.is_none()) else { continue };
                if began.elapsed() >= MIN_ROW_SEARCH_TIMEOUT.max(self.request.patience / 2) {
                    return Ok(());
                }
                let expected = self.expected_sequence(row, outbox).await?;
                // A row that the wide pass still expects at the start of the stream is older than all messages.
                self.results.findings.all[index].has_expired = expected == all.start && radius > RADII[0];
                // Skip a range that was just read. Rows that the stream lacks all map to its beginning or its end.
                if last_expected.replace(expected) != Some(expected) {
                    let near = expected.saturating_sub(radius).max(all.start)..(expected + radius).min(all.end);
                    self.read(near, 0).await?;
                }
            }
        }
        Ok(())
    }

    /// Finds the sequence at which the message of a row is expected, by binary search over sequences.
    async fn expected_sequence(&self, row: &OutboxRow, outbox: &OutboxSearch) -> Result<u64, Fault> {
        let sequences = self.stream.bounds.sequences();
        let (mut search, mut expected) =
            (SequenceSearch::new(sequences.clone()).with_precision(RADII[0] / 2), sequences.start);
        while let Some(probe) = search.probe() {
            match self.next(probe.start).await?.filter(|message| probe.contains(&message.position.sequence)) {
                Some(message) if outbox.is_before(&message, row).await? => {
                    expected = message.position.sequence;
                    search.narrow(Some(expected));
                }
                _ => search.narrow(None),
            }
        }
        Ok(expected)
    }

    /// Returns whether all events have rows, and the row of the stream's oldest message has not been cleaned up.
    async fn is_covered_by(&self, outbox: &OutboxSearch) -> Result<bool, Fault> {
        let oldest = self.next(self.stream.bounds.first).await?;
        match oldest.filter(|_| self.relay.outbox.message_prefix.is_none()) {
            Some(oldest) => Ok(outbox.with_id(oldest.event.id()).await?.is_some()),
            None => Ok(false),
        }
    }

    /// Reads a range in batches from its end, until it has found the wanted id or enough matches, or its time is up.
    /// Returns the oldest sequence that it has covered.
    async fn scan_backwards(
        &mut self,
        range: Range<u64>,
        covers_stream: bool,
        reporter: &dyn Reporter,
    ) -> Result<u64, Fault> {
        let mut progress = reporter.begin("searching the stream");
        let began = Instant::now();
        let mut oldest = range.end;
        let mut batch_size = FIRST_STEP;
        // How many more matches may be added.
        let mut capacity = self.request.limit;
        // The time for scanning if the outbox is conclusive. Only NATS can have events without rows, so one batch is
        // enough if all messages come from PostgreSQL.
        let initial_scan = if self.stream.bounds.has_store { INITIAL_SCAN_TIMEOUT } else { Duration::ZERO };
        while oldest > range.start && capacity > 0 && !self.has_the_message() {
            let from = oldest.saturating_sub(batch_size).max(range.start);
            let batch_began = Instant::now();
            let OtherMatches { added, cut_at } = self.read(from..oldest, capacity).await?;
            oldest = cut_at.unwrap_or(from);
            capacity -= added;
            if batch_began.elapsed() < QUICK_STEP_THRESHOLD {
                batch_size *= 2;
            }
            progress.show(range.end - oldest, range.end - range.start);
            let is_initial_scan = self.request.since.is_none() && self.is_outbox_conclusive(covers_stream);
            let timeout = if is_initial_scan { initial_scan.min(self.request.patience) } else { self.request.patience };
            if began.elapsed() >= timeout {
                break;
            }
        }
        Ok(oldest)
    }

    /// Adds the messages in `range` that have the wanted id or a known row, and the newest `limit` other matches.
    async fn read(&mut self, mut range: Range<u64>, limit: usize) -> Result<OtherMatches, Fault> {
        let mut evicted = 0..0;
        if limit == 0 || matches!(self.request.wanted, Wanted::Id(_)) {
            // Only known ids are wanted. Reading evicted messages in full needs their outbox rows, so first scan just
            // the ids, and narrow that part of the range down to the matches.
            let first_in_store = self.stream.bounds.first_in_store.clamp(range.start, range.end);
            evicted = Box::pin(self.around_known_ids(range.start..first_in_store)).await?;
            range.start = first_in_store;
        }
        let Self { relay, request: SearchRequest { wanted, .. }, templates, stream, results, unreadable_range } = self;
        let (mut newest, mut has_more) = (VecDeque::new(), false);
        let mut take = |message| {
            let stored = FoundMessage::new(message, &relay.stream.stream);
            let has_row = results.findings.get(stored.event.original_id()).is_some_and(|known| known.row.is_some());
            if has_row || wanted.has_id_of(&stored.event) {
                results.add_message(stored, wanted);
            } else if wanted.matches(&stored.event, templates) && stored.event.header(headers::MARKER_REASON).is_none()
            {
                newest.push_back(stored);
                // Keep only the newest `limit` matches: this drops the oldest one if there are too many.
                has_more |= newest.len() > limit && newest.pop_front().is_some();
            }
        };
        let absences = [stream.read(evicted, &mut take).await?, stream.read(range, &mut take).await?].concat();
        for Absent { from, to, .. } in absences.into_iter().filter(|absent| absent.reason == Absence::RowsGone) {
            *unreadable_range =
                Some(unreadable_range.map_or((from, to), |(first, last)| (first.min(from), last.max(to))));
        }
        let cut_at = if has_more { newest.front().map(|first| first.position.sequence) } else { None };
        let found = OtherMatches { added: newest.len(), cut_at };
        newest.into_iter().for_each(|stored| results.add_message(stored, wanted));
        Ok(found)
    }

    /// Narrows a range to the part that contains the messages with the wanted id, or with the id of a found event.
    async fn around_known_ids(&self, range: Range<u64>) -> Result<Range<u64>, Fault> {
        let (mut around, mut records) = (range.end..range.end, self.stream.records(range, Detail::Ids));
        while let Some(message) = records.next_message().await? {
            let FoundMessage { position, event } = FoundMessage::new(message, self.stream.name());
            if self.results.findings.get(event.id()).is_some() || self.request.wanted.has_id_of(&event) {
                around = around.start.min(position.sequence)..position.sequence + 1;
            }
        }
        Ok(around)
    }

    async fn next(&self, sequence: u64) -> Result<Option<FoundMessage>, Fault> {
        Ok(self.stream.next_id(sequence).await?.map(|message| FoundMessage::new(message, &self.relay.stream.stream)))
    }

    /// Returns whether the message with the wanted id was found.
    fn has_the_message(&self) -> bool {
        self.results.finding().is_some_and(|finding| finding.message.is_some())
    }

    /// Returns whether the outbox rows are conclusive, so that older messages are unlikely to add anything. For an id,
    /// its row must be known to be unpublished. Otherwise the outbox must reach back as far as the stream
    /// (`covers_stream`), and no row may still have a message that the search has yet to find.
    fn is_outbox_conclusive(&self, covers_stream: bool) -> bool {
        match self.results.finding() {
            Some(finding) => finding.state(false) == EventState::Pending,
            None => {
                covers_stream
                    && self.results.findings.all.iter().all(|found| found.state(false) != EventState::Committed)
            }
        }
    }

    /// Reports how far back the search has looked, and where it can continue.
    async fn searched_range(&self, mut oldest: u64, covers_stream: bool) -> Result<Searched, Fault> {
        let (all, findings) = (self.stream.bounds.sequences(), &self.results.findings.all);
        let has_more_rows = findings.iter().filter(|finding| finding.row.is_some()).count() >= self.request.limit;
        let is_conclusive = covers_stream && self.is_outbox_conclusive(covers_stream);
        if is_conclusive && has_more_rows {
            // The outbox has provided all events since its first listed row, so the next page continues before that.
            let first =
                findings.iter().filter_map(|finding| finding.message.as_ref()).map(|found| found.position.sequence);
            oldest = first.fold(oldest, u64::min);
        }
        Ok(Searched {
            back_to: self.next(oldest).await?.map(|message| Timestamp(message.position.stored_at)),
            messages: all.end - oldest,
            of: all.end - all.start,
            before: (oldest > all.start).then_some(oldest),
            whole_outbox: is_conclusive && !has_more_rows,
        })
    }
}

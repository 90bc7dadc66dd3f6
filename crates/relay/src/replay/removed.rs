//! Counts the events that a replay (which publishes copies of old events) cannot read from the outbox table, because
//! their rows were deleted. The replay reports that number, and a *strict* replay fails instead of omitting them.
//!
//! Only the stream still knows these events. So this module reads the headers of the messages in the requested period,
//! and looks up their rows in batches. The count is incomplete if the stream has removed some of those messages too.

use std::time::Duration;

use tokio::time::timeout;
use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::Fault;
use waljet_jetstream::{SeekTarget, find_commit};
use waljet_pipeline::journal::{EntryOrigin, JournalEntry, OutboxRows};
use waljet_stream::Message;
use waljet_stream::reader::{Detail, Record};

use super::ReplayRequest;
use super::journal::have_rows;
use crate::RelayOptions;
use crate::journal::{Tables, kept_events};

/// How long the comparison may take, unless the replay is strict.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
/// How many rows are looked for with one query.
const BATCH: usize = 16_384;

/// Events of the range whose rows were removed.
#[derive(Clone, Copy, Debug)]
pub struct Removed {
    /// The number of events. `None` if it is not known how many of the deleted rows the request selects.
    pub events: Option<u64>,
}

/// What a comparison of the stream with the table has found so far.
#[derive(Default)]
struct Tally {
    with_row: u64,
    without_row: u64,
    /// Whether `without_row` may have events that the request does not select.
    is_upper_bound: bool,
    /// Whether the journal has shown that a requested event has no row.
    lacks_row: bool,
}

/// Returns the requested events that have no row, and whether the comparison was complete. `rows` is the number of rows
/// that the request selects.
pub(super) async fn count(config: &RelayOptions, request: &ReplayRequest, rows: u64) -> (Option<Removed>, bool) {
    let mut tally = Tally::default();
    let limit = if request.is_strict { Duration::MAX } else { COMPARISON_TIMEOUT };
    // `None` after a failure or a timeout. Neither prevents the replay, but the tally is then only partial.
    let is_complete = timeout(limit, Box::pin(tally.compare(config, request, rows))).await.ok().and_then(Result::ok);
    let is_exact = is_complete.is_some() && !tally.is_upper_bound && tally.without_row > 0;
    let has_removed = tally.without_row > 0 || tally.lacks_row;
    let removed = has_removed.then_some(Removed { events: is_exact.then_some(tally.without_row) });
    (removed, is_complete == Some(true))
}

impl Tally {
    /// Counts the range's events with and without a row. Returns whether the result is complete: `false` if some events
    /// may be gone from both the stream and the table, and so were not counted.
    async fn compare(&mut self, config: &RelayOptions, request: &ReplayRequest, rows: u64) -> Result<bool, Fault> {
        let stream = kept_events(config, &waljet_jetstream::connect(&config.nats).await?, 0).await?;
        // Without `--since`, begin at `Timestamp(0)`: PostgreSQL's epoch is before every commit.
        let since = request.since.unwrap_or(Timestamp(0));
        let begin = find_commit(&stream, SeekTarget::Time(since)).await?;
        // A search for a time after the newest message would read all copies at the stream's end, only to arrive there.
        let end = match request.until.filter(|until| stream.bounds.last_at.is_none_or(|last| last >= *until)) {
            Some(until) => find_commit(&stream, SeekTarget::Time(until)).await?.sequence,
            None => stream.bounds.last + 1,
        };
        // The stream may lack the first events of the range: they have expired, or the message just before the first
        // event found was deleted. The time of a deleted message is unknown, so it may have been in the range.
        let lacks_beginning = begin.may_lack_earlier
            || begin.deleted > 0
                && begin.sequence > stream.bounds.first
                && stream.clone().with_subjects(">").message(begin.sequence - 1, Detail::Ids).await?.is_none();
        // The sequences of the range for which no message has been seen yet.
        let mut unseen_sequences = end.saturating_sub(begin.sequence);
        // Shortcut: if the range has as many sequences as the table has rows in it, assume that no row is missing. If it
        // has more, they may be copies or the messages of others, which the journal tells from events without NATS.
        if !lacks_beginning && !request.is_strict && unseen_sequences >= rows {
            if unseen_sequences == rows {
                return Ok(true);
            }
            match Box::pin(have_rows(config, request, begin.sequence..=end - 1)).await {
                Ok(Some(true)) => return Ok(true),
                // The count below may time out, or the stream may lack this event. Its aggregate is unknown.
                Ok(Some(false)) => self.lacks_row = request.aggregates.is_empty(),
                Ok(None) | Err(_) => {}
            }
        }
        let (mut records, selection) = (stream.records(begin.sequence..end, Detail::Headers), request.filters());
        let (mut tables, mut batch) = (Tables::new(config), Vec::new());
        while let Some(record) = records.next().await? {
            match record {
                Record::Message(message) => {
                    let entry = entry(&message).filter(|entry| selection.may_include(&entry.id, entry.commit_time));
                    batch.extend(entry.filter(|_| self.may_select(&message, &request.aggregates)));
                    unseen_sequences -= 1;
                }
                // These events are gone from the stream too, so filters cannot be applied to them.
                Record::Absent(absent) => {
                    self.without_row += absent.to + 1 - absent.from;
                    self.is_upper_bound |= !request.ids.is_empty() || !request.aggregates.is_empty();
                }
            }
            if batch.len() == BATCH {
                self.add(tables.exist(&std::mem::take(&mut batch)).await?);
            }
        }
        self.add(tables.exist(&batch).await?);
        // A table that reaches further back than the stream is assumed complete, unless waljet itself deletes rows.
        let table_has_more = rows > self.with_row && config.retention.mode.is_none();
        let stream_may_lack_events = lacks_beginning || unseen_sequences > 0 && begin.deleted > 0;
        Ok(table_has_more || !stream_may_lack_events)
    }

    fn add(&mut self, have_rows: Vec<bool>) {
        for has_row in have_rows {
            *if has_row { &mut self.with_row } else { &mut self.without_row } += 1;
        }
    }

    /// Returns whether the message may belong to one of `aggregates`. If the id matches but the headers have no
    /// aggregate type, it is accepted, and the tally is marked as an upper bound.
    fn may_select(&mut self, message: &Message, aggregates: &[String]) -> bool {
        let [id, kind, whole_type] = [headers::AGGREGATE_ID, headers::AGGREGATE_TYPE, headers::WHOLE_TYPE]
            .map(|name| headers::decoded(message.headers.get(name).unwrap_or_default()));
        if aggregates.is_empty() || aggregates.iter().any(|one| pasted::is_aggregate(one, (&kind, &id), &whole_type)) {
            return true;
        }
        let has_id =
            aggregates.iter().flat_map(|one| pasted::interpretations(one)).any(|(_, one)| pasted::is_id(one, &id));
        let is_unclear = has_id && kind.is_empty() && whole_type.is_empty();
        self.is_upper_bound |= is_unclear;
        is_unclear
    }
}

/// Converts a message into the entry by which its row is looked up. `None` if it is no event, or a copy from a replay,
/// which has no position.
pub(super) fn entry(message: &Message) -> Option<JournalEntry> {
    Some(JournalEntry {
        sequence: message.position.sequence,
        id: headers::decoded(message.headers.get(headers::MSG_ID)?).as_ref().into(),
        position: message.headers.get(headers::POSITION)?.parse().ok()?,
        commit_time: headers::parse_commit_time(message.headers.get(headers::COMMIT_TIME)?)?,
        stored_at: Timestamp(message.position.stored_at),
        origin: EntryOrigin::Row,
        shape: 0,
    })
}

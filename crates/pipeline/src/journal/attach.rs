//! Decides what becomes of the stored *journal* (the index in PostgreSQL of which event has which stream sequence) when
//! the stream is opened: it continues, a new one begins, or the relay stops at a *gap* (a possible loss of events).
//! Nothing here does I/O.
//!
//! A normal journal allows a *refill*: restoring lost messages at their old sequences. A *record-only* one, or
//! *record*, only lists the events. The *head* is the journal's metadata: it covers the sequences from `floor` to
//! `end`.

use waljet_fault::Fault;

use super::comparison::Relation;
use super::pending_pages::PAGE;
use super::record::covers;
use super::{Head, JournalChange, JournalEntry, Mismatch, Opening, StreamState};
use crate::diagnosis::stream_went_back;

/// The maximum number of unjournaled messages that delay the first checkpoint. A longer backlog is left to the
/// background [upkeep](super::upkeep).
const READ_AT_START: u64 = 16 * PAGE;

/// The stored journal, with what had to be read to judge it. [`wants_record`] says which variant applies.
#[derive(Debug)]
pub(super) enum Stored {
    Nothing,
    /// A normal journal, and a stream that allows one.
    Normal(Head, Relation),
    /// A record, and a stream that allows a normal journal.
    OutgrownRecord {
        head: Head,
        /// Describes the loss if the stream has lost the relay's last event. Only the record can show that.
        loss: Option<String>,
        /// Whether the stream has events of this relay just below the record's floor.
        has_events_below_floor: bool,
    },
    /// A journal of either kind where a record is wanted, with its last entry.
    ForRecord(Head, Option<JournalEntry>),
    /// A journal that lacks the events that were published while it was unavailable, where a record is wanted.
    Interrupted(Head),
}

/// What becomes of the stored journal.
#[derive(Debug)]
pub(super) enum Attachment {
    /// It continues with this head, after these changes.
    Continue(Head, Vec<JournalChange>),
    /// An empty journal with this head replaces it.
    Begin(Head),
    Gap(Fault),
}

impl Stored {
    pub(super) fn head(&self) -> Option<&Head> {
        match self {
            Self::Nothing => None,
            Self::Normal(head, _)
            | Self::OutgrownRecord { head, .. }
            | Self::ForRecord(head, _)
            | Self::Interrupted(head) => Some(head),
        }
    }
}

/// Returns whether the journal has to be record-only.
pub(super) fn wants_record(head: Option<&Head>, stream: &StreamState, opening: Opening<'_>) -> bool {
    stream.unsuitable.is_some() || opening.is_catch_up && head.is_some_and(|head| head.is_record_only)
}

/// Decides what becomes of the stored journal. `opening` has what the checkpoint knows about the stream.
pub(super) fn attach(stored: &Stored, stream: &StreamState, opening: Opening<'_>, mismatch: Mismatch) -> Attachment {
    let reports_gaps = mismatch == Mismatch::IsGap;
    if let Some(head) = stored.head().filter(|head| head.lost_from.is_some() && head.stream == stream.name)
        && reports_gaps
    {
        return Attachment::Gap(unfinished_repair(head));
    }
    let continued = match stored {
        Stored::Normal(head, relation)
            if *relation != Relation::Other && head.reach() > stream.last && reports_gaps =>
        {
            Some(Attachment::Gap(ends_before_journal(stream, head.reach())))
        }
        Stored::Normal(head, relation) => continue_normal(head, *relation, stream),
        Stored::OutgrownRecord { loss: Some(loss), .. } if reports_gaps => {
            Some(Attachment::Gap(stream_went_back(loss.clone())))
        }
        Stored::OutgrownRecord { head, has_events_below_floor, .. } => {
            index_record(head, *has_events_below_floor, stream, opening)
        }
        Stored::ForRecord(head, last) => continue_as_record(head, last.as_ref(), stream, opening),
        Stored::Nothing | Stored::Interrupted(_) => None,
    };
    continued.unwrap_or_else(|| Attachment::Begin(begin(wants_record(stored.head(), stream, opening), stream, opening)))
}

/// Returns the sequence after which the recorder writes new pages. The upkeep builds the missing earlier ones.
pub(super) fn written_up_to(attachment: &Attachment, stream: &StreamState, opening: Opening<'_>) -> u64 {
    match attachment {
        Attachment::Begin(head) if head.is_record_only => head.end.max(last_not_resent(stream, opening)),
        Attachment::Continue(head, _) | Attachment::Begin(head) => {
            if !head.is_record_only && stream.last > head.end + READ_AT_START { stream.last } else { head.end }
        }
        Attachment::Gap(_) => 0,
    }
}

/// Continues a normal journal if it still describes the stream. A recreated stream needs no refill for that if it is
/// marked as the successor of the old one, and lacks none of the journal's sequences.
fn continue_normal(head: &Head, relation: Relation, stream: &StreamState) -> Option<Attachment> {
    let continues = relation == Relation::Same || relation == Relation::New && stream.history == head.history;
    let changes = [
        (head.stream != stream.name).then(|| JournalChange::Rename(stream.name.clone())),
        (head.created != stream.created).then(|| JournalChange::Continue(stream.created.clone(), 0)),
    ];
    (continues && head.end <= stream.last)
        .then(|| Attachment::Continue(head.clone(), changes.into_iter().flatten().collect()))
}

/// Makes a record of this stream a normal journal, whose pages are then built from the stream. What the record knows
/// about older events stays, because only that keeps a catch-up from publishing them again.
fn index_record(
    record: &Head,
    has_events_below_floor: bool,
    stream: &StreamState,
    opening: Opening<'_>,
) -> Option<Attachment> {
    if !is_record_of(record, stream, opening) || record.history != stream.history || record.lost_from.is_some() {
        return None;
    }
    // The record's floor is above the stream's first message if the messages in between are other publishers'.
    let keeps_floor = (stream.first..=stream.last + 1).contains(&record.floor) && !has_events_below_floor;
    let floor = if keeps_floor { record.floor } else { stream.first };
    let head = Head { floor, end: floor - 1, is_record_only: false, plan: None, ..record.clone() };
    Some(Attachment::Continue(head, vec![JournalChange::Index(floor)]))
}

/// Returns whether a record belongs to this stream, and reaches the checkpoint's last event.
pub(super) fn is_record_of(record: &Head, stream: &StreamState, opening: Opening<'_>) -> bool {
    let last_event = opening.known.and_then(|known| known.event);
    record.created == stream.created && last_event.is_none_or(|last| last.sequence <= record.end)
}

/// Continues a journal as a record, if it has all events of the stream in its last known state.
fn continue_as_record(
    head: &Head,
    last: Option<&JournalEntry>,
    stream: &StreamState,
    Opening { known, confirmed, .. }: Opening<'_>,
) -> Option<Attachment> {
    // Accept both the known creation time and the current one. Older servers change it when a stream is edited, and the
    // caller has already ruled out that the stream was lost.
    let is_of_stream = head.stream == stream.name
        && (head.created == stream.created || known.is_some_and(|known| known.created == head.created));
    if !is_of_stream || !covers(head, last, known, confirmed) {
        return None;
    }
    // The stream may remove its last event at any time now, so forget the run of NATS in which it was seen.
    let has_seen_last_event = head.servers.is_some() && stream.unsuitable.is_some();
    let is_outdated =
        !head.is_record_only || head.created != stream.created || head.lost_from.is_some() || has_seen_last_event;
    let (name, created) = (stream.name.clone(), stream.created.clone());
    let change = is_outdated.then_some(JournalChange::RecordOnly { stream: name, created, lost_from: None });
    Some(Attachment::Continue(Head { is_record_only: true, ..head.clone() }, change.into_iter().collect()))
}

/// Returns the head of a new journal.
fn begin(is_record_only: bool, stream: &StreamState, opening: Opening<'_>) -> Head {
    let floor = if opening.skips_history(stream) {
        stream.last + 1
    } else if stream.unsuitable.is_some() {
        // Such a stream cannot show which events it has had.
        last_not_resent(stream, opening) + 1
    } else {
        stream.first
    };
    let StreamState { name, created, history, .. } = stream.clone();
    Head { stream: name, created, history, floor, end: floor - 1, is_record_only, ..Head::default() }
}

/// Returns the sequence after which the source sends the stream's events again.
fn last_not_resent(stream: &StreamState, opening: Opening<'_>) -> u64 {
    let known = opening.known.filter(|known| known.created == stream.created && !opening.is_takeover);
    known.map_or(stream.last, |known| known.last_sequence.min(stream.last))
}

/// Returns the gap of a stream that ends before `reach`, the last sequence of its journal.
pub(super) fn ends_before_journal(stream: &StreamState, reach: u64) -> Fault {
    let StreamState { name, last, .. } = stream;
    stream_went_back(format!(
        "stream {name:?} has lost messages: it ends at {last}, but its journal of published events ends at {reach}"
    ))
}

/// Returns the gap of a repair that was interrupted.
pub(crate) fn unfinished_repair(head: &Head) -> Fault {
    stream_went_back(format!("stream {:?} has lost messages, and their repair was interrupted", head.stream))
}

#[cfg(test)]
mod tests {
    use super::Relation::{New, Other, Same};
    use super::*;
    use crate::StreamMark;

    /// Describes the decision, with the sequence after which new pages begin.
    fn decide(stored: &Stored, stream: &StreamState, opening: Opening<'_>, mismatch: Mismatch) -> String {
        let attachment = attach(stored, stream, opening, mismatch);
        let (verb, head, changes) = match &attachment {
            Attachment::Continue(head, changes) => ("continue", head, &changes[..]),
            Attachment::Begin(head) => ("begin", head, &[][..]),
            Attachment::Gap(_) => return "gap".to_owned(),
        };
        let kind = if head.is_record_only { "record" } else { "journal" };
        let changes = changes.iter().map(|change| format!("{change:?}"));
        let names: String =
            changes.flat_map(|change| [", ".to_owned(), change.split(['(', ' ']).take(1).collect()]).collect();
        format!("{verb} {kind} {}-{}{names}", head.floor, written_up_to(&attachment, stream, opening))
    }

    #[test]
    fn each_stored_journal_continues_begins_anew_or_is_a_gap() {
        // The journal has the sequences 5 to 9, the checkpoint is at 8, and the stream has the messages 3 to 10.
        let (name, time) = (|| "S".to_owned(), || "a".to_owned());
        let head = || Head { stream: name(), created: time(), history: time(), floor: 5, end: 9, ..Head::default() };
        let record = || Head { is_record_only: true, ..head() };
        let stream =
            StreamState { name: name(), created: time(), history: time(), first: 3, last: 10, ..Default::default() };
        let known: StreamMark = "S a 8 8 1:1:0/20:0".parse().unwrap();
        let relay = Opening { known: Some(&known), ..Opening::default() };
        let (catch_up, takeover) = (Opening { is_catch_up: true, ..relay }, Opening { is_takeover: true, ..relay });
        let short = StreamState { last: 8, ..stream.clone() };
        let long = StreamState { last: 10 + READ_AT_START, ..stream.clone() };
        let edited = StreamState { created: "b".into(), ..stream.clone() };
        let mirror = StreamState { name: "M".into(), ..edited.clone() };
        let queue = StreamState { unsuitable: Some("the retention workqueue".into()), ..stream.clone() };
        let outgrown =
            |head, loss, has_events_below_floor| Stored::OutgrownRecord { head, loss, has_events_below_floor };
        let loss = Some(String::new());
        // The result is the same if the operator has accepted a gap, unless a second one is given.
        let table = [
            (Stored::Nothing, &stream, relay, "begin journal 3-2", None),
            (Stored::Nothing, &stream, takeover, "begin journal 11-10", None),
            (Stored::Nothing, &stream, Opening { is_cache: true, ..takeover }, "begin journal 3-2", None),
            (Stored::Nothing, &queue, relay, "begin record 9-8", None),
            (Stored::Normal(head(), Same), &stream, relay, "continue journal 5-9", None),
            (Stored::Normal(head(), Same), &long, relay, "continue journal 5-65546", None),
            (Stored::Normal(head(), Same), &edited, relay, "continue journal 5-9, Continue", None),
            (Stored::Normal(head(), Same), &mirror, relay, "continue journal 5-9, Rename, Continue", None),
            (Stored::Normal(head(), Same), &short, relay, "gap", Some("begin journal 3-2")),
            (Stored::Normal(head(), New), &short, relay, "gap", Some("begin journal 3-2")),
            (Stored::Normal(head(), Other), &short, relay, "begin journal 3-2", None),
            (outgrown(record(), None, false), &stream, relay, "continue journal 5-4, Index", None),
            (outgrown(record(), None, true), &stream, relay, "continue journal 3-2, Index", None),
            (outgrown(record(), None, false), &edited, relay, "begin journal 3-2", None),
            (outgrown(Head { end: 7, ..record() }, None, false), &stream, relay, "begin journal 3-2", None),
            (outgrown(record(), loss, false), &stream, relay, "gap", Some("continue journal 5-4, Index")),
            (
                outgrown(Head { lost_from: Some(6), ..record() }, None, false),
                &stream,
                relay,
                "gap",
                Some("begin journal 3-2"),
            ),
            (Stored::ForRecord(record(), None), &queue, relay, "continue record 5-9", None),
            (Stored::ForRecord(head(), None), &queue, relay, "continue record 5-9, RecordOnly", None),
            (Stored::ForRecord(record(), None), &edited, catch_up, "continue record 5-9, RecordOnly", None),
            (Stored::ForRecord(Head { end: 7, ..record() }, None), &queue, relay, "begin record 9-8", None),
            (Stored::ForRecord(Head { end: 7, ..record() }, None), &stream, catch_up, "begin record 3-8", None),
            (Stored::Interrupted(record()), &queue, relay, "begin record 9-8", None),
        ];
        for (row, (stored, stream, opening, expected, accepted)) in table.into_iter().enumerate() {
            let decided = [Mismatch::IsGap, Mismatch::IsAccepted].map(|rule| decide(&stored, stream, opening, rule));
            assert_eq!(decided, [expected, accepted.unwrap_or(expected)], "row {row}");
        }
    }
}

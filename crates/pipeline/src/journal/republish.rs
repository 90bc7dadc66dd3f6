//! Repairs a stream that has lost messages, by publishing the lost events again at new sequences. This is the fallback
//! for a *refill*, which restores them at their old sequences. A refill is impossible if the journal is record-only, or
//! if other publishers have used the lost sequences since.
//!
//! The *journal* is a table in PostgreSQL with one *entry* per published event, in stream order and grouped in *pages*.
//! Its *head* holds the metadata, such as the range of entries, `floor..=end`. The repair has four steps:
//!
//! 1. Check that events are lost, and that the journal lists all of them.
//! 2. Read the ids in the stream, and find the first lost entry from the *tail*, the last event that the stream has.
//! 3. Save that entry's number as `lost_from` in the head. The repair's own messages change the tail, so an interrupted
//!    repair could not find the entry again.
//! 4. Publish each event from that entry on whose id the stream lacks, and record that the repair is complete.
//!
//! A *hole* is a message lost in the middle of the stream. A *gap* is the fault that stops the relay because events may
//! be missing.

use std::collections::HashSet;
use std::sync::Arc;

use tracing::{debug, info, warn};
use waljet_event::{Position, Timestamp};
use waljet_fault::Remedy::AcceptGap;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};

use super::comparison::{Relation, compare};
use super::floor::{READ_BYTES, first_younger};
use super::record::{covers, empty_page, last_row_entry, lost_last_event};
use super::{
    EntryOrigin, Head, Journal, JournalChange, JournalEntry, JournalReader, JournaledStream, Originals, Refill,
    RefillBlockReason, RefillPolicy, RefillProgress, StreamState, find_holes,
};
use crate::diagnosis::{BrokerComparison, Cause, stream_went_back};
use crate::error::{CATCH_UP_BLIND, REFILL, SAME_ID, STREAM_WENT_BACK};
use crate::{BrokerView, Checkpoint, DeadLetters, IdDigest, Opened, Placement, Sink, StoredEvent, StreamMark};

/// What became of the lost events.
#[derive(Debug, Default)]
struct RepublishCounts {
    published: u64,
    /// The events that cannot be rebuilt, because the outbox has no row for them.
    without_row: u64,
    /// The events that NATS rejected because another message has the same id.
    duplicates: u64,
}

impl<K: Sink, O: Originals> Refill<'_, K, O> {
    /// Publishes the events that the stream has lost since `checkpoint` was saved. `block_reason` says why a refill was
    /// not possible. The sink must identify events by their ids, and no other relay may publish meanwhile.
    ///
    /// Returns `Ok(Ok(()))` if nothing is missing any more, and `Ok(Err(reason))` if the loss remains.
    ///
    /// # Errors
    ///
    /// A fault of a server, after which the call can be repeated; or [`CATCH_UP_BLIND`] if the stream removes consumed
    /// messages.
    pub async fn republish(
        &mut self,
        (broker, checkpoint): (&impl BrokerView, &Checkpoint),
        (block_reason, policy, now): (RefillBlockReason, RefillPolicy, Timestamp),
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        // Step 1. The last known state of the stream is in the checkpoint, or was saved when a dead letter (an event
        // that was set aside) was published later.
        let dead_letters = broker.dead_letters();
        let lost_dead_letters = dead_letters.went_back().await?;
        let dead_letter_mark = if lost_dead_letters { None } else { dead_letters.published().await? };
        let last_known = StreamMark::latest(checkpoint.stream.as_ref(), dead_letter_mark.as_ref());
        let BrokerComparison { now: current_mark, loss, .. } =
            BrokerComparison::of(broker, last_known.as_ref()).await?;
        let Some(head) = self.journal.head().await?.filter(|head| head.stream == current_mark.stream) else {
            return Ok(Err(RefillBlockReason::NoJournal));
        };
        let has_loss = loss.is_some()
            || checkpoint.has_gap(Cause::StreamWentBack)
            || lost_end(self.journal, self.stream, (last_known.as_ref(), current_mark.event), now).await?.is_some();
        if !has_loss {
            return Ok(Ok(()));
        }
        // If NATS has lost dead letters, too, a catch-up from the tables must follow and publish their events again.
        let remaining_block_reason = lost_dead_letters.then_some(RefillBlockReason::DeadLettersAreLost);
        let last_entry = last_row_entry(self.journal, &head).await?;
        if !covers(&head, last_entry.as_ref(), checkpoint.stream.as_ref(), checkpoint.confirmed.lsn) {
            return Ok(Err(RefillBlockReason::NotCovered(head.end + 1)));
        }
        let state = self.stream.state().await?;
        if state.removes_consumed {
            return Err(consumed_or_lost(self.journal, &head).await?);
        }
        if policy == RefillPolicy::None {
            return Ok(Err(block_reason));
        }

        // Step 2. When the sink opens, it reads the stream's ids back to the last known event. Claim that this event is
        // at the first sequence, so that the sink reads the whole stream and not only the newest messages.
        let event = last_known.and_then(|mark| mark.event).map(|event| StoredEvent { sequence: state.first, ..event });
        let beginning = StreamMark { last_sequence: 0, event, ..current_mark };
        let opened = self.sink.open(&Position::default(), Some(&beginning), None).await?;
        // An interrupted repair has stored where the loss began. Take the earlier of the two starts, since the stream
        // may have lost even older events since.
        let found_now = first_lost(self.journal, (&head, &state), &opened, checkpoint, now).await?;
        let Some(first) = found_now.into_iter().chain(head.lost_from).min() else { return Ok(Err(block_reason)) };
        if let Some(missing) = self.journal.last_missing(head.end).await?.filter(|missing| *missing.end() >= first) {
            return Ok(Err(RefillBlockReason::NotCovered(*missing.end())));
        }

        // Step 3. The journal becomes record-only: it still lists the events, but no longer their exact sequences. It
        // cannot find holes after that, so report the holes before `first` now.
        if let Some(holes) = find_holes(self.journal, self.stream, now).await? {
            warn_of_older_events(&holes.stream, holes.count_before(first), first);
        }
        let (stream, created) = (state.name.clone(), state.created.clone());
        self.journal.change(JournalChange::RecordOnly { stream, created, lost_from: Some(first) }).await?;
        // If the stream was recreated for a refill, it is marked as the successor of the lost one. Remove that mark,
        // or readers would wait for the old sequences to be restored.
        if state.history != state.created
            && state.created != head.created
            && let Err(fault) = self.stream.announce(None).await
        {
            debug!(error = fault.summary(), "the stream is still marked as the successor of a lost one");
        }

        // Step 4.
        let counts = self.publish_missing(&head, first, opened, on_progress).await?;
        let mark = broker.stream().await?;
        if mark.created != state.created || self.stream.state().await?.servers != state.servers {
            return Err(Fault::new(REFILL, "NATS restarted during the repair, and may have lost messages again"));
        }
        counts.report(&mark.stream);
        // Extend the journal to the stream's new end. The page is empty, because these events already have entries.
        if head.end < mark.last_sequence {
            self.journal.add(&empty_page(head.end + 1, mark.last_sequence), &mark.created).await?;
        }
        if dead_letter_mark.is_some() {
            dead_letters.set_published(&mark).await?;
        }
        let closes_gap = checkpoint.has_gap(Cause::StreamWentBack) && remaining_block_reason.is_none();
        let closed_gap = if closes_gap { checkpoint.gap.clone() } else { None };
        self.journal.change(JournalChange::Republished { mark, servers: state.servers, closed_gap }).await?;
        Ok(remaining_block_reason.map_or(Ok(()), Err))
    }

    /// Publishes the events from the entry `first` on that the stream lacks.
    ///
    /// Only one message is in flight at a time. On a stream with other publishers, that is the only way to keep the
    /// order that works on every NATS version.
    async fn publish_missing(
        &mut self,
        head: &Head,
        first: u64,
        Opened { stored, .. }: Opened,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<RepublishCounts, Fault> {
        let mut counts = RepublishCounts::default();
        let mut seen_ids = HashSet::new();
        // The sink numbers its messages with tokens, which begin at 0 each time it is opened.
        let mut token = 0;
        let mut reader = JournalReader::for_refill(self.journal, head.plan.clone(), first..=head.reach());
        // An entry without an id is an event of another relay.
        let is_lost = |entry: &JournalEntry| {
            !entry.id.is_empty() && !head.is_deleted(entry.sequence) && !stored.ids.contains(&IdDigest::of(&entry.id))
        };
        let total = (head.reach() + 1).saturating_sub(first);
        while let Some((entry, message)) = reader.next_message(&mut self.originals, &is_lost).await? {
            on_progress(RefillProgress { done: entry.sequence - first, total });
            if !seen_ids.insert(IdDigest::of(&entry.id)) {
                continue;
            }
            let Some(message) = message.map(Arc::new) else {
                counts.without_row += 1;
                continue;
            };
            let ack = async {
                self.sink.send(token, &message, Placement::ALONE).await?;
                self.sink.flush().await?;
                self.sink.ack().await.map_err(|rejection| rejection.fault)
            };
            match ack.await {
                Ok(ack) => {
                    token += 1;
                    if ack.duplicate {
                        counts.duplicates += 1;
                    } else {
                        counts.published += 1;
                    }
                }
                // Another publisher has used the id since the loss. A sink must be reopened after a rejection.
                Err(fault) if fault.code == SAME_ID => {
                    counts.duplicates += 1;
                    token = 0;
                    self.sink.open(&Position::default(), None, None).await?;
                }
                Err(fault) => return Err(explain_rejection(&entry, fault)),
            }
        }
        if reader.reached() < head.end {
            let what = format!(
                "cannot republish the lost events: the journal's page for entry {} is damaged",
                reader.reached() + 1
            );
            return Err(Fault::acting(REFILL, Action::Halt, what));
        }
        Ok(counts)
    }
}

impl RepublishCounts {
    fn report(&self, stream: &str) {
        let Self { published, without_row, duplicates } = *self;
        info!(stream, events = published, "{published} lost events were published again, at new sequences");
        if without_row > 0 {
            warn!(
                code = %STREAM_WENT_BACK, stream, not_restored = without_row,
                "{without_row} lost events cannot be restored: their rows were deleted, or they never had one"
            );
        }
        if duplicates > 0 {
            warn!(
                code = %STREAM_WENT_BACK, stream, duplicates,
                "NATS rejected {duplicates} lost events as duplicates, because it still knows their ids; if consumers \
                 lack them, publish copies with waljet replay"
            );
        }
    }
}

fn warn_of_older_events(stream: &str, events: u64, before: u64) {
    if events > 0 {
        warn!(
            code = %STREAM_WENT_BACK, stream, not_restored = events,
            "the stream also lacks {events} of the events before sequence {before}; they are not restored, because \
             somebody may have deleted them; if consumers lack them, publish copies with waljet replay"
        );
    }
}

/// Turns a permanent rejection into a fault that makes the repair wait for the operator. Other faults stay unchanged.
fn explain_rejection(entry: &JournalEntry, fault: Fault) -> Fault {
    if fault.action != Action::DeadLetter {
        return fault;
    }
    Fault::new(REFILL, format!("the stream rejects the lost event {:?}", &*entry.id))
        .hint(
            "raise max_payload of the server or max_msg_size of the stream, or reduce the size of the event's payload",
        )
        .cause(fault)
}

/// Returns the first entry whose event may be lost. `None` if the stream cannot be compared with the journal: it ends
/// with an event that the journal should have and does not, or nothing shows which events it has removed on purpose.
async fn first_lost(
    journal: &dyn Journal,
    (head, state): (&Head, &StreamState),
    opened: &Opened,
    Checkpoint { confirmed, .. }: &Checkpoint,
    now: Timestamp,
) -> Result<Option<u64>, Fault> {
    let first_unexpired = match state.max_age {
        Some(age) => first_younger(journal, head, age, now).await?,
        None => head.floor,
    };
    let Some(tail) = opened.tail else { return Ok(Some(first_unexpired)) };
    let search = find_tail_in_journal(journal, head, tail, &opened.stored.ids).await?;
    if search.tail_entry.is_none() {
        if tail.sequence < head.floor {
            // The tail is older than the journal.
            return Ok(Some(first_unexpired));
        }
        // In `lanes` mode, the tail may have overtaken earlier events. It is recorded and confirmed only after those
        // events.
        let is_unconfirmed = tail.position.history == confirmed.history && tail.position.commit_lsn >= confirmed.lsn;
        if !(head.is_record_only && is_unconfirmed) {
            return Ok(None);
        }
    }
    // Skip the events that the stream has removed by its own limits or settings. They must not be published again.
    let first_not_removed = if state.unsuitable.is_some() {
        // The stream removes messages from its middle, so only the events after the tail are known to be lost.
        search.tail_entry.map(|tail_entry| tail_entry + 1)
    } else if state.first > 1 {
        // The stream has removed its oldest messages.
        search.oldest_present.or(search.tail_entry)
    } else {
        Some(1)
    };
    let (Some(page_start), Some(first_not_removed)) = (search.page_start, first_not_removed) else { return Ok(None) };
    Ok(Some(page_start.max(first_unexpired).max(first_not_removed)))
}

/// Where the stream's remaining events are in the journal. All fields are entry numbers.
#[derive(Default)]
struct TailInJournal {
    /// The entry of the stream's last event.
    tail_entry: Option<u64>,
    /// The start of the first page that contains the tail's entry or reaches its sequence. The loss cannot begin
    /// earlier: earlier pages were stored before the tail, but within this page, `lanes` mode may have reordered
    /// events.
    page_start: Option<u64>,
    /// The oldest entry whose event is still in the stream.
    oldest_present: Option<u64>,
}

/// Reads the journal from its floor until it finds the entry of `tail`. `stored_ids` are the ids in the stream.
async fn find_tail_in_journal(
    journal: &dyn Journal,
    head: &Head,
    tail: StoredEvent,
    stored_ids: &HashSet<IdDigest>,
) -> Result<TailInJournal, Fault> {
    let identity = |position: &Position| (position.history.system_id, position.commit_lsn, position.ordinal);
    let mut found = TailInJournal::default();
    let mut pages = journal.pages(head.floor, READ_BYTES).await?;
    while found.tail_entry.is_none()
        && let Some(next) = pages.last().map(|page| page.last() + 1)
    {
        for page in &pages {
            for entry in page.entries().unwrap_or_default() {
                if found.oldest_present.is_none() && stored_ids.contains(&IdDigest::of(&entry.id)) {
                    found.oldest_present = Some(entry.sequence);
                }
                if found.tail_entry.is_none() && identity(&entry.position) == identity(&tail.position) {
                    found.tail_entry = Some(entry.sequence);
                }
            }
            if found.tail_entry.is_some() || page.last() >= tail.sequence {
                found.page_start.get_or_insert(page.first());
            }
        }
        pages = journal.pages(next, READ_BYTES).await?;
    }
    Ok(found)
}

/// Returns the gap of a stream that lacks its newest events although its sequences are those of the checkpoint: after a
/// power cut, or while a repair is unfinished. `last_known` is the earlier state of the stream, and `tail` its last
/// event now.
///
/// # Errors
///
/// Any fault of a server.
pub async fn lost_end(
    journal: &dyn Journal,
    stream: &dyn JournaledStream,
    (last_known, tail): (Option<&StreamMark>, Option<StoredEvent>),
    now: Timestamp,
) -> Result<Option<Fault>, Fault> {
    let state = stream.state().await?;
    match journal.head().await?.filter(|head| head.stream == state.name) {
        Some(head) if head.lost_from.is_some() => Ok(Some(unfinished_repair(&head))),
        Some(head) if head.is_record_only => {
            lost_last_event(journal, &head, (stream, &state), last_known.and_then(|mark| mark.event), now).await
        }
        Some(_) if state.is_shared => {
            Ok(find_holes(journal, stream, now).await?.and_then(|holes| holes.as_lost_end(tail)))
        }
        _ => Ok(None),
    }
}

/// Returns the gap of a repair that was interrupted.
pub(super) fn unfinished_repair(head: &Head) -> Fault {
    stream_went_back(format!("stream {:?} has lost messages, and their repair was interrupted", head.stream))
}

/// Returns whether a repair can give the lost events of a stream their old sequences.
///
/// # Errors
///
/// Any fault of a server.
pub async fn can_refill(journal: &dyn Journal, head: &Head, stream: &dyn JournaledStream) -> Result<bool, Fault> {
    let state = stream.state().await?;
    if head.is_record_only
        || state.unsuitable.is_some()
        || compare(journal, head, stream, &state).await? == Relation::Other
    {
        return Ok(false);
    }
    let mut reader = JournalReader::for_refill(journal, None, head.floor.max(state.last + 1)..=head.end);
    while let Some(entries) = reader.next_entries().await? {
        if entries.iter().any(|entry| entry.id.is_empty()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the fault for a stream that has lost messages, and also removes those that were consumed.
///
/// # Errors
///
/// Any fault of the database.
pub async fn consumed_or_lost(journal: &dyn Journal, head: &Head) -> Result<Fault, Fault> {
    let mut reader = JournalReader::new(journal, None, head.floor..=head.end);
    // The hint suggests a replay from the oldest event that has an outbox row.
    let mut oldest = None;
    while let (None, Some(entries)) = (&oldest, reader.next_entries().await?) {
        oldest = entries.into_iter().find(|entry| entry.origin == EntryOrigin::Row);
    }
    let what = format!(
        "stream {:?} has lost messages, and it also removes consumed ones, so waljet cannot tell lost events from \
         consumed events",
        head.stream
    );
    let hint = match oldest {
        Some(oldest) => hint!(
            "publish copies of all events in the journal, or add --since TIME if you know when consumers last \
             received one: {}; then continue with {}",
            command(format!("replay --from-lsn {} --yes", oldest.position)),
            AcceptGap
        ),
        None => hint!("the journal has no event of the last 7 days; continue with {}", AcceptGap),
    };
    Ok(Fault::new(CATCH_UP_BLIND, what).hint(hint).asking_for(AcceptGap))
}

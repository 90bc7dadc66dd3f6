//! Repairs a stream that has lost messages, by publishing the lost events again at new sequences. This is the fallback
//! for a *refill*, which restores them at their old sequences. A refill is impossible if the journal is record-only, or
//! if other messages have taken the lost sequences since.
//!
//! The *journal* is a table in PostgreSQL with one *entry* per published event, in stream order and grouped in *pages*.
//! Its *head* holds the metadata, such as the range of entries, `floor..=end`. The repair has five steps:
//!
//! 1. Check that events are lost, and that the journal lists all of them.
//! 2. Read which events the stream still has, and find the first lost entry.
//! 3. Save that entry's number as `lost_from` in the head. The repair's own messages change the stream's end, so an
//!    interrupted repair could not find the entry again.
//! 4. Publish each event from that entry on that the stream lacks. An event that was in flight during the loss may be
//!    stored already, ahead of its predecessors. It is moved behind them.
//! 5. Once the caller has positioned the consumers, record that the repair is complete.
//!
//! A *hole* is a message lost in the middle of the stream. A *gap* is the fault that stops the relay because events may
//! be missing.

mod new_sequences;
mod present;

use std::sync::Arc;

use tracing::{debug, info, warn};
use waljet_event::Timestamp;
use waljet_fault::Remedy::AcceptGap;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, counted, hint};

use self::new_sequences::NewSequences;
use self::present::PresentEvents;
use super::publisher::open;
use super::{Refill, RefillBlockReason, RefillPolicy, RefillProgress};
use crate::diagnosis::{BrokerComparison, Cause};
use crate::error::{CATCH_UP_BLIND, REFILL, SAME_ID, STREAM_WENT_BACK};
use crate::journal::purge::Removal;
use crate::journal::record::{covers, empty_page, last_row_entry, lost_last_event};
use crate::journal::unfinished_repair;
use crate::journal::{
    EntryOrigin, Head, Journal, JournalChange, JournalEntry, JournalReader, JournaledStream, Originals, StreamState,
    find_holes,
};
use crate::{BrokerView, Checkpoint, DeadLetters, IdSet, OutboundMessage, Placement, Sink, StoredEvent, StreamMark};

/// What became of the lost events.
#[derive(Debug, Default)]
pub struct Republication {
    /// The events that have a row and are still missing: NATS has rejected their ids, or they are in an earlier hole.
    pub not_stored: u64,
    /// The events that are stored ahead of their predecessors.
    pub out_of_order: u64,
    /// The events that the stream's limits have removed again.
    pub evicted: u64,
    /// The events that cannot be rebuilt, because the outbox has no row for them.
    pub without_row: u64,
    published: u64,
    /// Where the events are stored now.
    sequences: NewSequences,
    /// The lowest sequence of an event that stays ahead of its predecessors.
    first_out_of_order: Option<u64>,
    /// The stream before the repair. `None` if it had lost nothing.
    before: Option<StreamState>,
    journal_end: u64,
}

impl Republication {
    /// Returns the new sequence that corresponds to an old ack floor: the last one before which only acknowledged
    /// events are stored. `None` if no acknowledged event was published again.
    #[must_use]
    pub fn new_ack_floor(&self, old: u64) -> Option<u64> {
        let floor = self.sequences.at_or_before(old)?;
        Some(self.first_out_of_order.map_or(floor, |first| floor.min(first - 1)))
    }
}

impl<K: Sink, O: Originals> Refill<'_, K, O> {
    /// Publishes the events that the stream has lost since `checkpoint` was saved. `block_reason` says why a refill was
    /// not possible. No other relay may publish meanwhile. The inner error says why the loss remains; otherwise,
    /// [`finish_republishing`](Self::finish_republishing) has to follow.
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
    ) -> Result<Result<Republication, RefillBlockReason>, Fault> {
        // Step 1. The last known state of the stream is in the checkpoint, or was saved when a dead letter (an event
        // that was set aside) was published later.
        let dead_letters = broker.dead_letters();
        let dead_letter_mark = if dead_letters.went_back().await? { None } else { dead_letters.published().await? };
        let last_known = StreamMark::latest(checkpoint.stream.as_ref(), dead_letter_mark.as_ref());
        let BrokerComparison { now: current_mark, loss, .. } =
            BrokerComparison::of(broker, last_known.as_ref()).await?;
        let Some(head) = self.journal.head().await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
        let has_loss = loss.is_some()
            || checkpoint.has_gap(Cause::StreamWentBack)
            || lost_end(self.journal, self.stream, (last_known.as_ref(), current_mark.event), now).await?.is_some();
        let state = self.stream.state().await?;
        if has_loss && state.removes_consumed {
            return Err(consumed_or_lost(self.journal, &head, &state.name).await?);
        }
        if head.stream != current_mark.stream {
            return Ok(Err(RefillBlockReason::NoJournal));
        }
        if !has_loss {
            return Ok(Ok(Republication::default()));
        }
        let last_entry = last_row_entry(self.journal, &head).await?;
        if !covers(&head, last_entry.as_ref(), checkpoint.stream.as_ref(), checkpoint.confirmed.lsn) {
            return Ok(Err(RefillBlockReason::NotCovered(head.end + 1)));
        }
        if policy == RefillPolicy::None {
            return Ok(Err(block_reason));
        }

        // Step 2. An interrupted repair has stored where the loss began. Take the earlier of the two starts, since the
        // stream may have lost even older events since.
        let present = PresentEvents::read((self.journal, &head), (self.stream, &state), checkpoint).await?;
        let found_now = present.first_lost((self.journal, &head), &state, now).await?;
        let Some(first) = found_now.into_iter().chain(head.lost_from).min() else { return Ok(Err(block_reason)) };
        if let Some(missing) = self.journal.last_missing(head.end).await?.filter(|missing| *missing.end() >= first) {
            return Ok(Err(RefillBlockReason::NotCovered(*missing.end())));
        }

        // Step 3. The journal becomes record-only: it still lists the events, but no longer their present sequences. It
        // cannot find holes after that, so count the holes before `first` now.
        let mut done = Republication { before: Some(state.clone()), journal_end: head.end, ..Republication::default() };
        if let Some(holes) = find_holes(self.journal, self.stream, now).await? {
            done.not_stored = holes.count_before(first);
            warn_of_older_events(&holes.stream, done.not_stored, first);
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
        self.publish_missing((&head, first), &present, &mut done, on_progress).await?;
        let after = self.stream.state().await?;
        if after.is_full {
            done.evicted = done.sequences.count_before(after.first);
        }
        done.report(&state.name);
        Ok(Ok(done))
    }

    /// Records that the lost events are published, so that the relay can continue. The inner error says what else is
    /// lost.
    ///
    /// # Errors
    ///
    /// A fault of a server, after which the whole repair can be repeated.
    pub async fn finish_republishing(
        &mut self,
        (broker, checkpoint): (&impl BrokerView, &Checkpoint),
        done: &Republication,
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let Some(before) = &done.before else { return Ok(Ok(())) };
        let mark = broker.stream().await?;
        if mark.created != before.created || self.stream.state().await?.servers != before.servers {
            return Err(Fault::new(REFILL, "NATS restarted during the repair, and may have lost messages again"));
        }
        // Extend the journal to the stream's new end. The page is empty, because these events already have entries.
        if done.journal_end < mark.last_sequence {
            self.journal.add(&empty_page(done.journal_end + 1, mark.last_sequence), &mark.created).await?;
        }
        // If NATS has lost dead letters, too, a catch-up from the tables must follow and publish their events again.
        let dead_letters = broker.dead_letters();
        let lost_dead_letters = dead_letters.went_back().await?;
        if !lost_dead_letters && dead_letters.published().await?.is_some() {
            dead_letters.set_published(&mark).await?;
        }
        let closes_gap = checkpoint.has_gap(Cause::StreamWentBack) && !lost_dead_letters;
        let closed_gap = if closes_gap { checkpoint.gap.clone() } else { None };
        self.journal.change(JournalChange::Republished { mark, servers: before.servers.clone(), closed_gap }).await?;
        Ok(if lost_dead_letters { Err(RefillBlockReason::DeadLettersAreLost) } else { Ok(()) })
    }

    /// Closes the gap of a stream that removes consumed messages, without publishing anything. The journal keeps its
    /// entries, so that a catch-up still knows which rows were never published.
    ///
    /// # Errors
    ///
    /// A fault of a server, after which the call can be repeated.
    pub async fn give_up_lost(
        &mut self,
        servers: (&impl BrokerView, &Checkpoint),
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let Some(head) = self.journal.head().await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
        let state = self.stream.state().await?;
        let (stream, created) = (state.name.clone(), state.created.clone());
        self.journal.change(JournalChange::RecordOnly { stream, created, lost_from: None }).await?;
        let done = Republication { before: Some(state), journal_end: head.end, ..Republication::default() };
        self.finish_republishing(servers, &done).await
    }

    /// Stores the events from the entry `first` on in their order, and then those that the journal does not have yet.
    async fn publish_missing(
        &mut self,
        (head, first): (&Head, u64),
        present: &PresentEvents,
        done: &mut Republication,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<(), Fault> {
        for original in &present.superseded {
            self.delete_original(*original, done).await?;
        }
        let mut seen = IdSet::default();
        // The sink numbers its messages with tokens, which begin at 0 each time it is opened.
        let mut token = None;
        let mut reader = JournalReader::for_refill(self.journal, head.plan.clone(), first..=head.reach());
        // An entry without an id is an event of another relay.
        let is_wanted = |entry: &JournalEntry| !entry.id.is_empty() && !head.is_deleted(entry.sequence);
        let total = (head.reach() + 1).saturating_sub(first);
        while let Some((entry, message)) = reader.next_message(&mut self.originals, &is_wanted).await? {
            on_progress(RefillProgress { done: entry.sequence - first, total });
            let key = present.key(&entry);
            if seen.contains(&key) {
                continue;
            }
            seen.insert(key);
            let stored = match (present.sequence_of(&entry), message) {
                // A record-only journal is in commit order, which the stream never had.
                (Some(_), _) if !present.is_exact => None,
                (Some(sequence), _) => self.put_in_order(sequence, done).await?,
                (None, Some(message)) => self.publish(&entry, message, &mut token, done).await?,
                (None, None) => {
                    done.without_row += 1;
                    None
                }
            };
            if let Some(new) = stored {
                done.sequences.push(entry.sequence, new);
            }
        }
        if reader.reached() < head.end {
            let what = format!(
                "cannot republish the lost events: the journal's page for entry {} is damaged",
                reader.reached() + 1
            );
            return Err(Fault::acting(REFILL, Action::Halt, what));
        }
        for sequence in present.in_flight() {
            if let Some(new) = self.put_in_order(sequence, done).await? {
                done.sequences.push(u64::MAX, new);
            }
        }
        Ok(())
    }

    /// Publishes one event, and returns its sequence if it is stored.
    ///
    /// Only one message is in flight at a time. On a stream with other publishers, that is the only way to keep the
    /// order that works on every NATS version.
    async fn publish(
        &mut self,
        entry: &JournalEntry,
        message: OutboundMessage,
        next_token: &mut Option<u64>,
        done: &mut Republication,
    ) -> Result<Option<u64>, Fault> {
        if next_token.is_none() {
            open(&mut self.sink).await?;
        }
        let token = next_token.take().unwrap_or(0);
        let ack = async {
            self.sink.send(token, &Arc::new(message), Placement::ALONE).await?;
            self.sink.flush().await?;
            self.sink.ack().await.map_err(|rejection| rejection.fault)
        };
        match ack.await {
            Ok(ack) => {
                *next_token = Some(token + 1);
                // A duplicate shows only that NATS remembers the id. But it may be a late message of an earlier attempt.
                let is_this = |found: JournalEntry| found.is_same_event(entry);
                if !ack.duplicate || self.stream.entry_at(ack.sequence).await?.flatten().is_some_and(is_this) {
                    done.published += 1;
                    return self.put_in_order(ack.sequence, done).await;
                }
            }
            // Another publisher has used the id since the loss. A sink must be reopened after a rejection.
            Err(fault) if fault.code == SAME_ID => {}
            Err(fault) => return Err(explain_rejection(entry, fault)),
        }
        done.not_stored += 1;
        Ok(None)
    }

    /// Moves a stored event to the stream's end if one of its predecessors is stored after it. Returns its sequence,
    /// unless it stays out of order.
    async fn put_in_order(&mut self, sequence: u64, done: &mut Republication) -> Result<Option<u64>, Fault> {
        if sequence > done.sequences.last() {
            return Ok(Some(sequence));
        }
        let copy = self.stream.copy_to_end(sequence).await?;
        if copy.is_some() {
            self.delete_original(sequence, done).await?;
        } else {
            done.out_of_order += 1;
            done.first_out_of_order = Some(done.first_out_of_order.map_or(sequence, |first| first.min(sequence)));
        }
        Ok(copy)
    }

    /// Deletes an event that has a copy. If that fails although NATS responds, the event counts as out of order.
    async fn delete_original(&mut self, sequence: u64, done: &mut Republication) -> Result<(), Fault> {
        let Err(fault) = self.stream.remove(Removal::Messages(vec![sequence])).await else { return Ok(()) };
        if self.stream.entry_at(sequence).await?.is_some() {
            warn!(code = %REFILL, sequence, error = fault.summary(), "an event stays ahead of its predecessors");
            done.out_of_order += 1;
        }
        Ok(())
    }
}

impl Republication {
    fn report(&self, stream: &str) {
        let Self { published, without_row, not_stored, .. } = *self;
        info!(stream, events = published, "published {} again, at new sequences", counted(published, "lost event"));
        if without_row > 0 {
            warn!(
                code = %STREAM_WENT_BACK, stream, not_restored = without_row,
                "{} cannot be restored: their rows were deleted, or they never had one",
                counted(without_row, "lost event")
            );
        }
        if not_stored > 0 {
            warn!(
                code = %STREAM_WENT_BACK, stream, not_stored,
                "the stream still lacks {}; if consumers lack them, publish copies with waljet replay",
                counted(not_stored, "event")
            );
        }
    }
}

fn warn_of_older_events(stream: &str, events: u64, before: u64) {
    if events > 0 {
        warn!(
            code = %STREAM_WENT_BACK, stream, not_restored = events,
            "the stream also lacks {events} of the events before sequence {before}; they are not restored, because \
             somebody may have deleted them"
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
        Some(_) if state.sharing.stores_foreign_messages => {
            Ok(find_holes(journal, stream, now).await?.and_then(|holes| holes.as_lost_end(tail)))
        }
        _ => Ok(None),
    }
}

/// Returns the fault for a stream that has lost messages, and also removes those that were consumed.
///
/// # Errors
///
/// Any fault of the database.
pub async fn consumed_or_lost(journal: &dyn Journal, head: &Head, stream: &str) -> Result<Fault, Fault> {
    let mut reader = JournalReader::new(journal, None, head.floor..=head.end);
    // The hint suggests a replay from the oldest event that has an outbox row.
    let mut oldest = None;
    while let (None, Some(entries)) = (&oldest, reader.next_entries().await?) {
        oldest = entries.into_iter().find(|entry| entry.origin == EntryOrigin::Row);
    }
    let what = format!(
        "stream {stream:?} has lost messages, and it also removes consumed ones, so waljet cannot tell lost events from \
         consumed events"
    );
    let hint = match oldest {
        Some(oldest) => hint!(
            "publish copies of all events in the journal, including consumed ones, or add --since TIME if you know when \
             consumers last received one: {}; then continue with {}",
            command(format!("replay --from-lsn {} --keep-ids --yes", oldest.position)),
            AcceptGap
        ),
        None => hint!("the journal has no event of the last 7 days; continue with {}", AcceptGap),
    };
    Ok(Fault::new(CATCH_UP_BLIND, what).hint(hint).asking_for(AcceptGap))
}

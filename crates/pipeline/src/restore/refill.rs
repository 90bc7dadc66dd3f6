//! *Refill*: restores the messages that a stream has lost, each at its old sequence. The content comes from the outbox,
//! and the order from the *journal*, the index of published events. The journal's *head* says that it covers the
//! sequences from `floor` to `end`. Its *plan* has entries beyond that, written before their messages were sent.
//!
//! A refill keeps no state: it always continues after the stream's last sequence. So it can be killed at any moment,
//! and the stream can lose messages again meanwhile. Each attempt runs two futures: the *walk* reads the journal and
//! decides for each sequence whether it gets a message, and the *publisher* sends these messages. A stream is *shared*
//! if it also has messages of other publishers.
//!
//! Up to the checkpoint (the relay's saved position), only the journal knows the order, so a sequence whose event is
//! gone stays empty. After the checkpoint, the source has the events, too. There the refill ends at the first sequence
//! that it cannot fill.

mod walk;

use std::fmt;

use tokio::sync::mpsc;
use tracing::warn;
use waljet_event::Timestamp;
use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};

use self::walk::Walk;
use super::Remains;
use super::publisher::{Interruption, RefillPublisher, open};
use super::room::{Room, first_unexpired};
use crate::Sink;
use crate::error::REFILL;
use crate::journal::comparison::{Relation, compare, valid_plan};
use crate::journal::{
    Cache, Copies, Head, Journal, JournalChange, JournalReader, JournaledStream, Originals, StreamState, removals,
};

/// How many batches of messages can wait for the publisher.
const BATCHES: usize = 8;
/// The most sequences that are skipped at the beginning of a shared stream. Each takes two requests, since a purge
/// could remove a message that another publisher has just stored.
const MAX_SKIPPED_IN_SHARED: u64 = 100_000;

/// Restores the lost messages of a stream.
#[derive(Debug)]
pub struct Refill<'a, K, O> {
    /// The journal.
    pub journal: &'a dyn Journal,
    /// The stream.
    pub stream: &'a dyn JournaledStream,
    /// The sink that publishes to the stream.
    pub sink: K,
    /// The rows and the dead letters.
    pub originals: O,
    /// If the stream is a cache, it gets only the newest events.
    pub cache: Option<Cache>,
}

/// What the operator allows a refill to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefillPolicy {
    /// The refill may only restore the newest messages, and only if all their rows exist.
    None,
    /// The refill may also fill a new stream, and leave the sequences of missing events empty.
    Given,
    /// Like `Given`, and the server belongs to this process, so no other relay can have published to the stream.
    OwnBroker,
}

/// How far a refill must get, and what it may do on the way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RefillOptions {
    /// The last sequence of the checkpoint.
    pub(crate) confirmed: u64,
    pub(crate) policy: RefillPolicy,
    /// Whether this is a standby's spare stream, while another relay publishes and writes the journal.
    pub(crate) stands_by: bool,
    /// The current time, for the age of the events.
    pub(crate) now: Timestamp,
}

/// How far a refill has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RefillProgress {
    /// The sequences that it has filled, or left empty.
    pub done: u64,
    /// The sequences that the stream has lost.
    pub total: u64,
}

/// The result of a refill that has reached the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Refilled {
    /// The name of the stream.
    pub(crate) stream: String,
    /// When the stream was created.
    pub(crate) created: String,
    /// Whether anything had to be done.
    pub(crate) has_changed: bool,
    /// The events that were stored again.
    pub(crate) events: u64,
    /// The sequences that stay empty although nobody had deleted their messages.
    pub(crate) missing: u64,
    /// Those of them that had an event of this relay, whose row is gone.
    pub(crate) without_row: u64,
    /// The events whose subject or headers are not what they were.
    pub(crate) different: u64,
}

/// Why a refill cannot reach the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefillBlockReason {
    /// There is no journal of this stream, or the stream allows none.
    NoJournal,
    /// The stream is new, and the operator has not said that it is the right one.
    NewStream,
    /// This number of lost messages have no row, and the operator has not agreed to continue without them.
    MissingRows(u64),
    /// The journal has no page for this sequence.
    NotCovered(u64),
    /// The message at this sequence has no row, and may have come from another relay, which has to store it again.
    MayBeOfAnotherRelay(u64),
    /// Other messages have got sequences of the journal, or nothing in the stream rules that out.
    SequencesAreUsed,
    /// The stream is refilled, but NATS has also lost dead letters.
    DeadLettersAreLost,
    /// The stream's settings allow no refill, or the journal only records the events.
    RecordOnly,
    /// The lost sequences cannot be used again without a risk for the messages of other publishers.
    StreamIsShared,
}

impl RefillBlockReason {
    /// Returns whether the lost events can be [published at new sequences](Refill::republish) instead.
    #[must_use]
    pub fn allows_new_sequences(self) -> bool {
        matches!(self, Self::RecordOnly | Self::StreamIsShared | Self::SequencesAreUsed | Self::MayBeOfAnotherRelay(_))
    }
}

impl fmt::Display for RefillBlockReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoJournal => f.write_str("the relay has no journal of this stream"),
            Self::NewStream => {
                f.write_str("the stream is new, so this may be the wrong server, or a copy of the database")
            }
            Self::MissingRows(count) => write!(f, "the outbox has no rows for {count} of the lost messages"),
            Self::NotCovered(sequence) => {
                write!(f, "the journal of published events has no entry for message {sequence}")
            }
            Self::MayBeOfAnotherRelay(sequence) => {
                write!(f, "the outbox has no row for message {sequence}, which another relay may have published")
            }
            Self::SequencesAreUsed => f.write_str("other messages may have taken the sequences of the lost ones"),
            Self::DeadLettersAreLost => f.write_str("NATS has lost dead letters, too, which the journal does not have"),
            Self::RecordOnly => {
                f.write_str("the journal only records which events were published, and not their sequences")
            }
            Self::StreamIsShared => {
                f.write_str("restoring the old sequences would require removing messages of other publishers")
            }
        }
    }
}

impl<K: Sink, O: Originals> Refill<'_, K, O> {
    /// Refills the stream, and begins again after a rejected message. The inner error says why the refill cannot reach
    /// the checkpoint; some messages may have been stored by then.
    ///
    /// # Errors
    ///
    /// A fault of a server. The refill can then be repeated.
    pub(crate) async fn run(
        &mut self,
        options: RefillOptions,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<Refilled, RefillBlockReason>, Fault> {
        self.sink.keep_total_order();
        // The stream's requests use the sink's connection.
        open(&mut self.sink).await?;
        let mut refilled = Refilled::default();
        // The sequence at which the last attempt failed, and the number of failures there.
        let mut last_rejection = None;
        let mut measured = self.cache.is_some().then_some(Room::AllHeaders);
        loop {
            let Some(head) = self.journal.head().await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
            self.stream.remove_fillers().await?;
            let state = self.stream.state().await?;
            let is_new = match self.check_refillable(&head, &state, options).await? {
                Ok(is_new) => is_new,
                Err(block_reason) => return Ok(Err(block_reason)),
            };
            if head.stream != state.name && !options.stands_by {
                self.journal.change(JournalChange::Rename(state.name.clone())).await?;
            }
            if let Some(reason) = obstacle_of_sharing((self.journal, &head), (self.stream, &state), options.now).await?
            {
                return Ok(Err(reason));
            }
            let room = match measured {
                Some(room) => room,
                None => *measured.insert(self.make_room(&head, &state, options.now).await?),
            };
            refilled.has_changed |= head.created != state.created || head.reach() > state.last;
            (refilled.stream, refilled.created) = (state.name.clone(), state.created.clone());
            // One rejection may be caused by a late message of an earlier attempt. After two at the same sequence, the
            // message itself is the cause, so the next attempt treats it as missing.
            let attempts =
                last_rejection.filter(|(sequence, _)| *sequence == state.last + 1).map_or(0, |(_, attempts)| attempts);
            let unstorable = (attempts >= 2).then_some(state.last + 1);
            // A message that is too large now needs an operator to raise the limit again, with two exceptions. The
            // limits of a built-in server never change, so there the row was edited. And an event that was only
            // planned may never have fitted; the relay will make it a dead letter.
            let needs_former_limit =
                |sequence| options.policy != RefillPolicy::OwnBroker && sequence <= head.end.max(options.confirmed);
            let attempt = Attempt { options, is_new, unstorable, room };
            match self.attempt((&head, &state), attempt, &mut refilled, on_progress).await {
                Ok(ended) => return Ok(ended.map(|()| refilled)),
                Err(Interruption::Fault(fault)) => return Err(fault),
                Err(Interruption::TooLarge(sequence, fault)) if needs_former_limit(sequence) => return Err(*fault),
                Err(_) if unstorable.is_some() && attempts > 2 => {
                    return Err(Fault::new(
                        REFILL,
                        format!("stream {:?} rejects the next message to be restored", state.name),
                    ));
                }
                Err(_) => last_rejection = Some((state.last + 1, attempts + 1)),
            }
        }
    }

    /// Stores the events up to the sequence `confirmed` in a spare stream, to which no relay publishes yet. It changes
    /// nothing in the database. The inner error says why no refill is possible.
    ///
    /// # Errors
    ///
    /// A fault of a server. The call can then be repeated.
    pub async fn fill_spare(
        &mut self,
        (confirmed, now): (u64, Timestamp),
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let options = RefillOptions { confirmed, policy: RefillPolicy::OwnBroker, stands_by: true, now };
        Ok(self.run(options, on_progress).await?.map(drop))
    }

    /// Finds out which headers fit into the stream, and tells the sink.
    async fn make_room(&mut self, head: &Head, state: &StreamState, now: Timestamp) -> Result<Room, Fault> {
        let room = Box::pin(Room::measure((self.journal, head), state, &mut self.originals, now)).await?;
        if room == Room::NoHeader {
            self.sink.omit_fencing_header();
        }
        Ok(room)
    }

    /// Checks whether the stream can be refilled. The inner result is `true` for a recreated stream, `false` for the
    /// journal's own one, or the reason why neither applies.
    async fn check_refillable(
        &self,
        head: &Head,
        state: &StreamState,
        options: RefillOptions,
    ) -> Result<Result<bool, RefillBlockReason>, Fault> {
        let or_no_journal = |reason| if head.stream == state.name { reason } else { RefillBlockReason::NoJournal };
        // Under any name, such a stream must not be left to a catch-up, which would publish its consumed events again.
        if state.removes_consumed {
            return Ok(Err(RefillBlockReason::RecordOnly));
        }
        if head.is_record_only || state.unsuitable.is_some() {
            return Ok(Err(or_no_journal(RefillBlockReason::RecordOnly)));
        }
        Ok(match compare(self.journal, head, self.stream, state).await? {
            Relation::Same => Ok(false),
            Relation::New if options.policy != RefillPolicy::None => Ok(true),
            Relation::New => Err(RefillBlockReason::NewStream),
            Relation::Other => Err(or_no_journal(RefillBlockReason::SequencesAreUsed)),
        })
    }

    /// Makes one attempt: updates the journal and the stream's metadata, and then runs the walk, which decides about
    /// each sequence, together with the publisher. Adds the counts to `refilled`.
    async fn attempt(
        &mut self,
        (head, state): (&Head, &StreamState),
        attempt: Attempt,
        refilled: &mut Refilled,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<(), RefillBlockReason>, Interruption> {
        // On a standby, the journal belongs to the active relay, and is only read.
        let writes_journal = !attempt.options.stands_by;
        let plan = if writes_journal { valid_plan(head, self.stream, state).await? } else { None };
        let journaled = if writes_journal { plan.as_ref().map_or(head.end, |plan| plan.last()) } else { 0 };
        let end = journaled.max(attempt.options.confirmed);
        // Do not restore messages that the stream's age limit would have removed by now.
        let floor = first_unexpired(self.journal, head, state, attempt.options.now).await?;
        if attempt.is_new {
            // If the journal lacks pages, leave the new stream untouched: a catch-up from the tables has to fill it.
            if let Some(missing) = self.journal.last_missing(head.end).await?.filter(|missing| *missing.end() >= floor)
            {
                return Ok(Err(RefillBlockReason::NotCovered(*missing.end())));
            }
            self.announce(head, state, attempt.options.confirmed).await;
        }
        if writes_journal && (end > state.last || head.created != state.created) {
            self.journal.change(JournalChange::Continue(state.created.clone(), end)).await?;
        }
        self.announce_copies(head, state, attempt.options).await?;
        let state = &Box::pin(self.skip_older(head, (floor, state), attempt.options)).await?;
        let (steps, step_receiver) = mpsc::channel(BATCHES);
        let mut walk = Walk::new(head, (floor, state), attempt, steps);
        // Progress is counted from the sequence before the first one to restore.
        let first = if state.is_empty() { state.last.max(floor - 1) } else { state.last };
        let report_progress = |reached: u64| {
            on_progress(RefillProgress { done: reached.saturating_sub(first), total: end.saturating_sub(first) });
        };
        let mut publisher = RefillPublisher::new(&mut self.sink, self.stream, state.last, state.is_empty());
        publisher.journal = writes_journal.then_some((self.journal, refill_gap(attempt.options.confirmed)));
        let walked = async { Ok(walk.run(self.journal, &mut self.originals, plan, end).await?) };
        let ended = tokio::try_join!(walked, publisher.run(step_receiver, report_progress));
        if matches!(ended, Err(Interruption::NotStored | Interruption::TooLarge(..))) {
            // The walk's counts include steps that were never executed, so take the publisher's. The next attempt
            // counts from the stream's end.
            refilled.events += publisher.stored_up_to(self.stream.state().await?.last);
            refilled.missing += publisher.missing;
        }
        let (block_reason, ()) = ended?;
        refilled.events += walk.counts.events;
        refilled.missing += walk.counts.missing;
        refilled.without_row += walk.counts.without_row;
        refilled.different += walk.counts.different;
        if let Some(block_reason) = block_reason {
            return Ok(Err(block_reason));
        }
        // Cut the journal where the refill ended. The source resends the later events, which may get other sequences.
        if writes_journal && walk.reached() < head.reach() {
            let last = walk.reached();
            // Cutting removes whole pages. The part of the last page (or of the plan) up to `last` is still correct,
            // so keep it as the plan.
            let partial_page =
                if last < head.end { self.journal.pages(last, 0).await?.pop() } else { head.plan.clone() };
            self.journal.change(JournalChange::CutAfter(last, partial_page.and_then(|page| page.up_to(last)))).await?;
        }
        Ok(Ok(()))
    }

    /// Advances the start of a cache past the events that will not be refilled. Returns the new state of the stream.
    async fn skip_older(
        &mut self,
        head: &Head,
        (floor, state): (u64, &StreamState),
        options: RefillOptions,
    ) -> Result<StreamState, Fault> {
        let (lost, spare) = (floor.max(state.last + 1)..=head.end, options.stands_by.then_some(state));
        if let Some(cache) = &self.cache
            && let Some(first) = cache.first_to_fill((self.journal, &mut self.originals), lost, spare).await?
            && first > floor.max(state.first)
        {
            self.stream.begin_at(first).await?;
            return self.stream.state().await;
        }
        Ok(state.clone())
    }

    /// Tells readers which of the sequences that stay empty had only replayed copies. The empty name stands for an
    /// unknown replay.
    async fn announce_copies(&self, head: &Head, state: &StreamState, options: RefillOptions) -> Result<(), Fault> {
        let mut copies = head.copies.clone();
        // An older journal did not record copies, so assume that deleted sequences without an event held some. That
        // is safe only on the relay's own server: elsewhere they may have held another publisher's messages.
        if options.policy == RefillPolicy::OwnBroker {
            let unnamed = removals::without_entries(self.journal, head).await?;
            if !unnamed.is_empty() && !options.stands_by {
                self.journal.change(JournalChange::Copies(Copies::from([(String::new(), unnamed.clone())]))).await?;
            }
            copies.entry(String::new()).or_default().extend(unnamed);
        }
        if copies.values().flatten().any(|range| *range.end() > state.last)
            && let Err(fault) = self.stream.announce_copies(&copies).await
        {
            let hint = "a reader that has not passed these sequences will report missing events and stop, unless it \
                has access to the journal in PostgreSQL";
            warn!(code = %REFILL, error = fault.summary(), hint, "could not record in the stream which empty sequences \
                held only replayed copies");
        }
        Ok(())
    }

    /// Tells readers that a new stream continues the lost one, unless `waljet init` has done so.
    async fn announce(&self, head: &Head, state: &StreamState, until: u64) {
        if state.history != head.history
            && let Err(fault) = self.stream.announce(Some((&head.history, until))).await
        {
            let hint = hint!(
                "a reader whose last event has expired will stop; to prevent that, let {} create the stream",
                Init
            );
            warn!(
                code = %REFILL,
                error = fault.summary(),
                hint = %hint.printed(),
                "the new stream could not be marked as the successor of the lost one"
            );
        }
    }
}

/// Returns the name under which a refill up to the sequence `confirmed` records the messages that it gives up.
#[must_use]
pub fn refill_gap(confirmed: u64) -> String {
    format!("not-refilled-{confirmed}")
}

/// The parameters of one attempt.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    options: RefillOptions,
    /// Whether the stream was recreated, and has none of the journal's sequences yet.
    is_new: bool,
    /// A sequence whose message the stream rejects.
    unstorable: Option<u64>,
    room: Room,
}

/// Returns whether a repair can give the lost events of a stream their old sequences.
///
/// # Errors
///
/// Any fault of a server.
pub async fn can_refill(
    journal: &dyn Journal,
    head: &Head,
    stream: &dyn JournaledStream,
    now: Timestamp,
) -> Result<bool, Fault> {
    let state = stream.state().await?;
    if head.is_record_only
        || state.unsuitable.is_some()
        || compare(journal, head, stream, &state).await? == Relation::Other
        || obstacle_of_sharing((journal, head), (stream, &state), now).await?.is_some()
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

/// Returns what prevents the refill of a stream that has other publishers.
async fn obstacle_of_sharing(
    (journal, head): (&dyn Journal, &Head),
    (stream, state): (&dyn JournaledStream, &StreamState),
    now: Timestamp,
) -> Result<Option<RefillBlockReason>, Fault> {
    if !state.sharing.stores_foreign_messages {
        return Ok(None);
    }
    let is_replaced = head.created != state.created;
    let Remains { intact_to, tail, .. } = Remains::read((journal, head), (stream, state), is_replaced).await?;
    // An event that was in flight during the loss has taken the sequence of another publisher's message.
    if state.last < head.end && tail.is_some_and(|tail| tail.sequence > intact_to) {
        return Ok(Some(RefillBlockReason::SequencesAreUsed));
    }
    // Too many sequences would have to be skipped one by one, or the newest events are lost but their sequences are
    // used up.
    let skips_many = state.is_empty() && head.floor > state.last + MAX_SKIPPED_IN_SHARED;
    let holes = removals::find_holes(journal, stream, now).await?;
    let is_blocked = skips_many || holes.is_some_and(|holes| holes.as_lost_end(tail).is_some());
    Ok(is_blocked.then_some(RefillBlockReason::StreamIsShared))
}

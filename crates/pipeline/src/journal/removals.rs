//! Distinguishes messages that were removed on purpose from messages that NATS has lost.
//!
//! After a power cut, nats-server can keep its last sequence, and show the lost messages as deleted. So an absent
//! message counts as removed only with evidence: a limit of the stream, a note in the journal, or a server that has not
//! restarted since the message was last seen. Any other absence is a *hole* (silent data loss). The journal keeps the
//! entries of a hole until an operator decides.
//!
//! The *journal* is the index of published events in PostgreSQL, stored in *pages*. Its *head* holds its metadata: the
//! `floor` (its first sequence), the known deletions and holes, and the run of NATS at the last search for holes.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::warn;
use waljet_event::Timestamp;
use waljet_fault::Remedy::{AcceptGap, ReplaceStream};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};

use super::commit_order::MAX_OVERTAKEN;
use super::floor::{READ_BYTES, first_younger};
use super::{
    EntryOrigin, Head, Journal, JournalChange, JournalEntry, JournalPage, JournaledStream, PageSource, Resume,
    StreamState, sequences,
};
use crate::StoredEvent;
use crate::diagnosis::stream_went_back;
use crate::error::JOURNAL;

/// The maximum number of deleted messages that NATS lists in one response. For more, the whole stream must be scanned.
pub const LISTED: u64 = 50_000;

/// How far the NATS clock may be ahead of the relay's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The events that a stream lacks without a known reason. Scripts rely on the member names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Holes {
    /// The name of the stream.
    pub stream: String,
    /// How many events are missing.
    pub events: u64,
    /// The sequence of the first one.
    pub first_sequence: u64,
    /// The sequence of the last one.
    pub last_sequence: u64,
    /// How to repair or accept the holes, with the flags of the process that found them.
    #[serde(default)]
    pub hint: Hint,
    /// Whether the stream also has messages of others, and so must not be replaced.
    #[serde(skip)]
    pub is_in_shared_stream: bool,
    #[serde(skip)]
    sequences: Vec<RangeInclusive<u64>>,
}

impl Holes {
    pub(super) fn of(state: &StreamState, ranges: &[RangeInclusive<u64>]) -> Option<Self> {
        let (first_sequence, last_sequence) = (*ranges.first()?.start(), *ranges.last()?.end());
        let (stream, is_in_shared_stream) = (state.name.clone(), state.sharing.stores_foreign_messages);
        let hint = if is_in_shared_stream {
            hint!(
                "run {} to see whether the events can be restored; if they cannot and consumers need them, publish \
                 copies with {}; then continue with {}",
                command("repair"),
                command("replay --since TIME --yes"),
                AcceptGap
            )
        } else {
            hint!(
                "if NATS has lost the events, {}; to continue without them instead, because nobody needs them or they \
                 were removed on purpose, run: {}",
                how_to_replace(),
                AcceptGap
            )
        };
        let (events, sequences) = (sequences::count(ranges), ranges.to_vec());
        Some(Self { stream, events, first_sequence, last_sequence, hint, is_in_shared_stream, sequences })
    }

    /// Describes the holes as a fault.
    #[must_use]
    pub fn into_fault(self) -> Fault {
        let remedy = if self.is_in_shared_stream { AcceptGap } else { ReplaceStream };
        Fault::new(JOURNAL, self.describe()).hint(self.hint).asking_for(remedy)
    }

    /// Returns a gap if the holes include the newest events of a shared stream, whose last remaining event is `tail`.
    /// Stopping there lets a repair publish them again in order, before the relay publishes anything newer.
    pub(crate) fn as_lost_end(&self, tail: Option<StoredEvent>) -> Option<Fault> {
        let is_at_end = tail.is_none_or(|tail| tail.sequence < self.last_sequence);
        (self.is_in_shared_stream && is_at_end).then(|| stream_went_back(self.describe()))
    }

    /// Returns how many of the missing events had a lower sequence.
    pub(crate) fn count_before(&self, sequence: u64) -> u64 {
        self.events - sequences::count(&sequences::after(&self.sequences, sequence.saturating_sub(1)))
    }

    /// Describes the holes as a fault without offering to accept them: a catch-up (publishing from the tables) would
    /// give their events second sequences.
    #[must_use]
    pub fn into_fault_of_catch_up(self) -> Fault {
        let holes = if self.is_in_shared_stream { self } else { Self { hint: how_to_replace(), ..self } };
        holes.into_fault()
    }

    /// Returns whether the relay may send one of the missing events again. Only the holes at the end are searched, as
    /// far back as events can overtake each other.
    pub(super) async fn are_sent_again(&self, journal: &dyn Journal, resume: Resume) -> Result<bool, Fault> {
        let Resume { from, has_open_dead_letters, .. } = resume;
        let is_sent_again = |JournalEntry { sequence, position, origin, .. }| {
            let follows = position.history == from.history && from.at_or_before(&position) && !position.is_from_table();
            // A crash can leave a dead letter open although it was published. It is then retried, whatever its position.
            let may_be_retried = has_open_dead_letters && origin != EntryOrigin::Row;
            (follows || may_be_retried) && sequences::contains(&self.sequences, sequence)
        };
        let mut next = self.last_sequence.saturating_sub(MAX_OVERTAKEN as u64);
        while let Some(first) = sequences::next(&self.sequences, next) {
            let pages = journal.pages(first, READ_BYTES).await?;
            if pages.iter().filter_map(JournalPage::entries).flatten().any(is_sent_again) {
                return Ok(true);
            }
            next = pages.last().map_or(u64::MAX, |page| page.last() + 1);
        }
        Ok(false)
    }

    /// Says what is missing.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { stream, events, first_sequence, last_sequence, .. } = self;
        format!(
            "stream {stream:?} lacks {events} of the events from sequence {first_sequence} to {last_sequence}: NATS \
             has lost them in a restart, or somebody has removed them while the relay was not connected"
        )
    }
}

fn how_to_replace() -> Hint {
    hint!(
        "restore the events by replacing the stream, which deletes its durable consumers and all messages without an \
         outbox row ({} lists them): stop the relay, and run: {}",
        command("repair"),
        ReplaceStream
    )
}

/// Looks for holes, also for those that no relay has seen yet. It changes nothing.
///
/// # Errors
///
/// Any fault of a server.
pub async fn find_holes(
    journal: &dyn Journal,
    stream: &dyn JournaledStream,
    now: Timestamp,
) -> Result<Option<Holes>, Fault> {
    let mut state = stream.state().await?;
    let Some(head) = head_of(journal, &state).await? else { return Ok(None) };
    let mut deleted = head.holes.clone();
    if has_restarted(&head, &state) {
        state = verified(stream, &state).await?;
        deleted = list_deleted(stream, &state, head.floor).await?;
    }
    let absences = Absences::examine(journal, (&head, &state), unrecorded(&head, &state, deleted), now).await?;
    Ok(Holes::of(&state, &absences.holes(&head, &state)))
}

/// Records that the operator accepts the loss of the events in the holes that [`find_holes`] has returned.
///
/// # Errors
///
/// Any fault of the database.
pub async fn accept_holes(journal: &dyn Journal, holes: Holes) -> Result<(), Fault> {
    let (gap, error) = (format!("holes-{}", holes.last_sequence), holes.describe());
    journal.change(JournalChange::GiveUp { gap, events: holes.events, sequences: holes.sequences }).await?;
    warn!(error, "gap accepted by the operator");
    Ok(())
}

/// Checks that a range, which was just read from a stream, has no hole.
///
/// # Errors
///
/// The range has a hole, or it has an empty sequence and no search for holes has run since a restart of NATS.
pub(super) async fn check_explained(
    journal: &dyn Journal,
    stream: &dyn JournaledStream,
    state: &StreamState,
    range: RangeInclusive<u64>,
) -> Result<(), Fault> {
    if range.is_empty() || state.first <= *range.start() && state.deleted == 0 {
        return Ok(());
    }
    // In a shared stream, a missing message without an entry may have been anybody's.
    let head = if state.sharing.stores_foreign_messages { None } else { head_of(journal, state).await? };
    let Some(head) = head.filter(|head| head.servers.is_some()) else { return Ok(()) };
    let is_in_range = |set: &[_]| sequences::next(set, *range.start()).is_some_and(|first| range.contains(&first));
    if has_restarted(&head, state)
        && is_in_range(&unrecorded(&head, state, list_deleted(stream, state, head.floor).await?))
    {
        return Err(Fault::new(JOURNAL, format!("stream {:?} lacks messages since its restart", state.name)));
    }
    let holes = sequences::without(&head.holes, &head.deleted);
    match Holes::of(state, &holes) {
        Some(found) if is_in_range(&holes) => Err(found.into_fault()),
        _ => Ok(()),
    }
}

/// Reads the head, if it describes this stream. Another stream, or one that ends below the floor, needs a refill first.
pub(super) async fn head_of(journal: &dyn Journal, state: &StreamState) -> Result<Option<Head>, Fault> {
    let is_of_stream = |head: &Head| head.created == state.created && head.floor <= state.last + 1;
    Ok(journal.head().await?.filter(|head| is_of_stream(head) && !head.is_record_only && state.unsuitable.is_none()))
}

/// Returns whether a server may have restarted since the last search for holes.
pub(super) fn has_restarted(head: &Head, state: &StreamState) -> bool {
    head.servers.as_ref() != Some(&state.servers)
}

/// Lists the deleted sequences from `floor` on. Fails if NATS has restarted or the stream was recreated since `state`.
pub(super) async fn list_deleted(
    stream: &dyn JournaledStream,
    state: &StreamState,
    floor: u64,
) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    if state.deleted == 0 || floor > state.last {
        return Ok(Vec::new());
    }
    let deleted = stream.deleted_from(floor).await?;
    ensure_same_run(state, stream.state().await?).map(|_| deleted)
}

/// Reads the [verified](JournaledStream::verified_state) state of a stream that has not restarted since this one.
pub(super) async fn verified(stream: &dyn JournaledStream, state: &StreamState) -> Result<StreamState, Fault> {
    ensure_same_run(state, stream.verified_state().await?)
}

/// Returns `later`, or fails if NATS has restarted or the stream was recreated since `state`.
fn ensure_same_run(state: &StreamState, later: StreamState) -> Result<StreamState, Fault> {
    if later.servers != state.servers || later.created != state.created {
        let what = format!("stream {:?} restarted while the relay was checking it for lost messages", state.name);
        return Err(Fault::new(JOURNAL, what));
    }
    Ok(later)
}

/// Returns the sequences that the stream lacks, and that the journal still considers present. They are before the
/// stream's first message, or in the `deleted` ranges that NATS reports.
pub(super) fn unrecorded(
    head: &Head,
    state: &StreamState,
    deleted: Vec<RangeInclusive<u64>>,
) -> Vec<RangeInclusive<u64>> {
    let absent = sequences::union(deleted.into_iter().chain([head.floor..=state.first - 1]));
    sequences::without(&sequences::after(&absent, head.floor - 1), &head.deleted)
}

/// The [`unrecorded`] sequences of a stream, and the evidence about them.
#[derive(Debug, Default)]
pub(super) struct Absences {
    pub(super) all: Vec<RangeInclusive<u64>>,
    /// Those that no limit of the stream explains. They are listed only if the stream can have holes.
    pub(super) beyond_limits: Vec<RangeInclusive<u64>>,
    /// The new ones among those at which the journal has an event of this relay. They are listed only after a restart.
    pub(super) with_own_events: Vec<RangeInclusive<u64>>,
}

impl Absences {
    pub(super) async fn examine(
        journal: &dyn Journal,
        (head, state): (&Head, &StreamState),
        all: Vec<RangeInclusive<u64>>,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        if all.is_empty() || head.holes.is_empty() && !has_restarted(head, state) {
            return Ok(Self { all, ..Self::default() });
        }
        let beyond_limits = sequences::after(&all, first_within_limits(journal, head, state, now).await? - 1);
        let new = if has_restarted(head, state) { sequences::without(&beyond_limits, &head.holes) } else { Vec::new() };
        Ok(Self { all, beyond_limits, with_own_events: sequences_with_own_events(journal, &new).await? })
    }

    /// Returns those that are holes.
    pub(super) fn holes(&self, head: &Head, state: &StreamState) -> Vec<RangeInclusive<u64>> {
        let new = sequences::without(&self.beyond_limits, &head.holes);
        // Known holes that are still absent remain holes. New absences count only after a restart.
        let mut holes = sequences::without(&self.beyond_limits, &new);
        if has_restarted(head, state) {
            holes.extend(self.with_own_events.iter().cloned());
            // Absences after the journal's end count, too: the relay may have lost power before it journaled those
            // events.
            if head.servers.is_some() && !state.sharing.stores_foreign_messages {
                holes.extend(sequences::after(&new, head.end));
            }
        }
        sequences::union(holes)
    }
}

/// Returns the first sequence whose absence the stream's limits of age, size and count do not explain.
pub(super) async fn first_within_limits(
    journal: &dyn Journal,
    head: &Head,
    state: &StreamState,
    now: Timestamp,
) -> Result<u64, Fault> {
    // Either a limit of size or count explains everything before the stream's first message, or nothing is absent
    // there.
    if state.is_full || state.first <= head.floor {
        return Ok(state.first);
    }
    let Some(max_age) = state.max_age else { return Ok(head.floor) };
    let first = first_younger(journal, head, max_age.saturating_sub(MAX_CLOCK_SKEW), now).await?;
    let all_have_expired = journal
        .pages(first, READ_BYTES)
        .await?
        .iter()
        .filter_map(JournalPage::entries)
        .flatten()
        .all(|entry| entry.sequence < first);
    Ok(if all_have_expired { state.first } else { first.min(state.first) })
}

/// Returns those of these sequences at which the journal has an event on the relay's subjects.
async fn sequences_with_own_events(
    journal: &dyn Journal,
    among: &[RangeInclusive<u64>],
) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    let (mut found, mut done) = (Vec::new(), 0);
    while let Some(from) = sequences::next(among, done + 1) {
        let pages = journal.pages(from, READ_BYTES).await?;
        let Some(last) = pages.last().map(JournalPage::last) else { break };
        let events = pages.iter().filter_map(JournalPage::entries).flatten().filter(|entry| !entry.id.is_empty());
        sequences::extend(&mut found, events.map(|entry| entry.sequence).filter(|at| sequences::contains(among, *at)));
        done = last;
    }
    Ok(found)
}

/// Returns the [deleted](Head::deleted) sequences that had no event when they were read back, and are not recorded as
/// replayed copies either.
pub(crate) async fn without_entries(journal: &dyn Journal, head: &Head) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    let among = sequences::without(&head.deleted, &sequences::union(head.copies.values().flatten().cloned()));
    let (mut found, mut next) = (Vec::new(), head.floor);
    while let Some(from) = sequences::next(&among, next) {
        let Some(page) = journal.pages(from, 0).await?.into_iter().next() else { break };
        next = page.last() + 1;
        let Some(entries) = page.entries().filter(|_| page.source() == PageSource::ReadBack) else { continue };
        let has_event = |at: &u64| entries.binary_search_by_key(at, |entry| entry.sequence).is_ok();
        sequences::extend(&mut found, page.range.filter(|at| sequences::contains(&among, *at) && !has_event(at)));
    }
    Ok(found)
}

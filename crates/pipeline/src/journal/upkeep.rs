//! Keeps the journal in step with what the stream removes, and builds the pages that it lacks.

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{debug, info, warn};
use waljet_event::Timestamp;
use waljet_fault::{Action, Fault};

use super::floor::{first_younger, raise_floor};
use super::recorder::PAGE;
use super::{
    Change, Head, Holes, Journal, JournaledStream, Mismatch, Recorder, Status, StreamState, removals, sequences,
};

/// How often the stream is looked at.
const EVERY: Duration = Duration::from_secs(3);
/// After so many looks, a relay checks whether its missing tables or privileges have come.
const LOOKS_UNTIL_RETRY: u32 = 5;
/// The broker lists up to so many deleted messages in one answer. For more, the whole stream has to be read.
pub const LISTED: u64 = 50_000;

/// What the last look has found. While the stream says the same, the database is not asked.
#[derive(Debug, Default)]
struct Known {
    state: Option<StreamState>,
    refilled_to: u64,
    /// Up to this sequence, the stream has no copies that the lane does not know.
    searched_to: u64,
    /// The stream's last sequence.
    end: u64,
    /// Whether the stream has failed to answer since then. A server behind the connected one may have restarted.
    was_away: bool,
    /// The events that the stream lacks without a known reason.
    holes: Vec<RangeInclusive<u64>>,
}

impl Recorder {
    /// Looks after the journal, beside the relay's work.
    pub(crate) async fn keep_up(&self, clock: fn() -> Timestamp) -> Infallible {
        let (mut known, mut has_warned) = (Known::default(), false);
        for look in (1..=LOOKS_UNTIL_RETRY).cycle() {
            if timeout(EVERY, self.is_attached.notified()).await.is_ok() {
                known.state = None;
            }
            let result = match self.status() {
                Status::On => self.look(&mut known, clock()).await,
                Status::Unavailable if look == LOOKS_UNTIL_RETRY => self.attach(Mismatch::IsAccepted).await,
                Status::Unavailable | Status::Off => continue,
            };
            match result {
                // A server that is away is reported by the parts that publish.
                Err(fault) if fault.action == Action::Retry => debug!(error = fault.summary(), "the journal waits"),
                Err(fault) if !std::mem::replace(&mut has_warned, true) => {
                    warn!(code = %fault.code, error = fault.summary(), hint = fault.hint, "the journal is not kept up");
                }
                _ => {}
            }
        }
        std::future::pending().await
    }

    async fn look(&self, known: &mut Known, now: Timestamp) -> Result<(), Fault> {
        let state = self.stream.state().await.inspect_err(|_| known.was_away = true)?;
        // Reading the copies back would slow down a replay that still runs.
        let stands_still = std::mem::replace(&mut known.end, state.last) == state.last;
        if stands_still && state.last != known.searched_to && !self.has_notes() {
            self.look_for_copies(state.last).await?;
            known.searched_to = state.last;
        }
        let before = known.state.clone().filter(|before| before.servers == state.servers && !known.was_away);
        let before = before.as_ref();
        let has_removed = before.is_none_or(|before| (before.first, before.deleted) != (state.first, state.deleted));
        let may_expire = state.max_age.is_some() && known.refilled_to >= state.first;
        if !has_removed && !may_expire && known.holes.is_empty() {
            return Ok(());
        }
        // If it is another stream, or a shorter one, the lane is about to find the gap.
        let is_of_stream = |head: &Head| head.created == state.created && head.floor <= state.last + 1;
        let Some(head) = self.journal.head().await?.filter(is_of_stream) else { return Ok(()) };
        // The broker counts the age of a refilled message from the refill.
        if let Some(age) = state.max_age.filter(|_| head.refilled_to >= state.first) {
            let first = first_younger(&*self.journal, &head, age, now).await?.min(head.refilled_to.min(state.last) + 1);
            if first > state.first.max(head.floor) {
                self.stream.begin_at(first).await?;
            }
        }
        let mut deleted = Vec::new();
        if state.deleted > before.filter(|_| state.deleted > LISTED).map_or(0, |before| before.deleted) && has_removed {
            let is_new = |sequence: &u64| *sequence >= head.floor && !head.is_deleted(*sequence);
            deleted = sequences::collect(self.stream.deleted().await?.into_iter().flatten().filter(is_new));
            // The list may be that of a server which has restarted meanwhile.
            if !deleted.is_empty() && self.stream.state().await?.servers != state.servers {
                return Ok(());
            }
        }
        match before {
            // A purge or a limit has passed a hole, or another relay has accepted it.
            Some(before) => {
                let first = if state.first > before.first { state.first } else { head.floor };
                known.holes.retain(|hole| *hole.end() >= first && !head.is_deleted(*hole.end()));
            }
            None if self.has_disk && (state.first > head.floor || !deleted.is_empty()) => {
                self.write_notes().await?;
                known.holes = removals::unexplained(&*self.journal, (&head, &state), &deleted, now).await?;
            }
            None => known.holes.clear(),
        }
        self.report_holes(known, &state.name).await?;
        self.record_removals((&head, &state), deleted, &known.holes).await?;
        self.accepts_holes.store(false, Ordering::Relaxed);
        if known.state.is_none() {
            self.build(&head).await?;
        }
        (known.state, known.refilled_to, known.was_away) = (Some(state), head.refilled_to, false);
        Ok(())
    }

    async fn report_holes(&self, known: &mut Known, stream: &str) -> Result<(), Fault> {
        let mut holes = Holes::of(stream, &known.holes);
        if let Some(accepted) = holes.take_if(|_| self.accepts_holes.load(Ordering::Relaxed)) {
            warn!(error = accepted.describe(), "gap accepted by the operator");
            self.journal.change(Change::GiveUp(accepted)).await?;
            known.holes.clear();
        }
        if self.holes.send_replace(holes.clone()) != holes
            && let Some(holes) = holes
        {
            warn!(error = holes.describe(), hint = holes.hint(), "the stream has holes, so the clean-up waits");
        }
        Ok(())
    }

    /// Notes all that the stream lacks as removed on purpose, except the holes.
    async fn record_removals(
        &self,
        (head, state): (&Head, &StreamState),
        deleted: Vec<RangeInclusive<u64>>,
        holes: &[RangeInclusive<u64>],
    ) -> Result<(), Fault> {
        let floor = holes.first().map_or(state.first, |hole| state.first.min(*hole.start()));
        if floor > head.floor {
            raise_floor(&*self.journal, floor).await?;
        }
        let deleted = sequences::collect(deleted.into_iter().flatten().filter(|at| !sequences::contains(holes, *at)));
        if deleted.is_empty() { Ok(()) } else { self.journal.change(Change::Deleted(deleted)).await }
    }

    /// Makes the missing pages from the stream, the newest first: those messages are the most likely to be lost.
    async fn build(&self, head: &Head) -> Result<(), Fault> {
        let mut built = 0;
        while let Some(missing) = self.journal.last_missing(self.written_up_to().await).await? {
            if built == 0 {
                info!(
                    from = missing.start(),
                    to = missing.end(),
                    "building the journal from the messages of the stream"
                );
            }
            let mut last = *missing.end();
            while last >= *missing.start() {
                let first = (*missing.start()).max(last.saturating_sub(PAGE - 1));
                if !self.add_from_stream(first..=last, &head.created).await? {
                    return Ok(());
                }
                (built, last) = (built + last + 1 - first, first - 1);
            }
        }
        if built > 0 {
            info!(messages = built, "the journal is complete");
        }
        Ok(())
    }
}

/// Removes the events that were first stored longer ago than `age` from the journal, and then all below its floor from
/// the stream. The events after the sequence `last` stay.
///
/// # Errors
///
/// Any fault of a server.
pub async fn expire(
    journal: &dyn Journal,
    stream: &dyn JournaledStream,
    (age, now): (Duration, Timestamp),
    last: u64,
) -> Result<(), Fault> {
    let state = stream.state().await?;
    let Some(head) = journal.head().await?.filter(|head| head.created == state.created) else { return Ok(()) };
    let last = last.min(state.last);
    let floor = first_younger(journal, &head, age, now).await?.min(last + 1);
    if floor > head.floor {
        raise_floor(journal, floor).await?;
    }
    if floor > state.first {
        stream.begin_at(floor).await?;
    }
    Ok(())
}

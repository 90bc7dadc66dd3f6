//! Handles acknowledgements that report a duplicate: is the event itself in the stream, or another one with the same
//! id?
//!
//! Within its duplicate window, NATS does not store a second message with the same id, and reports a duplicate. Usually
//! the first message was the same event, sent before a crash or a retry. But if two rows have the same id, only one of
//! the two events is stored, and the other must not be lost silently.
//!
//! So a duplicate ends the current *generation*, the time from opening the stream until a failure. The next generation
//! begins with a *read-back*: it reads the end of the stream, and identifies each event there by its id and its
//! transaction. An event that is not found becomes a dead letter. An *entry* is an event in the sink task's queue, and
//! a *token* is the number by which an acknowledgement refers to its message.
//!
//! A stream that removes messages, such as a work queue, may have neither of the two events. Then:
//!
//! - The event becomes a dead letter if the message with its id cannot be the event itself: that message is below the
//!   low watermark, or no relay has sent the event before. A UUID is exempt, because nobody reuses one by chance. The
//!   message is then from the relay that waljet replaces, or from a commit that a failover has lost.
//! - Otherwise it counts as stored. If the last read-back has already shown the removal, the generation continues.
//!   Every event that is resent after a restart would otherwise cost a read-back.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};
use waljet_event::Position;
use waljet_fault::{Action, Fault};

use crate::delivery::sink_state::SinkState;
use crate::delivery::sink_state::slow_start::SlowStart;
use crate::delivery::window::{KnownId, WindowEntry};
use crate::{Ack, PublisherMode, error};

/// How long a batch may go without a progress report before it counts as ended. This is a little less than the time
/// after which a stalled relay reports that it is not ready.
const BATCH_PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);

/// The fault of an event whose id another event already has.
pub(in crate::delivery::sink_state) fn same_id() -> Fault {
    let what = "the stream has another event of the same id, so NATS rejects this one as a duplicate";
    Fault::acting(error::SAME_ID, Action::DeadLetter, what).hint(error::same_id_hint("NUMBER"))
}

impl SinkState {
    /// Handles an acknowledgement that only reports the progress of a batch in `fast` mode, and returns whether it was
    /// one. Such a report has no new sequence. It finishes no entry, because only the end of the batch shows whether
    /// the batch had duplicates, and which sequences its events have. A replay needs to know neither.
    pub(super) fn absorb_progress_report(&mut self, ack: &Ack) -> bool {
        let has_old_sequence = self.stream.as_ref().is_some_and(|stream| ack.sequence <= stream.last_sequence);
        let is_report =
            self.generation.mode == PublisherMode::Fast && has_old_sequence && !ack.duplicate && !self.omits_refused;
        self.generation.batch_at = is_report.then(Instant::now);
        if is_report {
            self.status_tracker.progress();
        }
        is_report
    }

    /// Forces a new read-back if a batch has ended but its end was never acknowledged. On a stream with other
    /// publishers, this happens when a batch contains only duplicates.
    pub(crate) fn check_silent_batch(&mut self) {
        self.generation.is_invalidated |=
            self.generation.batch_at.is_some_and(|at| at.elapsed() >= BATCH_PROGRESS_TIMEOUT);
    }

    /// Returns whether a read-back can tell two events with the same id apart by their positions. It cannot in a
    /// replay, or if the events are read from the table.
    pub(in crate::delivery::sink_state) fn identifies_by_position(&self) -> bool {
        !self.omits_refused && !self.dead_letters.options.by_id
    }

    /// Finishes an entry that NATS reported as a duplicate, if the stream has already removed the message with its id.
    /// Reading the stream back again could then show nothing new. Returns whether the entry was finished.
    pub(super) fn count_as_stored_if_removed(&mut self, ack: Ack) -> bool {
        let Some(number) = self.generation.in_flight.entry_number(ack.token) else { return false };
        let Some(entry) = self.window.get(number).filter(|entry| entry.dead_letter.is_none()) else { return false };
        let position = entry.position;
        // The acknowledgement of a duplicate has the sequence of the earlier message with that id.
        let was_read_back = ack.sequence <= self.generation.opened_at;
        let read_back_shows_removal = was_read_back && self.generation.still_may_be_removed(&position);
        let sequence_shows_removal = self.may_be_repeated(entry) && self.generation.has_removed(ack.sequence);
        let is_removed = self.identifies_by_position()
            && !self.is_id_taken(entry, KnownId::Its(ack.sequence))
            && (read_back_shows_removal || sequence_shows_removal);
        if is_removed {
            self.generation.in_flight.mark_stored(ack.token);
            self.generation.resume_pipelining_if_idle();
            if self.generation.has_independent_messages() {
                self.slow_start.raise(1);
            }
            self.count_as_stored(number, position);
        }
        is_removed
    }

    /// After a duplicate, ends the generation so that the next read-back shows which messages are stored. Returns
    /// `false`, and does nothing, if events are identified by their ids alone, and nobody else can have used the id.
    pub(super) fn end_generation_to_verify(&mut self, tokens: RangeInclusive<u64>, sequence: u64) -> bool {
        let known = if tokens.start() == tokens.end() { KnownId::Its(sequence) } else { KnownId::OneOfBatch };
        let first = self.generation.in_flight.entry_number(*tokens.start()).and_then(|number| self.window.get(number));
        let is_foreign_id = first.is_some_and(|entry| self.is_id_taken(entry, known));
        if !self.identifies_by_position() && !is_foreign_id {
            return false;
        }
        debug!("NATS reported a duplicate: checking whether the stream has the event");
        self.generation.is_draining |= is_foreign_id && self.generation.mode == PublisherMode::Lanes;
        // A draining generation still receives the acknowledgements in flight, so several duplicates may be reported.
        // But the next read-back looks only for the message of the last one. So unless another publisher has taken the
        // id, the event is not marked as a duplicate: it is sent again, and then gets a read-back of its own.
        let must_be_resent = self.generation.is_draining && !is_foreign_id;
        for token in tokens {
            let Some(entry) =
                self.generation.in_flight.entry_number(token).and_then(|number| self.window.get_mut(number))
            else {
                continue;
            };
            match entry.dead_letter {
                // A retried dead letter leaves the window. Before it is queued again, it is looked up in the stream.
                Some(admission) => drop(self.dead_letters.in_transit.known_ids.insert(admission.dead_letter)),
                None => entry.known_id = (!must_be_resent).then_some(known),
            }
            if self.generation.is_draining {
                self.generation.in_flight.mark_stored(token);
            }
        }
        self.generation.is_invalidated = true;
        self.slow_start = SlowStart::ONE;
        true
    }

    /// Returns whether a generation must receive its remaining acknowledgements before it ends. Only a duplicate at the
    /// first attempt proves that another publisher has taken an id: at a second attempt, the stored message may be the
    /// event itself. So no response to a first attempt may be lost.
    pub(crate) fn awaits_first_responses(&self) -> bool {
        self.generation.is_draining && !self.generation.in_flight.is_empty()
    }

    /// Returns whether an entry whose id another publisher may use has to wait until nothing is in flight. The sink
    /// would send it alone anyway. If it were sent now, a duplicate before it could end the generation, and the
    /// response to its first attempt would be lost.
    pub(crate) fn waits_for_first_attempt(&self, number: u64) -> bool {
        let generation = &self.generation;
        generation.mode == PublisherMode::Fast
            && generation.removes_at_once
            && !generation.in_flight.is_empty()
            && self.window.get(number).is_some_and(|entry| self.may_collide(entry))
    }

    /// Handles an event that NATS reported as a duplicate but that is not in the stream. Returns whether the event is
    /// still in the window.
    pub(crate) fn handle_shared_id(&mut self, number: u64) -> bool {
        let Some(known) = self.window.get_mut(number).and_then(|entry| entry.known_id.take()) else { return true };
        let Some(entry) = self.window.get(number) else { return false };
        let position = entry.position;
        let may_be_removed = self.generation.may_be_removed(&position)
            || matches!(known, KnownId::Its(sequence) if self.generation.has_removed(sequence));
        if may_be_removed && !self.is_id_taken(entry, known) {
            self.count_as_stored(number, position);
            return false;
        }
        // The event may have overtaken those that are left. Send it again, to learn which message has its id.
        let is_unclear = known == KnownId::OneOfBatch && self.generation.missing.is_some();
        is_unclear || !self.reject_entry(number, same_id())
    }

    /// Returns whether this process, or a relay that had the slot before it, may have sent the event before.
    fn may_be_repeated(&self, entry: &WindowEntry) -> bool {
        entry.attempts > 1 || entry.position.commit_lsn < self.takeover.sent_before()
    }

    /// Returns whether the message with an event's id must be another one, even if the stream no longer has it.
    fn is_id_taken(&self, entry: &WindowEntry, known: KnownId) -> bool {
        let is_original = entry.dead_letter.is_none() && !self.omits_refused;
        let (KnownId::Its(sequence), Some(message), true) = (known, &entry.message, is_original) else { return false };
        let is_another = if self.identifies_by_position() {
            // Old servers report sequence 0 for a message that no consumer was interested in.
            let watermark = self.watermarks.at(&entry.position);
            !self.may_be_repeated(entry)
                || watermark.is_some_and(|watermark| (1..=watermark.sequence).contains(&sequence))
        } else {
            // A catch-up may also send events that were confirmed.
            entry.attempts == 1 && self.takeover.stopped_at.is_some_and(|last| sequence > last)
        };
        is_another && !message.has_uuid()
    }

    /// Returns whether another publisher may use the same id.
    fn may_collide(&self, entry: &WindowEntry) -> bool {
        self.generation.has_other_publishers && entry.message.as_ref().is_some_and(|message| !message.has_uuid())
    }

    /// Counts a duplicate as stored, although the stream may have removed the message with its id.
    fn count_as_stored(&mut self, number: u64, position: Position) {
        if self.same_id_logged.should_log(error::SAME_ID) {
            let Position { commit_lsn, ordinal, .. } = position;
            warn!(%commit_lsn, ordinal, code = %error::SAME_ID, "NATS reported an event as a duplicate, but the stream \
                no longer has the message with its id; the ids of two events may be the same");
        }
        self.status_tracker.metrics.duplicate.inc();
        self.status_tracker.progress();
        self.notify_observer(number);
        self.finish_entry(number);
        self.publish_progress();
    }
}

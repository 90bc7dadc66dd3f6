//! Handles ids that the broker already had: is the event itself in the stream, or another one with the same id?
//!
//! Within its duplicate window, the broker does not store a second message with the same id, and says so in its answer.
//! Usually the first message was the same event, sent by an earlier generation or process. But if two rows have the
//! same id, only one of the two events is stored. The stream shows which one: it is read back when a generation begins,
//! and each event is identified there by its id and its transaction. So a duplicate ends the generation, and an event
//! that is not in the stream then becomes a dead letter. Without duplicates, this costs nothing.
//!
//! A stream that removes messages, such as a work queue, may have neither of the two events. The event then counts as
//! stored. After a restart, this can be so for every unconfirmed event. So the generation continues if its own
//! read-back has already shown that. But other publishers may use the same numbers as ids. Beside them, an event that
//! no relay can have sent before becomes a dead letter, unless its id is a UUID.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};
use waljet_event::Position;
use waljet_fault::{Action, Fault};

use crate::delivery::queue::Queue;
use crate::delivery::queue::allowance::Allowance;
use crate::delivery::window::{Entry, KnownId};
use crate::{Ack, PublisherMode, error};

/// A running batch reports its progress more often than this. It is a little less than the time after which the relay
/// is not ready.
const BATCH_SILENCE: Duration = Duration::from_secs(8);

/// The fault of an event whose id another event already has.
pub(in crate::delivery::queue) fn same_id() -> Fault {
    let what = "the stream has another event of the same id, and the broker regards this one as its duplicate";
    Fault::acting(error::SAME_ID, Action::DeadLetter, what).hint(error::same_id_hint("NUMBER"))
}

impl Queue {
    /// Returns whether an acknowledgement only reports the progress of a batch, which the stream's sequence shows. The
    /// broker counts duplicates in it, too; only the end of the batch shows whether there were any.
    pub(super) fn is_only_progress(&mut self, ack: &Ack) -> bool {
        let known = self.stream.as_ref().is_some_and(|stream| ack.sequence <= stream.last_sequence);
        let progress =
            self.generation.mode == PublisherMode::Fast && known && !ack.duplicate && self.identifies_by_position();
        self.generation.batch_at = progress.then(Instant::now);
        if progress {
            self.monitor.progress();
        }
        progress
    }

    /// Has the stream read back if a batch has ended but its end was never acknowledged. Beside other publishers, this
    /// happens when a batch contains only duplicates.
    pub(crate) fn check_silent_batch(&mut self) {
        self.generation.void |= self.generation.batch_at.is_some_and(|at| at.elapsed() >= BATCH_SILENCE);
    }

    /// Returns whether events are identified by more than their ids. This is not so in a replay, nor if they are read
    /// from the table.
    fn identifies_by_position(&self) -> bool {
        !self.omits_refused && !self.dead_letters.options.by_id
    }

    /// Counts a duplicate as stored if another read-back could only show that its message was removed. Returns whether
    /// it does.
    pub(super) fn takes_as_removed(&mut self, ack: Ack) -> bool {
        let Some(number) = self.generation.in_flight.number(ack.token) else { return false };
        let Some(entry) = self.window.get(number).filter(|entry| entry.dead_letter.is_none()) else { return false };
        let may_be_repeated = entry.attempts > 1 || entry.position.commit_lsn < self.takeover.wal_end;
        let position = entry.position;
        let was_read_back = ack.sequence <= self.generation.opened_at;
        let is_removed = self.identifies_by_position()
            && !self.is_id_of_another_publisher(entry)
            && (was_read_back && self.generation.still_may_be_removed(&position)
                || may_be_repeated && self.generation.was_removed_out_of_order(ack.sequence));
        if is_removed {
            self.generation.in_flight.stored(ack.token);
            self.generation.acknowledged();
            if self.generation.has_independent_messages() {
                self.allowance.raise(1);
            }
            self.count_as_stored(number, position);
        }
        is_removed
    }

    /// Ends the generation, so that the next one finds out which messages are stored, if the broker already had the id
    /// of one. `false` if events are identified by their ids alone.
    pub(super) fn ends_to_check(&mut self, tokens: RangeInclusive<u64>) -> bool {
        if !self.identifies_by_position() {
            return false;
        }
        debug!("the broker had the id of an event already: checking whether the stream has the event");
        let known = if tokens.start() == tokens.end() { KnownId::Its } else { KnownId::OneOfBatch };
        let first = self.generation.in_flight.number(*tokens.start()).and_then(|number| self.window.get(number));
        let is_taken = first.is_some_and(|entry| self.is_id_of_another_publisher(entry));
        self.generation.is_draining |= is_taken && self.generation.mode == PublisherMode::Lanes;
        // The next read-back looks only for the message of the last duplicate. An event that may be its own duplicate
        // is therefore sent again, and gets a read-back of its own.
        let is_sent_again = self.generation.is_draining && !is_taken;
        for token in tokens {
            let Some(entry) = self.generation.in_flight.number(token).and_then(|number| self.window.get_mut(number))
            else {
                continue;
            };
            match entry.dead_letter {
                // It leaves the lane. Before it returns, the relay checks whether it is stored.
                Some(admission) => drop(self.dead_letters.in_transit.known_ids.insert(admission.dead_letter)),
                None => entry.known_id = Some(known).filter(|_| !is_sent_again),
            }
            if self.generation.is_draining {
                self.generation.in_flight.stored(token);
            }
        }
        self.generation.void = true;
        self.allowance = Allowance::ONE;
        true
    }

    /// Returns whether a generation must receive more acknowledgements before it ends. A duplicate at a second attempt
    /// may be the event itself, so only the first answer shows that another publisher has taken an id.
    pub(crate) fn awaits_first_answers(&self) -> bool {
        self.generation.is_draining && !self.generation.in_flight.is_empty()
    }

    /// Returns whether an entry has to wait until nothing is in flight. The sink would send it alone anyway, and a
    /// duplicate before it must not use up its first attempt.
    pub(crate) fn waits_for_first_attempt(&self, number: u64) -> bool {
        let generation = &self.generation;
        generation.mode == PublisherMode::Fast
            && generation.removes_at_once
            && !generation.in_flight.is_empty()
            && self.window.get(number).is_some_and(|entry| self.may_collide(entry))
    }

    /// Decides about an event that is not in the stream, although the broker knows its id. Returns whether it is still
    /// in the lane.
    pub(crate) fn shares_id(&mut self, number: u64) -> bool {
        let Some(entry) = self.window.get_mut(number) else { return false };
        entry.known_id = None;
        let position = entry.position;
        let is_taken = self.window.get(number).is_some_and(|entry| self.is_id_of_another_publisher(entry));
        if is_taken || !self.generation.may_be_removed(&position) {
            return !self.refuse(number, same_id());
        }
        self.count_as_stored(number, position);
        false
    }

    /// Returns whether a duplicate cannot be the event itself, even if the stream no longer shows whose it was.
    fn is_id_of_another_publisher(&self, entry: &Entry) -> bool {
        self.may_collide(entry) && entry.attempts == 1 && entry.position.commit_lsn >= self.takeover.wal_end
    }

    /// Returns whether another publisher may use the same id.
    fn may_collide(&self, entry: &Entry) -> bool {
        self.generation.has_other_publishers && entry.message.as_ref().is_some_and(|message| !message.has_uuid())
    }

    /// Lets an event leave the window whose id the broker knows, and whose message the stream may have removed.
    fn count_as_stored(&mut self, number: u64, position: Position) {
        if self.same_id_logged.should_log(error::SAME_ID) {
            let Position { commit_lsn, ordinal, .. } = position;
            warn!(%commit_lsn, ordinal, code = %error::SAME_ID, "the broker knows the id of an event, and the stream no longer has the message; the ids of two events may be the same");
        }
        self.monitor.metrics.duplicate.inc();
        self.monitor.progress();
        self.report_end(number);
        self.done(number);
        self.confirm();
    }
}

//! Puts retried dead letters back into the window (the sink task's queue of events to publish), and handles the
//! responses of the dead-letter store.
//!
//! A dead letter is an event that could not be published, and is *open* until it is published or discarded. The sink
//! task calls the methods of this module in this order:
//!
//! - At the start, `load_dead_letters` reads the store, and `compare_dead_letters` closes the open dead letters that
//!   turn out to be in the stream.
//! - When an operator asks for a retry, `handle_store_response` receives the dead letter from the store.
//! - If the dead letter was sent before, the sink task searches the stream for it. Otherwise, or if it is not found,
//!   `return_dead_letters` queues it.
//! - `retry_stored` or `retry_failed` queues the outcome for the store, which *settles* (closes) a published dead
//!   letter.
//!
//! The store provides fencing: loading it makes this relay its only writer, and it rejects the previous relay's
//! requests. A relay that is fenced off drops its window and reconnects.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use tracing::field::display;
use tracing::{debug, info, warn};
use waljet_event::{Position, headers};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault};

use super::acks::same_id;
use super::dead_letters::{DeadLetterTracker, InTransit};
use super::{RECHECK_INTERVAL, SinkState};
use crate::dead_letter::{EventIdentity, LetterSearch, StoreRequest, StoreResponse};
use crate::error::{DEAD_LETTERS_MISSING, DEAD_LETTERS_TAKEN, SAME_ID};
use crate::{
    DeadLetter, DeadLetterOutcome, DeadLetterState, DeadLetters, IdDigest, OpenDeadLetter, OutboundMessage,
    PublisherMode, Sink, StoredEvent, StreamMark, log_fault,
};

impl SinkState {
    /// Drops everything that was received, because this relay was fenced off: another relay has taken over the dead
    /// letters, and may have dead-lettered some of these events. The source reconnects.
    fn handle_takeover(&mut self) {
        let (events, bytes) = self.window.clear();
        self.budget.release(events, bytes);
        self.generation.is_invalidated = true;
        // A long-running relay becomes a standby, and has nothing left to store. A finite run must report these events.
        self.dead_letters.in_transit.left_events |= events > 0 && (self.deadline.is_some() || !self.endless);
        self.status_tracker.dead_letters_taken();
        self.publish_status();
        if !std::mem::replace(&mut self.dead_letters.in_transit.taken_over, true) {
            self.pause.taken_over();
        }
    }

    /// Waits for the connection that the source makes after a takeover. Returns `false` if the task is finished first.
    pub(crate) async fn wait_for_reconnect(&mut self) -> Result<bool, Fault> {
        while self.dead_letters.in_transit.taken_over {
            if self.run_while_receiving(sleep(RECHECK_INTERVAL)).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the dead-letter store before anything is published: which events it contains, and which keys they
    /// block. Returns `false` if the task is finished first.
    pub(crate) async fn load_dead_letters<D: DeadLetters>(&mut self, store: &D) -> Result<bool, Fault> {
        if self.dead_letters.in_transit.loaded {
            return Ok(true);
        }
        // Fix the start of the read-back now, so that it covers the same events as the dead letters that are loaded.
        let from = self.resume_from();
        self.begin_from = Some(from);
        while !self.dead_letters.in_transit.loaded {
            let handovers = self.dead_letters.handovers;
            let (accepts_gap, by_id) = (self.accept_gap, self.dead_letters.options.by_id);
            let load = async {
                if accepts_gap {
                    store.accept_loss().await?;
                }
                // `published` is the stream's state after the last retried dead letter. A catch-up (which publishes
                // from the tables, by id) does not need it: it has compared the stream with that state itself.
                let published = if by_id { None } else { store.published().await? };
                Ok::<_, Fault>((published, store.load(&from, by_id).await?))
            };
            let Some(known) = self.run_while_receiving(load).await? else { return Ok(false) };
            match known {
                // Another relay had the slot meanwhile, and may have moved events to the dead letters.
                _ if handovers != self.dead_letters.handovers => {}
                Ok((published, mut known)) => {
                    let open = std::mem::take(&mut known.open);
                    if !open.is_empty() {
                        let parked = open.iter().filter(|letter| letter.state == DeadLetterState::Parked).count();
                        info!(
                            dead_letters = open.len() - parked,
                            parked,
                            "there are dead letters: {}",
                            command("dead-letters list").printed()
                        );
                    }
                    self.adopt_open_dead_letters(open, &std::mem::take(&mut known.events));
                    self.dead_letters.known = known;
                    self.dead_letters.in_transit.published = published;
                    self.dead_letters.in_transit.loaded = true;
                    self.dead_letters.backoff.reset();
                    self.status_tracker.dead_letters_work();
                }
                Err(fault) if fault.action == Action::Gap => return Err(fault),
                Err(fault) if fault.code == DEAD_LETTERS_MISSING => {
                    log_fault!(warn, fault, "an event that can never be published will stop the relay");
                    self.dead_letters.in_transit.loaded = true;
                }
                Err(fault) => {
                    self.store_failed(&fault);
                    let pause = self.dead_letters.backoff.next_pause(Instant::now(), fault.retry_within);
                    if self.run_while_receiving(sleep(pause)).await?.is_none() {
                        return Ok(false);
                    }
                }
            }
        }
        self.publish_dead_letter_status();
        Ok(true)
    }

    /// Adopts the open dead letters that were loaded from the store. `events` has the identity and the id of each one's
    /// event, in the same order.
    fn adopt_open_dead_letters(&mut self, letters: Vec<OpenDeadLetter>, events: &[(EventIdentity, Option<IdDigest>)]) {
        let DeadLetterTracker { open, in_transit, rows_to_come, keys_ahead, .. } = &mut self.dead_letters;
        keys_ahead.clear();
        for (letter, (at, id)) in letters.iter().zip(events) {
            // If a dead letter shares its id with another event, a row or message with that id counts as the other
            // event, so the id cannot locate the dead letter.
            let id = id.filter(|_| letter.state == DeadLetterState::Parked || letter.reason != SAME_ID.name());
            in_transit.to_compare.add(letter.number, *at, id);
            // A catch-up (which publishes from the tables) must not park the key's events until it reaches this row.
            if let (Some(id), Some(key)) = (id, letter.key)
                && rows_to_come.dead_letters.contains(&id)
            {
                keys_ahead.insert(id, key);
            }
        }
        open.load(letters);
        keys_ahead.values().for_each(|key| open.lie_ahead(*key));
    }

    /// Closes the open dead letters that are already in the stream: their store may have been restored to a time before
    /// they were published. They would hold back later events, and a retry would store them twice. Also closes those
    /// that an operator has discarded. The outer error ends the task; the inner one is the sink's, and is retried.
    pub(crate) async fn compare_dead_letters<K: Sink>(&mut self, sink: &mut K) -> Result<Result<(), Fault>, Fault> {
        let wanted = self.dead_letters.in_transit.to_compare.clone();
        let handovers = self.dead_letters.handovers;
        if wanted.is_empty() {
            return Ok(Ok(()));
        }
        let found = match self.run_while_receiving(sink.find_dead_letters(&wanted)).await? {
            Some(Ok(found)) if handovers == self.dead_letters.handovers => found,
            Some(Err(fault)) => return Ok(Err(fault)),
            // The task has finished, or another relay had the slot meanwhile, which makes the result stale.
            _ => return Ok(Ok(())),
        };
        if !found.is_empty() {
            info!(dead_letters = found.len(), "open dead letters are in the stream already, and are closed");
        }
        self.dead_letters.in_transit.to_compare = LetterSearch::default();
        for (number, sequence) in found {
            self.retry_stored(number, sequence, None);
        }
        // Close the discarded ones now instead of waiting for a poll. The previous relay may still close them in the
        // store; no poll would report them then, and the events behind them would stay parked.
        let DeadLetterTracker { open, in_transit, .. } = &mut self.dead_letters;
        in_transit.settled.extend(open.discarded().map(|number| (number, DeadLetterOutcome::Discarded)));
        Ok(Ok(()))
    }

    /// Returns whether the open dead letters were compared with the stream. Nothing may be sent before that.
    pub(crate) fn has_compared_dead_letters(&self) -> bool {
        self.dead_letters.in_transit.to_compare.is_empty()
    }

    /// Returns whether the dead-letter store was read since the slot was last taken over.
    pub(crate) fn knows_dead_letters(&self) -> bool {
        self.dead_letters.in_transit.loaded
    }

    /// Returns whether results of dead letters are not stored yet.
    pub(crate) fn has_unstored_results(&self) -> bool {
        let InTransit { settled, mark_to_store, failed, .. } = &self.dead_letters.in_transit;
        !settled.is_empty() || mark_to_store.is_some() || failed.is_some()
    }

    /// Forgets everything about dead letters, because another relay had the slot. That relay also stores those that
    /// this one was about to store.
    pub(super) fn forget_dead_letters(&mut self) {
        self.dead_letters.handovers += 1;
        self.dead_letters.in_transit = InTransit::default();
    }

    /// Returns the next request to the dead-letter store.
    pub(crate) fn next_job(&mut self) -> Option<StoreRequest> {
        let sequence = self.stream.as_ref().map_or(0, |stream| stream.last_sequence);
        let may_retry = self.deadline.is_none() && self.has_caught_up();
        let job = self.dead_letters.next_job(Instant::now(), may_retry.then_some(sequence));
        self.dead_letters.in_transit.is_writing = matches!(job, Some(StoreRequest::Put(..) | StoreRequest::Settle(..)));
        job
    }

    /// Returns whether the source has resent everything that an earlier process may have sent, so that dead letters may
    /// be retried. Before that, there are two risks. In `chain` and `atomic` mode, a late message of that process could
    /// take the sequence that the dead letter expects. And with a journal, the dead letter could take the sequence of a
    /// lost message, which a consumer may already have seen.
    fn has_caught_up(&self) -> bool {
        let received = self.last_position().commit_lsn.max(self.window.last_mark());
        let has_risk =
            matches!(self.generation.mode, PublisherMode::Chain | PublisherMode::Atomic) || self.has_journal();
        !has_risk || received >= self.takeover.wal_end
    }

    /// Returns the position of the newest entry, or the resume position if the window is empty.
    fn last_position(&self) -> Position {
        self.window.newest().map_or_else(|| self.resume_from(), |entry| entry.position)
    }

    /// Handles a response of the dead-letter store. Fails if the store has lost dead letters.
    pub(crate) fn handle_store_response(
        &mut self,
        (job, response): (StoreRequest, Result<StoreResponse, Fault>),
    ) -> Result<(), Fault> {
        self.dead_letters.in_transit.is_writing = false;
        if matches!(job, StoreRequest::Decisions) {
            self.dead_letters.decisions_read(Instant::now());
        }
        let response = match response {
            Ok(response) => response,
            Err(fault) if fault.action == Action::Gap => return Err(fault),
            Err(fault) if fault.code == DEAD_LETTERS_TAKEN => {
                warn!(code = %fault.code, "{fault}");
                self.handle_takeover();
                return Ok(());
            }
            Err(fault) => {
                let now = Instant::now();
                self.dead_letters.not_before = now + self.dead_letters.backoff.next_pause(now, fault.retry_within);
                // Polls and purges are periodic, so only other requests are kept to be repeated.
                self.dead_letters.in_transit.failed =
                    (!matches!(job, StoreRequest::Decisions | StoreRequest::Forget(..))).then_some(job);
                self.store_failed(&fault);
                return Ok(());
            }
        };
        self.dead_letters.backoff.reset();
        self.status_tracker.dead_letters_work();
        match (job, response) {
            (StoreRequest::Put(entries, dead_letters), StoreResponse::Open(stored)) => {
                for ((entry, dead_letter), open) in entries.into_iter().zip(dead_letters).zip(stored) {
                    self.status_tracker.metrics.dead_lettered.inc();
                    // An operator may have decided before the response came.
                    if open.state == DeadLetterState::Discarded {
                        self.dead_letters.in_transit.settled.push((open.number, DeadLetterOutcome::Discarded));
                    }
                    self.dead_letters.open.was_stored(dead_letter.event.key(), open);
                    self.remove_from_window(entry);
                    // The duplicate is resolved. Report progress now, because no later event may come whose
                    // acknowledgement would clear the sink's fault in the status.
                    if dead_letter.reason == SAME_ID.name() {
                        self.status_tracker.progress();
                    }
                }
            }
            (StoreRequest::Settle(outcomes, _), _) => {
                for (number, outcome) in outcomes {
                    if !matches!(outcome, DeadLetterOutcome::Refused { .. }) {
                        debug!(dead_letter = number, ?outcome, "dead letter settled");
                        self.dead_letters.open.settled(number);
                    }
                }
            }
            (StoreRequest::Take(numbers, _), StoreResponse::Taken(dead_letters)) => {
                let mut dead_letters: HashMap<u64, DeadLetter> = dead_letters.into_iter().collect();
                for number in numbers {
                    match dead_letters.remove(&number) {
                        // An operator has changed the decision.
                        Some(dead_letter) if dead_letter.state == DeadLetterState::Discarded => {
                            self.dead_letters.in_transit.settled.push((number, DeadLetterOutcome::Discarded));
                        }
                        Some(dead_letter) => self.dead_letters.in_transit.to_retry.push((number, dead_letter)),
                        // Somebody has removed it from the store by hand.
                        None => self.dead_letters.open.settled(number),
                    }
                }
            }
            (StoreRequest::Decisions, StoreResponse::Open(decided)) => {
                // Ignore decisions about dead letters that already have an outcome, such as "found in the stream".
                let with_outcome: HashSet<u64> =
                    self.dead_letters.in_transit.settled.iter().map(|(number, _)| *number).collect();
                for dead_letter in decided {
                    let number = dead_letter.number;
                    if !with_outcome.contains(&number) && self.dead_letters.open.decide(dead_letter) {
                        self.dead_letters.in_transit.settled.push((number, DeadLetterOutcome::Discarded));
                    }
                }
            }
            _ => {}
        }
        self.publish_progress();
        self.publish_dead_letter_status();
        Ok(())
    }

    /// Returns whether dead letters can enter the window now. If transactions are stored as a whole, this is possible
    /// only between two of them.
    pub(crate) fn can_return(&self) -> bool {
        !self.dead_letters.in_transit.to_retry.is_empty()
            && (!self.generation.is_atomic() || self.window.is_between_transactions())
    }

    /// Returns the dead letters that may already be in the stream, and the sequence after which to look for them before
    /// they enter the window.
    pub(crate) fn possibly_stored_dead_letters(&self) -> Option<(HashSet<IdDigest>, u64)> {
        let sent =
            || self.dead_letters.in_transit.to_retry.iter().filter(|(_, dead_letter)| dead_letter.sent_after.is_some());
        let earliest_sequence = sent().filter_map(|(_, dead_letter)| dead_letter.sent_after).min()?;
        Some((sent().filter_map(|(_, dead_letter)| dead_letter.event.id_digest()).collect(), earliest_sequence))
    }

    /// Closes the retried dead letters that were found in the stream. `sequences` maps their ids to stream sequences.
    pub(crate) fn close_stored_dead_letters(&mut self, sequences: &HashMap<IdDigest, u64>) {
        for (number, mut dead_letter) in std::mem::take(&mut self.dead_letters.in_transit.to_retry) {
            let id = dead_letter.sent_after.take().and_then(|_| dead_letter.event.id_digest());
            if let Some(sequence) = id.and_then(|id| sequences.get(&id)) {
                self.dead_letters.in_transit.known_ids.remove(&number);
                self.record_dead_letter(&dead_letter);
                self.retry_stored(number, *sequence, None);
            } else {
                self.dead_letters.in_transit.to_retry.push((number, dead_letter));
            }
        }
    }

    /// Moves dead letters into the window, if that is still possible.
    pub(crate) fn return_dead_letters(&mut self) {
        if self.can_return() {
            for (number, dead_letter) in std::mem::take(&mut self.dead_letters.in_transit.to_retry) {
                self.requeue_dead_letter(number, &dead_letter);
            }
        }
    }

    /// Puts a dead letter into the window, after everything that is there.
    fn requeue_dead_letter(&mut self, number: u64, dead_letter: &DeadLetter) {
        if self.dead_letters.in_transit.known_ids.remove(&number) {
            return self.handle_duplicate_retry(number, dead_letter.reason == SAME_ID.name());
        }
        let message = match self.message_of(dead_letter) {
            Ok(message) => message,
            Err(fault) => return self.retry_failed(number, &fault),
        };
        let Some(admission) = self.dead_letters.open.enter(number, self.window.end()) else { return };
        // After a failure, publishing resumes from this position, not from the event's original one.
        let at = self.last_position();
        self.budget.force_reserve(message.size());
        self.window.admit_dead_letter(Arc::new(message), at, admission, Instant::now());
    }

    /// Builds the message that retries a dead letter.
    pub(super) fn message_of(&mut self, dead_letter: &DeadLetter) -> Result<OutboundMessage, Fault> {
        let DeadLetter { position, commit_time, event, subject, .. } = dead_letter;
        let made = self.dead_letters.composer.compose_dead_letter(event, *position, *commit_time, subject.as_deref());
        let mut message = made.map_err(|error| {
            let (code, hint) = (error.code(), error.hint());
            Fault::new(code, format!("the event at {position} cannot be published")).hint(hint).cause(error)
        })?;
        // The message has its original position, so it is out of order. This header tells a read-back to expect that.
        message.headers = message.headers.with(headers::DEAD_LETTER, dead_letter.state.name());
        Ok(message)
    }

    /// Notes that the retry of a dead letter failed, and removes its entry `number` from the window.
    pub(super) fn retry_refused(&mut self, number: u64, dead_letter: u64, fault: &Fault) {
        self.retry_failed(dead_letter, fault);
        self.omit_entry(number);
        self.publish_progress();
    }

    /// Handles a retried dead letter that NATS reported as a duplicate, but that was not found in the stream. If the
    /// stream has removed nothing, or if the id was taken before, another event has it, and the retry fails.
    fn handle_duplicate_retry(&mut self, dead_letter: u64, was_id_taken: bool) {
        if self.generation.missing.is_none() || was_id_taken {
            return self.retry_failed(dead_letter, &same_id());
        }
        // The stream may have stored the dead letter and removed it since, so count it as stored.
        self.dead_letters.open.stored(dead_letter);
        self.dead_letters.in_transit.settled.push((dead_letter, DeadLetterOutcome::Stored(None)));
    }

    /// Logs a failed retry, makes the dead letter wait again, and queues that result for the store.
    fn retry_failed(&mut self, dead_letter: u64, fault: &Fault) {
        let hint = fault.printed_hint().map(display);
        warn!(dead_letter, code = %fault.code, error = fault.summary(), hint, "the retry of a dead letter failed");
        self.dead_letters.open.refused(dead_letter, fault.code.name());
        self.dead_letters
            .in_transit
            .settled
            .push((dead_letter, DeadLetterOutcome::Refused { code: fault.code, error: fault.summary() }));
    }

    /// Notes that a dead letter is in the stream. `position` is that of the message at the sequence, if it is known.
    pub(super) fn retry_stored(&mut self, dead_letter: u64, sequence: u64, position: Option<Position>) {
        self.dead_letters.open.stored(dead_letter);
        let InTransit { settled, published, mark_to_store, .. } = &mut self.dead_letters.in_transit;
        settled.push((dead_letter, DeadLetterOutcome::Stored(Some(sequence))));
        if let Some(stream) = &self.stream {
            let event = position.map(|position| StoredEvent { sequence, position }).or(stream.event);
            let mark = StreamMark { last_sequence: sequence, event, ..stream.clone() };
            published.get_or_insert_with(|| mark.clone()).learn(&mark);
            mark_to_store.clone_from(published);
        }
        // Record the sequence in the checkpoint, too. A dead-letter store in NATS would lose its data together with
        // the stream, so only the checkpoint could reveal that this message was lost.
        self.progress.send_if_modified(|progress| match &mut progress.stream {
            Some(stream) if stream.last_sequence < sequence => {
                stream.last_sequence = sequence;
                true
            }
            _ => false,
        });
    }

    /// Reports a fault of the dead-letter store in the status and the log.
    fn store_failed(&mut self, fault: &Fault) {
        self.status_tracker.dead_letters_fault(fault, self.dead_letters.blocks_events());
        if self.dead_letters.logged.should_log(fault.code) {
            log_fault!(warn, fault, "the store of dead letters is unavailable; retrying");
        }
    }

    fn publish_dead_letter_status(&self) {
        self.status_tracker.dead_letters(self.dead_letters.open.reasons());
    }
}

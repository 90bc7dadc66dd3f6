//! Dead letters that return to the lane, and the answers of their store.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use tracing::field::display;
use tracing::{debug, info, warn};
use waljet_event::{Position, headers};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault};

use super::Queue;
use super::dead_letters::{DeadLetterTracker, InTransit};
use super::opening::LOOK_AGAIN;
use super::outcome::same_id;
use crate::dead_letter::{Answer, Job, LetterSearch, Place};
use crate::error::{DEAD_LETTERS_MISSING, DEAD_LETTERS_TAKEN, SAME_ID};
use crate::{
    DeadLetter, DeadLetterState, DeadLetters, IdDigest, OpenDeadLetter, OutboundMessage, Outcome, PublisherMode, Sink,
    StoredEvent, StreamMark, log_fault,
};

impl Queue {
    /// Removes everything that was received: another relay has taken over the dead letters, and may have stored some of
    /// these events there. The source reconnects.
    fn taken_over(&mut self) {
        let (events, bytes) = self.window.clear();
        self.budget.release(events, bytes);
        self.generation.void = true;
        // A relay that goes on stands by, and has nothing left to store. Any other run must report these events.
        self.dead_letters.in_transit.left_events |= events > 0 && (self.deadline.is_some() || !self.endless);
        self.monitor.dead_letters_taken();
        self.show();
        if !std::mem::replace(&mut self.dead_letters.in_transit.taken_over, true) {
            self.pause.taken_over();
        }
    }

    /// Waits for the connection that the source makes after a takeover. `false` if there is nothing left to do, or the
    /// time is over.
    pub(crate) async fn wait_for_reconnect(&mut self) -> Result<bool, Fault> {
        while self.dead_letters.in_transit.taken_over {
            if self.meanwhile(sleep(LOOK_AGAIN)).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the store of dead letters before anything is published: which events it contains, and which keys they
    /// block. `false` if there is nothing left to do, or the time is over.
    pub(crate) async fn load_dead_letters<D: DeadLetters>(&mut self, store: &D) -> Result<bool, Fault> {
        if self.dead_letters.in_transit.loaded {
            return Ok(true);
        }
        // Events that come meanwhile do not change where to start reading the stream.
        let from = self.resume_from();
        self.begin_from = Some(from);
        while !self.dead_letters.in_transit.loaded {
            let handovers = self.dead_letters.handovers;
            let (accepts_gap, by_id) = (self.accept_gap, self.dead_letters.options.by_id);
            let load = async {
                if accepts_gap {
                    store.accept_loss().await?;
                }
                // A catch-up has compared the mark itself, and replaces it only at its end.
                let published = if by_id { None } else { store.published().await? };
                Ok::<_, Fault>((published, store.load(&from, by_id).await?))
            };
            let Some(known) = self.meanwhile(load).await? else { return Ok(false) };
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
                    self.take_open(open, &std::mem::take(&mut known.events));
                    self.dead_letters.known = known;
                    self.dead_letters.in_transit.published = published;
                    self.dead_letters.in_transit.loaded = true;
                    self.dead_letters.backoff.reset();
                    self.monitor.dead_letters_work();
                }
                Err(fault) if fault.action == Action::Gap => return Err(fault),
                Err(fault) if fault.code == DEAD_LETTERS_MISSING => {
                    log_fault!(warn, fault, "an event that can never be published will stop the relay");
                    self.dead_letters.in_transit.loaded = true;
                }
                Err(fault) => {
                    self.store_failed(&fault);
                    let pause = self.dead_letters.backoff.next_pause(Instant::now(), fault.retry_within);
                    if self.meanwhile(sleep(pause)).await?.is_none() {
                        return Ok(false);
                    }
                }
            }
        }
        self.show_dead_letters();
        Ok(true)
    }

    /// Takes the open dead letters that the store has, with their events.
    fn take_open(&mut self, letters: Vec<OpenDeadLetter>, events: &[(Place, Option<IdDigest>)]) {
        let DeadLetterTracker { open, in_transit, rows_to_come, keys_ahead, .. } = &mut self.dead_letters;
        keys_ahead.clear();
        for (letter, (place, id)) in letters.iter().zip(events) {
            // A row or message with such an id is taken for the other event, so it never shows where the dead letter
            // is.
            let id = id.filter(|_| letter.state == DeadLetterState::Parked || letter.reason != SAME_ID.name());
            in_transit.to_compare.add(letter.number, *place, id);
            keys_ahead.extend(id.filter(|id| rows_to_come.dead_letters.contains(id)).zip(letter.key));
        }
        open.load(letters);
        keys_ahead.values().for_each(|key| open.lie_ahead(*key));
    }

    /// Settles the open dead letters that the stream has: their store may have gone back to a time before they were
    /// published. They would hold back later events, and a retry would store them twice. Also settles those that an
    /// operator has discarded.
    pub(crate) async fn compare_dead_letters<K: Sink>(&mut self, sink: &mut K) -> Result<Result<(), Fault>, Fault> {
        let (wanted, handovers) = (self.dead_letters.in_transit.to_compare.clone(), self.dead_letters.handovers);
        if wanted.is_empty() {
            return Ok(Ok(()));
        }
        let found = match self.meanwhile(sink.find_dead_letters(&wanted)).await? {
            Some(Ok(found)) if handovers == self.dead_letters.handovers => found,
            Some(Err(fault)) => return Ok(Err(fault)),
            _ => return Ok(Ok(())),
        };
        if !found.is_empty() {
            info!(dead_letters = found.len(), "open dead letters are in the stream already, and are closed");
        }
        self.dead_letters.in_transit.to_compare = LetterSearch::default();
        for (number, sequence) in found {
            self.retry_stored(number, sequence, None);
        }
        // The relay before this one may still close them in the store. Then they would not be among the decisions, and
        // the events behind them would stay parked.
        let DeadLetterTracker { open, in_transit, .. } = &mut self.dead_letters;
        in_transit.settled.extend(open.discarded().map(|number| (number, Outcome::Discarded)));
        Ok(Ok(()))
    }

    /// Returns whether the open dead letters were compared with the stream. Nothing may be sent before that.
    pub(crate) fn has_compared_dead_letters(&self) -> bool {
        self.dead_letters.in_transit.to_compare.is_empty()
    }

    /// Returns whether the store of dead letters was read since the slot was last taken over.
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

    /// Returns the next request to the store of dead letters.
    pub(crate) fn next_job(&mut self) -> Option<Job> {
        let sequence = self.stream.as_ref().map_or(0, |stream| stream.last_sequence);
        let may_come = self.deadline.is_none() && self.has_caught_up();
        let job = self.dead_letters.next_job(Instant::now(), may_come.then_some(sequence));
        self.dead_letters.in_transit.is_writing = matches!(job, Some(Job::Put(..) | Job::Settle(..)));
        job
    }

    /// Returns whether everything was received that an earlier process may have sent. Until then, such a message could
    /// still arrive. In the modes that name the expected sequence, it could take the sequence that a dead letter
    /// expects. And if the stream has lost that message, a reader may have seen it at that sequence.
    fn has_caught_up(&self) -> bool {
        let received = self.last_place().commit_lsn.max(self.window.last_mark());
        !matches!(self.generation.mode, PublisherMode::Chain | PublisherMode::Atomic) && !self.has_journal()
            || received >= self.takeover.wal_end
    }

    /// Returns the position after everything in the window.
    fn last_place(&self) -> Position {
        self.window.newest().map_or_else(|| self.resume_from(), |entry| entry.position)
    }

    /// Handles an answer of the store of dead letters. Fails if the store has lost dead letters.
    pub(crate) fn answered(&mut self, (job, answer): (Job, Result<Answer, Fault>)) -> Result<(), Fault> {
        self.dead_letters.in_transit.is_writing = false;
        if matches!(job, Job::Decisions) {
            self.dead_letters.decisions_read(Instant::now());
        }
        let answer = match answer {
            Ok(answer) => answer,
            Err(fault) if fault.action == Action::Gap => return Err(fault),
            Err(fault) if fault.code == DEAD_LETTERS_TAKEN => {
                warn!(code = %fault.code, "{fault}");
                self.taken_over();
                return Ok(());
            }
            Err(fault) => {
                let now = Instant::now();
                self.dead_letters.not_before = now + self.dead_letters.backoff.next_pause(now, fault.retry_within);
                // These two are requested again anyway.
                self.dead_letters.in_transit.failed = (!matches!(job, Job::Decisions | Job::Forget(..))).then_some(job);
                self.store_failed(&fault);
                return Ok(());
            }
        };
        self.dead_letters.backoff.reset();
        self.monitor.dead_letters_work();
        match (job, answer) {
            (Job::Put(entries, dead_letters), Answer::Open(stored)) => {
                for ((entry, dead_letter), open) in entries.into_iter().zip(dead_letters).zip(stored) {
                    self.monitor.metrics.dead_lettered.inc();
                    // An operator may have decided before the answer came.
                    if open.state == DeadLetterState::Discarded {
                        self.dead_letters.in_transit.settled.push((open.number, Outcome::Discarded));
                    }
                    self.dead_letters.open.was_stored(dead_letter.event.key(), open);
                    self.leave(entry);
                    // The broker has answered, and no later event may come whose acknowledgement would end the fault.
                    if dead_letter.reason == SAME_ID.name() {
                        self.monitor.progress();
                    }
                }
            }
            (Job::Settle(outcomes, _), _) => {
                for (number, outcome) in outcomes {
                    if !matches!(outcome, Outcome::Refused { .. }) {
                        debug!(dead_letter = number, ?outcome, "dead letter settled");
                        self.dead_letters.open.settled(number);
                    }
                }
            }
            (Job::Take(numbers, _), Answer::Taken(dead_letters)) => {
                let mut dead_letters: HashMap<u64, DeadLetter> = dead_letters.into_iter().collect();
                for number in numbers {
                    match dead_letters.remove(&number) {
                        // An operator has changed the decision.
                        Some(dead_letter) if dead_letter.state == DeadLetterState::Discarded => {
                            self.dead_letters.in_transit.settled.push((number, Outcome::Discarded));
                        }
                        Some(dead_letter) => self.dead_letters.in_transit.returning.push((number, dead_letter)),
                        // Somebody has removed it from the store by hand.
                        None => self.dead_letters.open.settled(number),
                    }
                }
            }
            (Job::Decisions, Answer::Open(asked)) => {
                // If it was found in the stream meanwhile, that result is stored next.
                let known: HashSet<u64> =
                    self.dead_letters.in_transit.settled.iter().map(|(number, _)| *number).collect();
                for dead_letter in asked {
                    let number = dead_letter.number;
                    if !known.contains(&number) && self.dead_letters.open.decide(dead_letter) {
                        self.dead_letters.in_transit.settled.push((number, Outcome::Discarded));
                    }
                }
            }
            _ => {}
        }
        self.confirm();
        self.show_dead_letters();
        Ok(())
    }

    /// Returns whether dead letters can enter the lane now. If transactions are stored as a whole, this is possible
    /// only between two of them.
    pub(crate) fn can_return(&self) -> bool {
        !self.dead_letters.in_transit.returning.is_empty()
            && (!self.generation.groups() || self.window.is_between_transactions())
    }

    /// Returns the dead letters that may already be in the stream, and the sequence after which to look for them before
    /// they enter the lane.
    pub(crate) fn may_be_stored(&self) -> Option<(HashSet<IdDigest>, u64)> {
        let sent = || {
            self.dead_letters.in_transit.returning.iter().filter(|(_, dead_letter)| dead_letter.sent_after.is_some())
        };
        let behind = sent().filter_map(|(_, dead_letter)| dead_letter.sent_after).min()?;
        Some((sent().filter_map(|(_, dead_letter)| dead_letter.event.id_digest()).collect(), behind))
    }

    /// Takes the ids that the stream contains after that sequence, with their own sequences.
    pub(crate) fn found_stored_before(&mut self, sequences: &HashMap<IdDigest, u64>) {
        for (number, mut dead_letter) in std::mem::take(&mut self.dead_letters.in_transit.returning) {
            let id = dead_letter.sent_after.take().and_then(|_| dead_letter.event.id_digest());
            if let Some(sequence) = id.and_then(|id| sequences.get(&id)) {
                self.dead_letters.in_transit.known_ids.remove(&number);
                self.record_dead_letter(&dead_letter);
                self.retry_stored(number, *sequence, None);
            } else {
                self.dead_letters.in_transit.returning.push((number, dead_letter));
            }
        }
    }

    /// Moves dead letters into the lane, if that is still possible.
    pub(crate) fn return_dead_letters(&mut self) {
        if self.can_return() {
            for (number, dead_letter) in std::mem::take(&mut self.dead_letters.in_transit.returning) {
                self.return_one(number, &dead_letter);
            }
        }
    }

    /// Puts a dead letter into the lane, after everything that is there.
    fn return_one(&mut self, number: u64, dead_letter: &DeadLetter) {
        if self.dead_letters.in_transit.known_ids.remove(&number) {
            return self.retry_shares_id(number);
        }
        let message = match self.message_of(dead_letter) {
            Ok(message) => message,
            Err(fault) => return self.retry_failed(number, &fault),
        };
        let Some(admission) = self.dead_letters.open.enter(number, self.window.end()) else { return };
        // After a failure, publishing resumes from this position, not from the event's original one.
        let place = self.last_place();
        self.budget.add(message.size());
        self.window.admit_dead_letter(Arc::new(message), place, admission, Instant::now());
    }

    pub(super) fn message_of(&mut self, dead_letter: &DeadLetter) -> Result<OutboundMessage, Fault> {
        let DeadLetter { position, commit_time, event, subject, .. } = dead_letter;
        let made = self.dead_letters.composer.message(event, *position, *commit_time, subject.as_deref());
        let mut message = made.map_err(|error| {
            let (code, hint) = (error.code(), error.hint());
            Fault::new(code, format!("the event at {position} cannot be published")).hint(hint).cause(error)
        })?;
        // This header tells a read-back that the message's position does not show its place in the stream.
        message.headers = message.headers.with(headers::DEAD_LETTER, dead_letter.state.name());
        Ok(message)
    }

    /// Notes that the retry of a dead letter failed.
    pub(super) fn retry_refused(&mut self, number: u64, dead_letter: u64, fault: &Fault) {
        self.retry_failed(dead_letter, fault);
        self.omit(number);
        self.confirm();
    }

    /// Decides about a dead letter that was sent and is not in the stream, although the broker knows its id.
    fn retry_shares_id(&mut self, dead_letter: u64) {
        if self.generation.missing.is_none() {
            return self.retry_failed(dead_letter, &same_id());
        }
        // The message may have been removed since then.
        self.dead_letters.open.stored(dead_letter);
        self.dead_letters.in_transit.settled.push((dead_letter, Outcome::Stored(None)));
    }

    fn retry_failed(&mut self, dead_letter: u64, fault: &Fault) {
        let hint = fault.printed_hint().map(display);
        warn!(dead_letter, code = %fault.code, error = fault.summary(), hint, "the retry of a dead letter failed");
        self.dead_letters.open.refused(dead_letter, fault.code.name());
        self.dead_letters
            .in_transit
            .settled
            .push((dead_letter, Outcome::Refused { code: fault.code, error: fault.summary() }));
    }

    /// Notes that a dead letter is in the stream. `position` is that of the message at the sequence, if it is known.
    pub(super) fn retry_stored(&mut self, dead_letter: u64, sequence: u64, position: Option<Position>) {
        self.dead_letters.open.stored(dead_letter);
        let InTransit { settled, published, mark_to_store, .. } = &mut self.dead_letters.in_transit;
        settled.push((dead_letter, Outcome::Stored(Some(sequence))));
        if let Some(stream) = &self.stream {
            let event = position.map(|position| StoredEvent { sequence, position }).or(stream.event);
            let mark = StreamMark { last_sequence: sequence, event, ..stream.clone() };
            published.get_or_insert_with(|| mark.clone()).learn(&mark);
            mark_to_store.clone_from(published);
        }
        // A store in the broker goes back together with the stream. Then the checkpoint shows it.
        self.progress.send_if_modified(|progress| {
            let stream = progress.stream.as_mut().filter(|stream| stream.last_sequence < sequence);
            stream.map(|stream| stream.last_sequence = sequence).is_some()
        });
    }

    fn store_failed(&mut self, fault: &Fault) {
        self.monitor.dead_letters_fault(fault, self.dead_letters.holds_events());
        if self.dead_letters.logged.should_log(fault.code) {
            log_fault!(warn, fault, "the store of dead letters is unavailable; retrying");
        }
    }

    fn show_dead_letters(&self) {
        self.monitor.dead_letters(self.dead_letters.open.reasons());
    }
}

//! Handles the result of each message: acknowledged, already in the stream, or rejected. Finished entries leave the
//! window (the queue of unacknowledged events), which advances the confirmed position (the low watermark).
//!
//! A *token* numbers a message within its *generation*, which lasts from opening the stream until the first failure.

mod same_id;

use std::time::Duration;

use prometheus::local::LocalHistogram;
use tokio::time::Instant;
use tracing::field::display;
use tracing::{debug, error, info, trace, warn};
use waljet_event::{Position, Timestamp};
use waljet_fault::{Action, Fault};

pub(super) use self::same_id::same_id;
use super::SinkState;
use super::slow_start::SlowStart;
use crate::delivery::window::{KnownId, WindowEntry};
use crate::metrics::ByLabel;
use crate::observer::report;
use crate::status::StatusTracker;
use crate::{Ack, Confirmed, PublisherMode, Rejection, StoredEvent, StreamMark, error};

/// How often the metrics of durations are updated.
const METRICS_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The hint for an event that can never be published if no dead letters are kept.
const WITHOUT_DEAD_LETTERS: &str = "fix the service that writes the row; to continue without this event, set \
    dead_letter.order = \"park\" and restart the relay, which then keeps the event as a dead letter";

impl SinkState {
    /// Keeps an event that cannot be published at the front, and reports that it blocks publishing.
    pub(crate) fn report_blocked(&mut self, number: u64) {
        self.put_back(number);
        let stores_dead_letters = self.dead_letters.stores_dead_letters();
        let Some(entry) = self.window.get_mut(number) else { return };
        let Some(refusal) = &mut entry.refusal else { return };
        // Hints for invalid rows mention dead-letter commands, so replace them. Hints from NATS name a limit, and stay.
        let is_invalid_row = error::CODES.iter().any(|(code, _)| *code == refusal.fault.code);
        let is_refused = refusal.fault.action == Action::DeadLetter && !stores_dead_letters;
        if is_refused && (is_invalid_row || refusal.fault.advice.is_none()) {
            refusal.fault.set_advice(Some(WITHOUT_DEAD_LETTERS.into()));
        }
        let (position, fault) = (entry.position, &refusal.fault);
        self.status_tracker.sink_blocked(fault);
        if self.logged.should_log(fault.code) {
            let (code, error, hint) = (fault.code, fault.summary(), fault.printed_hint().map(display));
            error!(%position, %code, error, hint, "event cannot be published; later events are waiting");
        }
    }

    /// Marks the acknowledged messages as stored, removes them from the window, and advances the confirmed position.
    pub(crate) fn handle_ack(&mut self, ack: Ack) {
        self.status_tracker.mark_alive();
        let now = (Instant::now(), (self.clock)());
        // An acknowledgement also covers all earlier messages in flight, except in `lanes` mode.
        let first = if self.generation.mode == PublisherMode::Lanes {
            ack.token
        } else {
            self.generation.in_flight.first_token()
        };
        if self.absorb_progress_report(&ack) {
            return;
        }
        if ack.duplicate {
            self.generation.handle_duplicate(ack.token);
            if !self.generation.has_independent_messages() {
                self.slow_start = SlowStart::ONE;
            }
            // The stored message with this id may be another event, so a duplicate is not yet proof (see `same_id`).
            // Both calls change the state, and return `true` if they have dealt with the acknowledgement. The first
            // finishes a single entry whose message the stream has removed. The second ends the generation, so that the
            // stream is read back.
            if first == ack.token && self.count_as_stored_if_removed(ack)
                || self.end_generation_to_verify(first..=ack.token)
            {
                return;
            }
        }
        self.generation.has_stored |= !ack.duplicate;
        self.add_acknowledged_to_journal(first..=ack.token, ack, now.1);
        let in_flight = self.generation.in_flight.len();
        let acknowledged = self.generation.in_flight.entry_number(ack.token);
        let last_stored = (first..=ack.token).filter_map(|token| self.mark_stored(token, ack, now)).last();
        if !ack.duplicate || self.generation.has_independent_messages() {
            self.slow_start.raise(in_flight - self.generation.in_flight.len());
        }
        if let Some(number) = last_stored {
            if let Some(entry) = self.window.get(number) {
                let event = StoredEvent { sequence: ack.sequence, position: entry.position };
                // Remember the stream's last event, if the acknowledged sequence belongs to this entry. Skip a retried
                // dead letter: its entry has the position at which it was queued, but its message has the original one.
                let is_at_sequence = acknowledged == last_stored && entry.dead_letter.is_none();
                let is_new_last_event =
                    |stream: &&mut StreamMark| is_at_sequence && stream.last_sequence < ack.sequence;
                if let Some(stream) = self.stream.as_mut().filter(is_new_last_event) {
                    stream.event = Some(event);
                }
                self.status_tracker.acknowledged(ack.sequence, entry.position);
                trace!(position = %entry.position, sequence = ack.sequence, "acknowledged");
            }
            self.remove_from_window(number);
        }
        self.latencies.flush(now.0, self.window.is_empty());
        self.generation.resume_pipelining_if_idle();
        if let Some(stream) = &mut self.stream {
            stream.last_sequence = stream.last_sequence.max(ack.sequence);
        }
        self.publish_progress();
    }

    /// Marks the message with this token as stored. `ack` is its own acknowledgement, or a later one that covers it.
    /// Returns the number of its entry, which the caller must remove from the window; `None` if it was not in flight.
    fn mark_stored(&mut self, token: u64, ack: Ack, now: (Instant, Timestamp)) -> Option<u64> {
        let number = self.generation.in_flight.mark_stored(token)?;
        let duplicate = ack.duplicate && token == ack.token;
        self.free_key(number);
        if let Some(entry) = self.window.get_mut(number) {
            entry.done = true;
            self.latencies.observe(&self.status_tracker, entry, duplicate, now);
            if let Some(observer) = &self.observer {
                report(&**observer, entry, now);
            }
            // In `fast` mode, NATS responds once per batch, and does not say which of its events was the duplicate.
            let batch = self.generation.mode == PublisherMode::Fast;
            // A duplicate is suspicious only if the event was not sent before.
            let is_first_send = if batch { !self.generation.sent_again } else { entry.attempts == 1 };
            if duplicate && is_first_send && self.same_id_logged.should_log(error::SAME_ID) {
                let Position { commit_lsn, ordinal, .. } = entry.position;
                let sequence = ack.sequence;
                let at_or_before = if batch { " at or shortly before this position" } else { "" };
                warn!(%commit_lsn, ordinal, sequence, code = %error::SAME_ID, "NATS reported an event{at_or_before} as \
                    a duplicate; the ids of two events may be the same");
            }
        }
        if let Some(WindowEntry { dead_letter: Some(admission), message, .. }) = self.window.get(number) {
            // `ack.sequence` holds this message only if the acknowledgement is for this token and reports no duplicate.
            let is_own = token == ack.token && !ack.duplicate;
            let position = message.as_ref().map(|message| message.position).filter(|_| is_own);
            self.retry_stored(admission.dead_letter, ack.sequence, position);
        }
        Some(number)
    }

    /// Finishes an entry without sending it, because the read-back found its event in the stream.
    pub(crate) fn skip_stored_entry(&mut self, number: u64) {
        self.generation.has_skipped = true;
        if let Some(entry) = self.window.get(number) {
            self.generation.stored.remove(entry);
        }
        match self.window.get(number).and_then(|entry| Some((entry, entry.known_id?))) {
            Some((entry, known)) => {
                let now = (Instant::now(), (self.clock)());
                self.latencies.observe(&self.status_tracker, entry, known == KnownId::Its, now);
            }
            None => {
                self.status_tracker.metrics.skipped.inc();
                self.skipped.skipped();
            }
        }
        self.status_tracker.progress();
        self.notify_observer(number);
        self.finish_entry(number);
        self.publish_progress();
    }

    /// Tells the observer, if there is one, that the delivery of an event has ended.
    pub(super) fn notify_observer(&self, number: u64) {
        if let (Some(observer), Some(entry)) = (&self.observer, self.window.get(number)) {
            report(&**observer, entry, (Instant::now(), (self.clock)()));
        }
    }

    /// Removes an entry from the window, and allows the next one of its key to be sent.
    pub(crate) fn finish_entry(&mut self, number: u64) {
        self.free_key(number);
        self.remove_from_window(number);
    }

    /// Allows the next event of an entry's key to be sent.
    pub(super) fn free_key(&mut self, number: u64) {
        self.generation.free_key(number, &self.window);
    }

    /// Removes an entry from the window, and frees its capacity. Its ordering key must be free already.
    pub(super) fn remove_from_window(&mut self, number: u64) {
        self.add_to_record_only_journal(number);
        let (events, bytes) = self.window.mark_done(number);
        self.budget.release(events, bytes);
    }

    /// Handles a rejection by NATS: restarts slow start, and returns the fault that ends the generation.
    pub(crate) fn handle_rejection(&mut self, rejection: Rejection) -> Fault {
        let Rejection { token, fault } = rejection;
        if token.is_some() {
            self.slow_start = SlowStart::ONE;
        }
        match (fault.action, token.and_then(|token| self.generation.in_flight.entry_number(token))) {
            // Only this event is at fault. It is set aside here, and publishing can resume with a new generation.
            (Action::DeadLetter, Some(number)) => {
                let mut again = Fault::acting(fault.code, Action::Retry, fault.message.clone());
                again.retry_within = fault.retry_within;
                self.reject_entry(number, fault);
                again
            }
            _ => fault,
        }
    }

    /// Reports a failed generation in the status, the metrics and the log.
    pub(crate) fn report_failure(&mut self, fault: &Fault) {
        self.status_tracker.sink_fault(fault);
        self.status_tracker.metrics.publish_retries.with_label_values(&[fault.code.name()]).inc();
        let (code, error, hint) = (fault.code, fault.summary(), fault.printed_hint().map(display));
        let waiting = self.window.len();
        if matches!(fault.action, Action::Halt | Action::Gap) {
            // The caller logs it when it ends the process.
            debug!(%code, error, waiting, "publishing failed permanently");
        } else if code == error::MODE_CHANGE {
            info!(%code, "{error}");
        } else if self.logged.should_log(fault.code) {
            warn!(%code, error, hint, waiting, "publishing failed; resuming from the first event that is not confirmed as stored");
        } else {
            debug!(%code, error, waiting, "publishing failed again");
        }
        self.publish_status();
    }

    /// Passes the window's confirmed position to the checkpoint writer, if it has advanced.
    pub(super) fn publish_progress(&self) {
        let Some(lsn) = self.window.confirmed() else { return };
        let Some(history) = self.identity.as_ref().map(|identity| identity.history) else { return };
        let raised = self.progress.send_if_modified(|progress| {
            let raise = progress.confirmed.is_none_or(|old| old.lsn < lsn);
            if raise {
                progress.confirmed = Some(Confirmed { history, lsn });
                progress.last_commit = self.window.last_commit().or(progress.last_commit);
                if let (Some(reported), Some(stream)) = (&mut progress.stream, &self.stream) {
                    (reported.last_sequence, reported.event) = (stream.last_sequence, stream.event);
                }
            }
            raise
        });
        if raised {
            debug!(%lsn, "everything up to here is stored");
            self.status_tracker.confirmed(lsn);
        }
    }
}

/// Buffers latency samples locally. Adding each one to the shared histograms would cost more than all other metrics
/// together.
#[derive(Debug)]
pub(super) struct LatencyBuffer {
    publish_to_ack: LocalHistogram,
    commit_to_ack: LocalHistogram,
    by_label: Option<ByLabel>,
    flushed_at: Instant,
}

impl LatencyBuffer {
    pub(super) fn new(status_tracker: &StatusTracker) -> Self {
        let metrics = &status_tracker.metrics;
        let (publish_to_ack, commit_to_ack) = (metrics.publish_to_ack.local(), metrics.commit_to_ack.local());
        Self { publish_to_ack, commit_to_ack, by_label: metrics.by_label.clone(), flushed_at: Instant::now() }
    }

    /// Counts an event as stored or as a duplicate, and samples its latencies.
    fn observe(
        &mut self,
        status_tracker: &StatusTracker,
        entry: &WindowEntry,
        duplicate: bool,
        (at, time): (Instant, Timestamp),
    ) {
        let counter = if duplicate { &status_tracker.metrics.duplicate } else { &status_tracker.metrics.stored };
        counter.inc();
        if let Some(sent_at) = entry.sent_at {
            self.publish_to_ack.observe(at.duration_since(sent_at).as_secs_f64());
        }
        if let Some(message) = &entry.message {
            if let Some(by_label) = self.by_label.as_mut().filter(|_| !duplicate) {
                by_label.count(&message.row);
            }
            let micros = time.0.saturating_sub(entry.commit_time.0);
            self.commit_to_ack.observe(micros.max(0) as f64 / 1e6);
        }
    }

    /// Flushes the samples to the shared histograms if `at_once` is set or the flush interval has passed.
    fn flush(&mut self, now: Instant, at_once: bool) {
        if at_once || now.duration_since(self.flushed_at) >= METRICS_FLUSH_INTERVAL {
            self.flushed_at = now;
            self.publish_to_ack.flush();
            self.commit_to_ack.flush();
        }
    }
}

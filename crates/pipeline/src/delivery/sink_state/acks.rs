//! Handles the outcome of each event that the sink task publishes: NATS has acknowledged it, already has it, or has
//! rejected it.
//!
//! Each event waits as a numbered *entry* in the *window*, the queue of unacknowledged events. When the oldest entries
//! leave the window, the confirmed position advances, and is passed to the checkpoint writer.
//!
//! An acknowledgement refers to its message by a *token*, which counts the messages of one *generation*. A generation
//! lasts from opening the stream until the first failure. Each one begins with a *read-back*, which reads the stream to
//! learn which events are already stored. A *dead letter* is an event that was set aside because it cannot be
//! published.

mod same_id;

use std::time::Duration;

use prometheus::local::LocalHistogram;
use tokio::time::Instant;
use tracing::field::display;
use tracing::{debug, error, info, trace, warn};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::{Action, Fault};

pub(super) use self::same_id::same_id;
use super::SinkState;
use super::slow_start::SlowStart;
use crate::delivery::window::{KnownId, WindowEntry};
use crate::metrics::ByLabel;
use crate::observer::report;
use crate::read_back::watermark::after;
use crate::status::StatusTracker;
use crate::{Ack, Confirmed, PublisherMode, Rejection, StoredEvent, error};

/// How often the metrics of durations are updated.
const METRICS_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The hint for an event that can never be published if no dead letters are kept.
const WITHOUT_DEAD_LETTERS: &str = "fix the service that writes the row; to continue without this event, set \
    dead_letter.order = \"park\" and restart the relay, which then keeps the event as a dead letter";

impl SinkState {
    /// Reports that an event cannot be published and blocks later events. Its entry remains the next one to send.
    pub(crate) fn report_blocked(&mut self, number: u64) {
        self.put_back(number);
        let stores_dead_letters = self.dead_letters.stores_dead_letters();
        let Some(entry) = self.window.get_mut(number) else { return };
        let Some(refusal) = &mut entry.refusal else { return };
        // The hint for an invalid row names dead-letter commands, which are useless if no dead letters are kept, so
        // replace it. The hint for a rejection by NATS names the limit to raise, and stays.
        let is_invalid_row =
            entry.message.is_none() || error::CODES.iter().any(|(code, _)| *code == refusal.fault.code);
        let lacks_dead_letter_store = refusal.fault.action == Action::DeadLetter && !stores_dead_letters;
        if lacks_dead_letter_store && (is_invalid_row || refusal.fault.advice.is_none()) {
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
        let instant = Instant::now();
        let timestamp = (self.clock)();
        // An acknowledgement also covers all earlier messages in flight, except in `lanes` mode, where messages with
        // different ordering keys are acknowledged independently.
        let first_token = if self.generation.mode == PublisherMode::Lanes {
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
            // A duplicate does not prove that this event is stored: the message with its id may be another event (see
            // `same_id`). If the stream has already removed that message, there is nothing left to check.
            let covers_one_message = first_token == ack.token;
            if covers_one_message && self.count_as_stored_if_removed(ack) {
                return;
            }
            // Otherwise end the generation, so that the next read-back shows which event the stream has.
            if self.end_generation_to_verify(first_token..=ack.token, ack.sequence) {
                return;
            }
        }
        self.generation.has_stored |= !ack.duplicate;
        self.add_acknowledged_to_journal(first_token..=ack.token, ack, timestamp);

        let in_flight_before = self.generation.in_flight.len();
        let acknowledged_entry = self.generation.in_flight.entry_number(ack.token);
        let mut last_stored = None;
        for token in first_token..=ack.token {
            last_stored = self.mark_stored(token, ack, (instant, timestamp)).or(last_stored);
        }
        if !ack.duplicate {
            self.watermark_acknowledged(ack, in_flight_before - self.generation.in_flight.len());
        }
        // Slow start: each stored message raises the limit on the messages in flight.
        if !ack.duplicate || self.generation.has_independent_messages() {
            self.slow_start.raise(in_flight_before - self.generation.in_flight.len());
        }
        if let Some(number) = last_stored {
            self.record_last_stored(number, ack.sequence, acknowledged_entry == last_stored);
            self.remove_from_window(number);
        }
        self.latencies.flush(instant, self.window.is_empty());
        self.generation.resume_pipelining_if_idle();
        if let Some(stream) = &mut self.stream {
            stream.last_sequence = stream.last_sequence.max(ack.sequence);
        }
        self.publish_progress();
    }

    /// Reports the last entry that an acknowledgement covers, and remembers it as the stream's last event if it is.
    /// `is_at_sequence` says whether `sequence` is that of this entry's message, and not of a later one.
    fn record_last_stored(&mut self, number: u64, sequence: u64, is_at_sequence: bool) {
        let Some(entry) = self.window.get(number) else { return };
        // Skip a retried dead letter: its entry has the position at which it was queued, but its message has the
        // original position.
        if is_at_sequence
            && entry.dead_letter.is_none()
            && let Some(stream) = &mut self.stream
            && stream.last_sequence < sequence
        {
            stream.event = Some(StoredEvent { sequence, position: entry.position });
        }
        self.status_tracker.acknowledged(sequence, entry.position);
        trace!(position = %entry.position, sequence, "acknowledged");
    }

    /// Marks the message with this token as stored. `ack` is its own acknowledgement, or a later one that covers it.
    /// Returns the number of its entry, which the caller must remove from the window; `None` if it was not in flight.
    fn mark_stored(&mut self, token: u64, ack: Ack, now: (Instant, Timestamp)) -> Option<u64> {
        let number = self.generation.in_flight.mark_stored(token)?;
        let duplicate = ack.duplicate && token == ack.token;
        self.free_key(number);
        if let Some(entry) = self.window.get_mut(number) {
            entry.done = true;
            // The message of a retried dead letter has its original position.
            self.watermarks.extend_to(after(entry.message.as_ref().map_or(entry.position, |message| message.position)));
            self.latencies.observe(&self.status_tracker, entry, duplicate, now);
            if let Some(observer) = &self.observer {
                report(&**observer, entry, now);
            }
            // In `fast` mode, NATS responds once per batch, and does not say which of its events was the duplicate.
            let is_batch = self.generation.mode == PublisherMode::Fast;
            // A duplicate is suspicious only if the event was not sent before.
            let is_first_send = if is_batch { !self.generation.sent_again } else { entry.attempts == 1 };
            if duplicate && is_first_send && self.same_id_logged.should_log(error::SAME_ID) {
                let Position { commit_lsn, ordinal, .. } = entry.position;
                let sequence = ack.sequence;
                let at_or_before = if is_batch { " at or shortly before this position" } else { "" };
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
            // The event was sent, and NATS reported a duplicate for it (`KnownId::Its`) or for its batch.
            Some((entry, known)) => {
                let now = (Instant::now(), (self.clock)());
                self.latencies.observe(&self.status_tracker, entry, known != KnownId::OneOfBatch, now);
            }
            // NATS has reported no duplicate for the event, so it counts as skipped.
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
        let rejected_entry = token.and_then(|token| self.generation.in_flight.entry_number(token));
        match (fault.action, rejected_entry) {
            // Only this event is at fault. It is set aside here, and publishing can resume with a new generation.
            (Action::DeadLetter, Some(number)) => {
                let mut retryable = Fault::acting(fault.code, Action::Retry, fault.message.clone());
                retryable.retry_within = fault.retry_within;
                self.reject_entry(number, fault);
                retryable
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
    pub(super) fn publish_progress(&mut self) {
        self.watermarks.advance(&self.resume_from(), self.window.confirmed().unwrap_or(Lsn::ZERO));
        let Some(lsn) = self.window.confirmed() else { return };
        let Some(history) = self.identity.as_ref().map(|identity| identity.history) else { return };
        let is_held = self.takeover.commits.is_pending();
        let raised = self.progress.send_if_modified(|progress| {
            let was_held = std::mem::replace(&mut progress.is_held, is_held);
            let raise = progress.confirmed.is_none_or(|old| old.lsn < lsn);
            if raise {
                progress.confirmed = Some(Confirmed { history, lsn });
                progress.last_commit = self.window.last_commit().or(progress.last_commit);
                let created = self.stream.as_ref().map(|stream| &stream.created);
                let is_same_stream = progress.stream.as_ref().is_none_or(|reported| Some(&reported.created) == created);
                progress.low_watermark =
                    self.watermarks.confirmed().filter(|_| is_same_stream && self.identifies_by_position());
                if let (Some(reported), Some(stream)) = (&mut progress.stream, &self.stream) {
                    reported.last_sequence = stream.last_sequence;
                    reported.event = stream.event;
                }
            }
            raise || was_held != is_held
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
        Self {
            publish_to_ack: metrics.publish_to_ack.local(),
            commit_to_ack: metrics.commit_to_ack.local(),
            by_label: metrics.by_label.clone(),
            flushed_at: Instant::now(),
        }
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
            if !duplicate && let Some(by_label) = &mut self.by_label {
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

//! Decides which events become dead letters, and schedules the requests to the dead-letter store.
//!
//! An event that can never be published becomes a dead letter. Later events with its ordering key are *parked*: they
//! wait behind it in the store, so that the key keeps its order. Both leave the *window* (the sink task's queue of
//! numbered entries) once the store has them. A dead letter is *open* until it is *settled*: published or discarded.
//!
//! The store handles one request at a time: *put* adds dead letters, *take* reads those that are to be retried, and
//! *settle* writes their outcomes. The `returning` module handles the responses, and queues the retried events.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use waljet_event::{OrderingKey, Position};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};

use super::SinkState;
use crate::dead_letter::{LetterSearch, OpenLetters, StoreRequest};
use crate::delivery::window::WindowEntry;
use crate::error::{DEAD_LETTERS_FULL, PARKED};
use crate::message::compose::Composer;
use crate::retry::Backoff;
use crate::{
    DeadLetter, DeadLetterOptions, DeadLetterOrder, DeadLetterOutcome, DeadLetterState, FailureLog, IdDigest,
    KnownDeadLetters, KnownRows, PipelineOptions, PublisherMode, StreamMark,
};

/// How often to poll for operators' decisions while there are dead letters. If a poll takes longer, the pause is as
/// long as the poll, so that other requests to the store are not starved.
const DECISION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often old dead letters are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(3600);

/// The maximum number of dead letters in one request to the store.
const MAX_DEAD_LETTERS: usize = 256;

/// The maximum number of bytes in one request to the store. A larger dead letter is sent alone.
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// The sink task's knowledge of dead letters, and its pending requests to their store.
#[derive(Debug)]
pub(crate) struct DeadLetterTracker {
    pub(super) options: DeadLetterOptions,
    /// Builds the message of a retried dead letter.
    pub(super) composer: Composer,
    /// The unresolved dead letters, and the keys that they block.
    pub(super) open: OpenLetters,
    /// What the store contained when it was loaded. These events are skipped if the source sends them again.
    pub(super) known: KnownDeadLetters,
    /// In a catch-up, which publishes from the tables: what is known about the rows that it reads.
    pub(crate) rows_to_come: KnownRows,
    /// The ordering keys of the open dead letters among `rows_to_come`, by event id, until the catch-up reaches the
    /// row.
    pub(super) keys_ahead: HashMap<IdDigest, OrderingKey>,
    /// How often another relay had the slot.
    pub(super) handovers: u64,
    /// Pending work on dead letters since this relay last acquired the slot.
    pub(super) in_transit: InTransit,
    pub(super) backoff: Backoff,
    /// When a failed request may be repeated.
    pub(super) not_before: Instant,
    /// The round-robin position among the kinds of requests.
    last_kind: RequestKind,
    /// When the last poll for operators' decisions began.
    polled_at: Instant,
    /// When the next poll for decisions is due.
    next_poll_at: Instant,
    /// When old dead letters are removed next.
    next_purge_at: Instant,
    pub(super) logged: FailureLog,
}

/// The kinds of requests to the store that take turns.
#[derive(Clone, Copy, Debug)]
enum RequestKind {
    Put,
    Settle,
    Take,
}

/// Dead letters that are moving between the window and their store. This state is discarded after another relay had the
/// slot, because that relay has handled them.
#[derive(Debug, Default)]
pub(super) struct InTransit {
    /// Whether the content of the store was read.
    pub(super) loaded: bool,
    /// The open dead letters that were read from the store, until they are compared with the stream.
    pub(super) to_compare: LetterSearch,
    /// The state of the stream after the last dead letter was published.
    pub(super) published: Option<StreamMark>,
    /// A copy of `published` that still has to be written to the store.
    pub(super) mark_to_store: Option<StreamMark>,
    /// Whether the store has rejected a request because another relay has taken over the dead letters.
    pub(super) taken_over: bool,
    /// Whether a takeover dropped events that this run had to store before it ends.
    pub(super) left_events: bool,
    /// The numbers of retried dead letters for which, or for whose batch, NATS reported a duplicate.
    pub(super) known_ids: HashSet<u64>,
    /// New dead letters to store, each with the number of its window entry.
    pub(super) to_store: Vec<(u64, DeadLetter)>,
    /// The outcomes that still have to be written to the store, each with the number of its dead letter.
    pub(super) settled: Vec<(u64, DeadLetterOutcome)>,
    /// Dead letters to retry, with their numbers. They were read from the store, and are not yet in the window.
    pub(super) to_retry: Vec<(u64, DeadLetter)>,
    /// The request that failed, and is repeated after the backoff.
    pub(super) failed: Option<StoreRequest>,
    /// Whether the running request stores dead letters or results.
    pub(super) is_writing: bool,
}

impl InTransit {
    /// Returns whether the store lacks some changes. After a crash, the next relay would then park different events.
    pub(super) fn is_ahead_of_store(&self) -> bool {
        self.is_writing || !self.to_store.is_empty() || !self.settled.is_empty() || self.failed.is_some()
    }
}

/// What to do with an entry when it is next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handling {
    /// Send it.
    Send,
    /// Make it a dead letter, or park it behind one.
    DeadLetter,
    /// Wait until it can be sent.
    Wait,
    /// Do nothing: the entry is stored, or on its way to the dead-letter store.
    Done,
    /// Remove the entry: it is a retried dead letter from before the stream was reopened, and will be added again.
    Recalled,
}

impl DeadLetterTracker {
    pub(crate) fn new(options: &PipelineOptions, seed: u64) -> Self {
        let now = Instant::now();
        Self {
            open: OpenLetters::new(options.dead_letters.order),
            options: options.dead_letters,
            composer: Composer::new(&options.outbox, options.route.clone(), options.headers.clone()),
            known: KnownDeadLetters::default(),
            rows_to_come: KnownRows::default(),
            keys_ahead: HashMap::new(),
            handovers: 0,
            in_transit: InTransit::default(),
            backoff: Backoff::new(options.retry, seed),
            not_before: now,
            last_kind: RequestKind::Take,
            polled_at: now,
            next_poll_at: now + DECISION_POLL_INTERVAL,
            next_purge_at: now + DECISION_POLL_INTERVAL,
            logged: FailureLog::default(),
        }
    }

    /// Returns what to do with an entry that is not stored yet.
    pub(crate) fn handling(&self, number: u64, entry: &WindowEntry, now: Instant) -> Handling {
        if entry.done || entry.to_dead_letters {
            return Handling::Done;
        }
        if entry.dead_letter.is_some_and(|admission| !self.open.is_current(admission)) {
            return Handling::Recalled;
        }
        let Some(refusal) = &entry.refusal else {
            let key = entry.key.filter(|_| entry.dead_letter.is_none());
            let must_be_parked = key.is_some_and(|key| self.open.park_reason(key, number).is_some());
            return if must_be_parked { Handling::DeadLetter } else { Handling::Send };
        };
        // The event was rejected. If it cannot become a dead letter, it blocks the queue, and is retried after a delay.
        match refusal.fault.action {
            Action::DeadLetter if self.stores_dead_letters() => Handling::DeadLetter,
            _ if entry.message.is_some() && refusal.retry_at <= now => Handling::Send,
            _ => Handling::Wait,
        }
    }

    /// Returns whether events that can never be published become dead letters.
    pub(super) fn stores_dead_letters(&self) -> bool {
        self.options.order != DeadLetterOrder::Halt
    }

    /// Returns whether an event has already become a dead letter, in this process or in another.
    pub(crate) fn contains(&self, entry: &WindowEntry) -> bool {
        let Position { commit_lsn, ordinal, .. } = entry.position;
        let (letters, settled) = (&self.known.ids, &self.rows_to_come.settled);
        entry.dead_letter.is_none()
            && (self.known.places.contains(&(commit_lsn, ordinal, entry.commit_time))
                || !(letters.is_empty() && settled.is_empty())
                    && entry.id_digest().is_some_and(|id| letters.contains(&id) || settled.contains(&id)))
    }

    /// Returns whether publishing is held up by the store: it is not loaded yet, or has yet to accept a new dead
    /// letter.
    pub(super) fn blocks_events(&self) -> bool {
        !self.in_transit.to_store.is_empty()
            || !self.in_transit.loaded
            || matches!(self.in_transit.failed, Some(StoreRequest::Put(..)))
    }

    /// Returns the next request to the store, if one is due. `sequence` is the stream's last sequence, or `None` if no
    /// dead letter may be retried now.
    pub(super) fn next_job(&mut self, now: Instant, sequence: Option<u64>) -> Option<StoreRequest> {
        if self.in_transit.failed.is_some() {
            return if now >= self.not_before { self.in_transit.failed.take() } else { None };
        }
        if self.open.len() > 0 && now >= self.next_poll_at {
            self.polled_at = now;
            return Some(StoreRequest::Decisions);
        }
        if now >= self.next_purge_at {
            self.next_purge_at = now + PURGE_INTERVAL;
            return Some(StoreRequest::Forget(self.options.keep, self.options.keep_payload));
        }
        // Round-robin over the kinds: under load there are always dead letters to store, which must not starve the
        // rest.
        for _ in 0..3 {
            self.last_kind = match self.last_kind {
                RequestKind::Put => RequestKind::Settle,
                RequestKind::Settle => RequestKind::Take,
                RequestKind::Take => RequestKind::Put,
            };
            let job = match self.last_kind {
                RequestKind::Put => self.next_put(),
                RequestKind::Settle => self.next_settle(),
                RequestKind::Take => self.next_take(sequence),
            };
            if job.is_some() {
                return job;
            }
        }
        None
    }

    /// Schedules the next poll for decisions, after the last one has succeeded or failed.
    pub(super) fn decisions_read(&mut self, now: Instant) {
        self.next_poll_at = now + DECISION_POLL_INTERVAL.max(now.duration_since(self.polled_at));
    }

    /// Returns a request that stores the next batch of new dead letters.
    fn next_put(&mut self) -> Option<StoreRequest> {
        let mut bytes_left = MAX_BYTES;
        let mut count = 0;
        for (_, dead_letter) in self.in_transit.to_store.iter().take(MAX_DEAD_LETTERS) {
            count += 1;
            bytes_left = bytes_left.saturating_sub(dead_letter.event.size());
            if bytes_left == 0 {
                break;
            }
        }
        let (entries, dead_letters): (Vec<_>, Vec<_>) = self.in_transit.to_store.drain(..count).unzip();
        (count > 0).then_some(StoreRequest::Put(entries, dead_letters))
    }

    /// Returns a request that stores the next batch of results.
    fn next_settle(&mut self) -> Option<StoreRequest> {
        let count = self.in_transit.settled.len().min(MAX_DEAD_LETTERS);
        let mark = self.in_transit.mark_to_store.take();
        (count > 0 || mark.is_some())
            .then(|| StoreRequest::Settle(self.in_transit.settled.drain(..count).collect(), mark))
    }

    /// Returns a request that reads the next dead letters to send, once the previous ones have left the window.
    fn next_take(&mut self, sequence: Option<u64>) -> Option<StoreRequest> {
        let sequence = sequence.filter(|_| self.in_transit.to_retry.is_empty() && !self.open.in_window())?;
        let due = self.open.release(MAX_DEAD_LETTERS, MAX_BYTES);
        (!due.is_empty()).then_some(StoreRequest::Take(due, sequence))
    }
}

impl SinkState {
    /// Returns whether an event will become a dead letter.
    fn becomes_dead_letter(&self, number: u64) -> bool {
        self.window
            .get(number)
            .is_some_and(|entry| self.dead_letters.handling(number, entry, Instant::now()) == Handling::DeadLetter)
    }

    /// Makes an event a dead letter, or parks it, if that is its [`Handling`]. Returns `false` if the entry has to wait
    /// instead.
    pub(crate) fn make_dead_letter(&mut self, number: u64) -> bool {
        if !self.becomes_dead_letter(number) {
            self.report_blocked(number);
            return false;
        }
        let Some(entry) = self.window.get(number) else { return true };
        // Wait until the earlier events in flight are acknowledged. If one of the same key had to be resent, it would
        // be parked behind this dead letter, although it is older.
        if entry.refusal.is_some() && self.generation.mode != PublisherMode::Lanes && !self.is_idle() {
            return false;
        }
        // Exceed the limit while dead letters are being retried. They are queued behind this entry, so waiting for them
        // to free space in the store would be a deadlock.
        let DeadLetterTracker { open, in_transit, options, .. } = &self.dead_letters;
        let has_pending_retries = || open.in_window() || !in_transit.to_retry.is_empty() || open.has_ready();
        if open.len() >= options.max_events && !has_pending_retries() {
            self.report_limit();
            return false;
        }
        if self.window.get(number).is_some_and(|entry| entry.refusal.is_some()) {
            self.notify_observer(number);
        }
        let hint = self.window.get(number).and_then(|entry| entry.refusal.as_ref()?.fault.printed_hint());
        let Some(dead_letter) = self.dead_letter(number) else { return true };
        if dead_letter.state == DeadLetterState::Dead {
            let DeadLetter { position, reason, error, .. } = &dead_letter;
            warn!(
                %position,
                code = reason,
                error,
                hint = hint.map(display),
                "event becomes a dead letter: {}",
                command("dead-letters list").printed()
            );
        }
        self.free_key(number);
        self.dead_letters.open.being_stored(dead_letter.event.key(), dead_letter.state, &dead_letter.reason);
        self.dead_letters.in_transit.to_store.push((number, dead_letter));
        true
    }

    /// Converts an entry into a dead letter, and marks the entry as being on its way to the store.
    fn dead_letter(&mut self, number: u64) -> Option<DeadLetter> {
        let at = (self.clock)();
        let open = &self.dead_letters.open;
        let entry = self.window.get_mut(number)?;
        entry.to_dead_letters = true;
        let (message, raw, refusal) = (entry.message.take(), entry.raw.take(), entry.refusal.take());
        let park_reason = entry.key.and_then(|key| open.park_reason(key, number));
        // A parked event may already have been sent, by this process or another, and may still arrive in the stream.
        // `sent_after` then makes the relay look it up there before it is sent again.
        let other_relay_may_have_sent =
            entry.position.commit_lsn < self.takeover.wal_end && entry.key.is_some_and(|key| open.is_free(key));
        let may_be_in_stream = refusal.is_none() && (entry.attempts > 0 || other_relay_may_have_sent);
        let (state, reason, error) = match refusal {
            Some(refusal) => (DeadLetterState::Dead, refusal.fault.code.name(), refusal.fault.summary()),
            None => {
                let error = "it waits behind a dead letter of its ordering key".to_owned();
                (DeadLetterState::Parked, park_reason.unwrap_or(PARKED.name()), error)
            }
        };
        Some(DeadLetter {
            position: entry.position,
            commit_time: entry.commit_time,
            event: message.map(|message| message.row.clone().into()).or(raw.map(|raw| *raw)).unwrap_or_default(),
            subject: None,
            state,
            reason: reason.to_owned(),
            error,
            attempts: entry.attempts,
            at,
            sent_after: may_be_in_stream.then_some(self.generation.opened_at),
        })
    }

    /// Skips an event that is already in the dead-letter store.
    pub(crate) fn skip_dead_lettered_entry(&mut self, number: u64) {
        let id = self.window.get(number).and_then(WindowEntry::id_digest);
        if let Some(key) = id.and_then(|id| self.dead_letters.keys_ahead.remove(&id)) {
            self.dead_letters.open.reached(key);
        }
        self.status_tracker.metrics.skipped.inc();
        self.status_tracker.progress();
        self.omit_entry(number);
        self.publish_progress();
    }

    fn report_limit(&mut self) {
        let limit = self.dead_letters.options.max_events;
        let what = format!(
            "the limit of {limit} dead letters and parked events is reached, so the next event that cannot be \
             published has to wait"
        );
        let fault = Fault::new(DEAD_LETTERS_FULL, what).hint(hint!(
            "list them with {}, then retry or discard some, or raise dead_letter.max_events",
            command("dead-letters list")
        ));
        self.status_tracker.sink_blocked(&fault);
        if self.dead_letters.logged.should_log(fault.code) {
            warn!(code = %fault.code, hint = fault.printed_hint().map(display), "{fault}");
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::{History, Lsn, OrderingKey, Timestamp};

    use super::*;
    use crate::RawEvent;
    use crate::dead_letter::OpenDeadLetter;
    use crate::testing::options;

    #[tokio::test]
    async fn dead_letters_are_released_even_if_many_new_ones_arrive() {
        let mut dead_letters = DeadLetterTracker::new(&options(), 1);
        let dead_letter = |number, state| OpenDeadLetter {
            number,
            key: Some(OrderingKey::of("order", "1")),
            state,
            reason: "too-large".into(),
            size: 10,
        };
        dead_letters.open.load(vec![dead_letter(1, DeadLetterState::Parked)]);
        dead_letters.in_transit.settled.push((7, DeadLetterOutcome::Discarded));
        let history = History { system_id: 1, timeline: 1 };
        let event = DeadLetter {
            position: Position { history, commit_lsn: Lsn(1), ordinal: 0 },
            commit_time: Timestamp(0),
            event: RawEvent::default(),
            subject: None,
            state: DeadLetterState::Parked,
            reason: "too-large".into(),
            error: String::new(),
            attempts: 0,
            at: Timestamp(0),
            sent_after: None,
        };
        let mut jobs = Vec::new();
        for _ in 0..4 {
            dead_letters.in_transit.to_store.push((9, event.clone()));
            jobs.push(match dead_letters.next_job(Instant::now(), Some(0)) {
                Some(StoreRequest::Put(..)) => "put",
                Some(StoreRequest::Settle(..)) => "settle",
                Some(StoreRequest::Take(..)) => "take",
                other => panic!("{other:?}"),
            });
        }
        assert_eq!(jobs, ["put", "settle", "take", "put"]);
    }
}

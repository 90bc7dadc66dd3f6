//! The state of the sink task: the *window* (the queue of unacknowledged events), the channel that fills it, and the
//! status of each numbered *entry* in it.
//!
//! A *generation* lasts from opening the stream until the first failure. It begins with a *read-back*, which reads the
//! stream to learn which events are already stored. To *drain* is to publish the rest after the source has ended.
//!
//! Methods that wait keep receiving items from the source task meanwhile. They return `None` if the task is
//! [finished](SinkState::is_finished) first: the source has ended, and the window is empty or the drain timeout has
//! expired.

mod acks;
mod cache;
mod committed_again;
pub(crate) mod dead_letters;
mod generation;
mod in_flight;
mod journal;
mod lost_commit;
mod opening;
mod returning;
mod slow_start;
mod watermark;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{debug, warn};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;

use self::acks::LatencyBuffer;
use self::dead_letters::DeadLetterTracker;
use self::generation::Generation;
use self::opening::Takeover;
use self::slow_start::SlowStart;
use crate::delivery::checkpoint_writer::SinkProgress;
use crate::delivery::drain::DrainDeadline;
use crate::delivery::grouping::{GroupingInput, Readiness};
use crate::delivery::skipped::SkippedEvents;
use crate::delivery::transaction::RefusedEvent;
use crate::delivery::window::{EntryRejection, Window, WindowBudget};
use crate::journal::{CreditSource, Recorder, stored_size};
use crate::read_back::watermark::Watermarks;
use crate::status::StatusTracker;
use crate::{
    ChangeSource, Checkpoint, FailureLog, Identity, Observer, Opened, OutboundMessage, OutboxOptions, Pause,
    PipelineOptions, Placement, Sink, StreamMark, aligned_interval,
};

/// How often the loop runs when nothing happens.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a wait for the source rechecks its condition.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait before a rejected event is sent again: a limit of NATS may have been raised.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// What the source task sends to the sink task, in order.
#[derive(Debug)]
pub(crate) enum SourceItem {
    /// A new connection, with the checkpoint that was stored before it.
    Connected(Box<Identity>, Option<Box<Checkpoint>>),
    /// The database last started at this time, and may then have been restored together with the checkpoint.
    Started(Timestamp),
    /// A rule has dropped an event of the transaction with this commit LSN.
    Dropped(Lsn),
    /// The tables have changed, and with them the messages of retried dead letters.
    Tables(Arc<OutboxOptions>),
    /// An event.
    Message(Arc<OutboundMessage>),
    /// An event that cannot be published.
    Refused(Box<RefusedEvent>),
    /// A watermark: once all earlier items are stored, this position may be confirmed.
    Mark(Lsn),
}

/// The window, and the state of its entries.
#[derive(Debug)]
pub(crate) struct SinkState {
    pub(crate) window: Window,
    /// The channel from the source task.
    pub(crate) items: mpsc::Receiver<Vec<SourceItem>>,
    /// The end of the server's WAL, if the source reports it.
    wal_ends: Option<watch::Receiver<Lsn>>,
    /// See [`ChangeSource::checks_stream`](crate::ChangeSource::checks_stream).
    source_checks_stream: bool,
    /// The free capacity of the window, which the source task reserves.
    pub(crate) budget: Arc<WindowBudget>,
    pub(crate) status_tracker: Arc<StatusTracker>,
    /// Tells the checkpoint writer how far the events are stored.
    progress: watch::Sender<SinkProgress>,
    /// Tells the source task that another relay has taken over the dead letters.
    pause: Pause,
    clock: fn() -> Timestamp,
    pub(crate) drain: DrainDeadline,
    /// Whether an operator has accepted a gap (possibly missing events). It applies to the first generation only.
    accept_gap: bool,
    /// See [`PipelineOptions::endless`].
    endless: bool,
    /// Whether events that can never be stored are omitted, as in a replay.
    omits_refused: bool,
    /// The server and slot of the source's current connection; `None` before the first.
    identity: Option<Identity>,
    /// The last known state of the stream.
    stream: Option<StreamMark>,
    /// Up to which sequences that stream has no unconfirmed events.
    watermarks: Watermarks,
    /// What is known since this relay took over the slot.
    takeover: Takeover,
    /// Everything committed before this position is stored, according to the checkpoint.
    checkpoint: Option<Lsn>,
    /// The drain deadline. It is set when the source task ends.
    pub(crate) deadline: Option<Instant>,
    /// The state of the current generation.
    pub(crate) generation: Generation,
    slow_start: SlowStart,
    /// Where the next generation starts to read the stream back. It is fixed when the dead letters are loaded, so that
    /// both cover the same events. `None` means at the first unconfirmed event.
    begin_from: Option<Position>,
    /// The state of the dead letters.
    pub(crate) dead_letters: DeadLetterTracker,
    /// Counts the events that the source resends and that the read-back found in the stream.
    pub(crate) skipped: SkippedEvents,
    /// Rate-limits the logging of repeated failures.
    logged: FailureLog,
    /// Latency samples for the metrics.
    latencies: LatencyBuffer,
    /// Rate-limits the warnings about events that share an id.
    same_id_logged: FailureLog,
    /// Receives each event after its delivery has ended.
    pub(crate) observer: Option<Arc<dyn Observer>>,
    /// Writes the journal (the index of published events in PostgreSQL), if the relay has one.
    pub(crate) recorder: Option<Arc<Recorder>>,
    /// Grants credits (flow control by bytes), if the stream is a bounded cache.
    pub(crate) credit_source: Option<Arc<dyn CreditSource>>,
    /// How many bytes may still be sent to the cache before a new credit is needed.
    credit: u64,
}

/// The channels and shared objects that connect the sink task with the rest of the pipeline.
pub(crate) struct SharedHandles {
    pub(crate) items: mpsc::Receiver<Vec<SourceItem>>,
    pub(crate) budget: Arc<WindowBudget>,
    pub(crate) status_tracker: Arc<StatusTracker>,
    pub(crate) progress: watch::Sender<SinkProgress>,
}

impl SinkState {
    pub(crate) fn new(
        handles: SharedHandles,
        source: &impl ChangeSource,
        options: &PipelineOptions,
        seed: u64,
    ) -> Self {
        let SharedHandles { items, budget, status_tracker, progress } = handles;
        Self {
            window: Window::default(),
            latencies: LatencyBuffer::new(&status_tracker),
            items,
            wal_ends: source.wal_ends(),
            source_checks_stream: source.checks_stream(),
            budget,
            status_tracker,
            progress,
            pause: options.pause.clone(),
            clock: options.clock,
            drain: DrainDeadline::new(options.drain_timeout),
            accept_gap: options.accept_gap,
            endless: options.endless,
            omits_refused: options.republish.is_some(),
            identity: None,
            stream: None,
            watermarks: Watermarks::default(),
            takeover: Takeover::default(),
            checkpoint: None,
            deadline: None,
            generation: Generation::unopened(),
            slow_start: SlowStart::UNLIMITED,
            begin_from: None,
            dead_letters: DeadLetterTracker::new(options, seed),
            skipped: SkippedEvents::default(),
            logged: FailureLog::default(),
            same_id_logged: FailureLog::default(),
            observer: None,
            recorder: None,
            credit_source: None,
            credit: 0,
        }
    }

    /// Waits for the first connection of the source: before that, the stream cannot be compared with anything.
    pub(crate) async fn wait_for_first_connection(&mut self) -> Result<(), Fault> {
        let mut tick = aligned_interval(TICK_INTERVAL);
        while self.identity.is_none() && self.deadline.is_none() {
            tokio::select! {
                biased;
                items = self.items.recv() => self.receive_items(items, Instant::now())?,
                _ = tick.tick() => self.mark_alive(),
            }
        }
        Ok(())
    }

    /// Runs `other`, and keeps receiving items meanwhile. Returns `None` if the task is finished first.
    pub(crate) async fn run_while_receiving<F: Future>(&mut self, other: F) -> Result<Option<F::Output>, Fault> {
        let mut tick = aligned_interval(TICK_INTERVAL);
        tokio::pin!(other);
        loop {
            if self.is_finished() {
                return Ok(None);
            }
            tokio::select! {
                biased;
                output = &mut other => return Ok(Some(output)),
                items = self.items.recv(), if self.deadline.is_none() => {
                    self.receive_items(items, Instant::now())?;
                    self.publish_status();
                }
                _ = tick.tick() => self.mark_alive(),
            }
        }
    }

    /// Reports that the loop is running, and where the WAL ends now.
    pub(crate) fn mark_alive(&mut self) {
        self.status_tracker.mark_alive();
        let end = match &mut self.wal_ends {
            Some(ends) => ends.has_changed().unwrap_or(false).then(|| *ends.borrow_and_update()),
            // If the source does not report the end of the WAL, only received positions count.
            None => Some(Lsn::ZERO),
        };
        if let Some(end) = end {
            self.status_tracker.wal_end(end);
        }
    }

    /// Opens the stream for a new generation, and receives items meanwhile. The outer error ends the task; the inner
    /// one is the sink's, and may be retried. Returns `None` if the task is finished first.
    pub(crate) async fn open_sink<K: Sink>(
        &mut self,
        sink: &mut K,
        from: &Position,
    ) -> Result<Option<Result<Opened, Fault>>, Fault> {
        let published = self.dead_letters.in_transit.published.as_ref().filter(|_| !self.accept_gap);
        let seen = StreamMark::latest(self.stream.as_ref(), published);
        let low_watermark = seen.as_ref().and_then(|seen| self.low_watermark(&seen.created));
        self.run_while_receiving(sink.open(from, seen.as_ref(), low_watermark)).await
    }

    /// Returns whether the source has ended, and the window is empty or the drain timeout has expired.
    pub(crate) fn is_finished(&self) -> bool {
        self.deadline.is_some_and(|deadline| self.window.is_empty() || Instant::now() >= deadline)
    }

    /// Returns whether the run can end cleanly: the window is empty, and no takeover has dropped events from it.
    pub(crate) fn is_drained(&self) -> bool {
        self.window.is_empty() && !self.dead_letters.in_transit.left_events
    }

    /// Returns whether the drain timeout has expired.
    pub(crate) fn is_past_drain_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Receives the available items without waiting.
    pub(crate) fn receive_ready_items(&mut self) -> Result<(), Fault> {
        let now = Instant::now();
        while let Ok(items) = self.items.try_recv() {
            self.receive_items(Some(items), now)?;
        }
        Ok(())
    }

    /// Adds items from the source task to the window. `None` means that the source task has ended, and starts the
    /// drain.
    pub(crate) fn receive_items(&mut self, items: Option<Vec<SourceItem>>, now: Instant) -> Result<(), Fault> {
        let Some(items) = items else {
            self.deadline = Some(self.drain.start(now));
            self.withdraw_unfinished();
            return Ok(());
        };
        for item in items {
            self.admit_item(item, now)?;
        }
        self.check_tail_commit()?;
        self.publish_progress();
        Ok(())
    }

    fn admit_item(&mut self, item: SourceItem, now: Instant) -> Result<(), Fault> {
        match item {
            // After a takeover, items are dropped. The source resends them on its next connection.
            SourceItem::Message(message) if self.dead_letters.in_transit.taken_over => {
                self.budget.release(1, message.size());
            }
            SourceItem::Refused(event) if self.dead_letters.in_transit.taken_over => {
                self.budget.release(1, event.raw.size());
            }
            SourceItem::Mark(_) if self.dead_letters.in_transit.taken_over => {}
            SourceItem::Message(message) => {
                self.takeover.last_admitted = Some(message.position);
                self.window.admit(message, now);
            }
            SourceItem::Refused(event) => {
                self.takeover.last_admitted = Some(event.position);
                self.window.admit_refused(*event, now);
            }
            SourceItem::Mark(lsn) => self.window.add_mark(lsn),
            SourceItem::Tables(outbox) => self.dead_letters.composer = self.dead_letters.composer.for_tables(&outbox),
            SourceItem::Started(at) => self.suspect_restore(at),
            SourceItem::Dropped(commit_lsn) => self.takeover.commits.note_dropped(commit_lsn),
            SourceItem::Connected(identity, stored) => self.handle_connection(*identity, stored)?,
        }
        Ok(())
    }

    /// Returns whether an entry can be sent now, and its position within its atomic batch.
    pub(crate) fn readiness(&mut self, number: u64) -> Readiness {
        if !self.generation.is_atomic() {
            return Readiness::Now(Placement::ALONE);
        }
        let view = GroupingInput {
            window: &self.window,
            dead_letters: &self.dead_letters,
            ends: self.deadline.is_some(),
            full: self.items.is_empty() && self.budget.is_full(),
        };
        self.generation.readiness(number, &view)
    }

    /// In `atomic` mode, removes a transaction whose commit was not received before the source ended. The next start
    /// publishes it as a whole.
    fn withdraw_unfinished(&mut self) {
        let Some(number) = self.generation.unfinished_transaction(&self.window) else { return };
        let (events, bytes) = self.window.withdraw_from(number);
        self.budget.release(events, bytes);
        self.generation.handle_withdrawal(number);
        debug!(events, "the end of a transaction was not received: the next start publishes it");
    }

    /// Returns the next entry to send, if there is one. If it cannot be sent, the caller must call
    /// [`put_back`](Self::put_back).
    pub(crate) fn next_to_send(&mut self) -> Option<u64> {
        self.generation.next_to_send(&self.window, self.slow_start)
    }

    /// Puts back an entry that cannot be sent yet, so that it is the next one again.
    pub(crate) fn put_back(&mut self, number: u64) {
        self.generation.put_back(number);
    }

    /// Returns the token of the next message: the number by which its acknowledgement refers to it.
    pub(crate) fn next_token(&self) -> u64 {
        self.generation.in_flight.next_token()
    }

    /// Returns whether nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.generation.in_flight.is_empty()
    }

    /// Notes that an entry was sent: counts the attempt, uses up credit, and adds the entry to those in flight.
    pub(crate) fn record_sent(&mut self, number: u64, placement: Placement, now: Instant) {
        let mut again = false;
        if let Some(entry) = self.window.get_mut(number) {
            self.skipped.sent(entry, self.takeover.sent_before(), self.clock, &self.status_tracker);
            if self.credit_source.is_some() {
                self.credit = self.credit.saturating_sub(entry.message.as_deref().map_or(0, stored_size));
            }
            entry.sent_at = Some(now);
            entry.attempts += 1;
            entry.refusal = None;
            again = entry.attempts > 1;
        }
        self.generation.record_sent(number, placement, again);
        self.follow_plan(number);
    }

    /// Handles an entry that NATS will never store. Returns whether the entry was removed from the window.
    pub(crate) fn reject_entry(&mut self, number: u64, fault: Fault) -> bool {
        if self.omits_refused {
            warn!(code = %fault.code, error = fault.summary(), "event omitted from the replay");
            self.finish_entry(number);
            self.publish_progress();
            return true;
        }
        if let Some(admission) = self.window.get(number).and_then(|entry| entry.dead_letter) {
            self.retry_refused(number, admission.dead_letter, &fault);
            return true;
        }
        if let Some(entry) = self.window.get_mut(number) {
            entry.refusal = Some(Box::new(EntryRejection { fault, retry_at: Instant::now() + REJECTED_RETRY_DELAY }));
        }
        false
    }

    /// Publishes the window's size and age to the status tracker.
    pub(crate) fn publish_status(&self) {
        let oldest = (self.window.oldest().map(|entry| entry.received_at), self.window.oldest_commit());
        self.status_tracker.window(self.window.len(), self.window.bytes(), oldest);
    }
}

#[cfg(test)]
mod tests;

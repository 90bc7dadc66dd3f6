//! The state of a lane: the window, what fills it, and what is known about its entries.

mod allowance;
mod cache;
mod committed_again;
pub(crate) mod dead_letters;
mod generation;
mod in_flight;
mod journal;
mod opening;
mod outcome;
mod returning;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{debug, warn};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;

use self::allowance::Allowance;
use self::dead_letters::DeadLetterTracker;
use self::generation::Generation;
use self::opening::Takeover;
use self::outcome::Times;
use crate::delivery::grouping::{Readiness, View};
use crate::delivery::keeper::Progress;
use crate::delivery::skipped::Skipped;
use crate::delivery::transaction::RefusedEvent;
use crate::delivery::window::{Budget, Refusal, Window};
use crate::journal::{Recorder, Room, stored_size};
use crate::status::Monitor;
use crate::{
    Checkpoint, FailureLog, Identity, Observer, Opened, OutboundMessage, Pause, PipelineOptions, Placement, Sink,
    Source, StreamMark, beats,
};

/// How often the loop runs when nothing happens.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// How long to wait before a refused event is sent again: a limit of the broker may have been raised.
const REFUSED_AGAIN: Duration = Duration::from_secs(30);

/// What the half on the side of the database sends, in order.
#[derive(Debug)]
pub(crate) enum Item {
    /// A new connection, with the checkpoint that was stored before it.
    Connected(Box<Identity>, Option<Box<Checkpoint>>),
    /// An event.
    Message(Arc<OutboundMessage>),
    /// An event that cannot be published.
    Refused(Box<RefusedEvent>),
    /// Once everything before it is stored, this position may be confirmed.
    Mark(Lsn),
}

/// The window, and the state of its entries.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) window: Window,
    pub(crate) items: mpsc::Receiver<Vec<Item>>,
    /// The end of the server's WAL, if the source reports it.
    wal_ends: Option<watch::Receiver<Lsn>>,
    /// See [`Source::checks_stream`](crate::Source::checks_stream).
    source_checks_stream: bool,
    pub(crate) budget: Arc<Budget>,
    pub(crate) monitor: Arc<Monitor>,
    progress: watch::Sender<Progress>,
    /// Tells the other half that another relay has taken over the dead letters.
    pause: Pause,
    clock: fn() -> Timestamp,
    drain_timeout: Duration,
    accept_gap: bool,
    /// See [`PipelineOptions::endless`].
    endless: bool,
    /// Whether events that can never be stored are omitted, as in a replay.
    omits_refused: bool,
    identity: Option<Identity>,
    /// The last known state of the stream.
    stream: Option<StreamMark>,
    /// What is known since this relay took over the slot.
    takeover: Takeover,
    /// Everything committed before this position is stored, according to the checkpoint.
    checkpoint: Option<Lsn>,
    /// Set when no more items come: everything must be stored by then.
    pub(crate) deadline: Option<Instant>,
    /// The state of the current generation.
    pub(crate) generation: Generation,
    allowance: Allowance,
    /// Where the next generation starts to read the stream, if that is known before the first event.
    begin_from: Option<Position>,
    /// The state of the dead letters.
    pub(crate) dead_letters: DeadLetterTracker,
    /// The events that come again after the stream was read back.
    pub(crate) skipped: Skipped,
    /// The failures that were logged.
    logged: FailureLog,
    times: Times,
    /// The same for events that share an id with another event.
    same_id_logged: FailureLog,
    /// Receives each event after its delivery has ended.
    pub(crate) observer: Option<Arc<dyn Observer>>,
    /// Writes the journal, if the relay has one.
    pub(crate) recorder: Option<Arc<Recorder>>,
    /// Gives credits, if the stream is a cache.
    pub(crate) room: Option<Arc<dyn Room>>,
    /// The bytes that may still be sent to it.
    credit: u64,
}

/// What a queue shares with the other parts of its pipeline.
pub(crate) struct Links {
    pub(crate) items: mpsc::Receiver<Vec<Item>>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) progress: watch::Sender<Progress>,
}

impl Queue {
    pub(crate) fn new(links: Links, source: &impl Source, options: &PipelineOptions, seed: u64) -> Self {
        let Links { items, budget, monitor, progress } = links;
        Self {
            window: Window::default(),
            times: Times::new(&monitor),
            items,
            wal_ends: source.wal_ends(),
            source_checks_stream: source.checks_stream(),
            budget,
            monitor,
            progress,
            pause: options.pause.clone(),
            clock: options.clock,
            drain_timeout: options.drain_timeout,
            accept_gap: options.accept_gap,
            endless: options.endless,
            omits_refused: options.republish.is_some(),
            identity: None,
            stream: None,
            takeover: Takeover::default(),
            checkpoint: None,
            deadline: None,
            generation: Generation::none(),
            allowance: Allowance::UNLIMITED,
            begin_from: None,
            dead_letters: DeadLetterTracker::new(options, seed),
            skipped: Skipped::default(),
            logged: FailureLog::default(),
            same_id_logged: FailureLog::default(),
            observer: None,
            recorder: None,
            room: None,
            credit: 0,
        }
    }

    /// Waits for the first connection of the source: before that, the stream cannot be compared with anything.
    pub(crate) async fn first_connection(&mut self) -> Result<(), Fault> {
        let mut tick = beats(TICK);
        while self.identity.is_none() && self.deadline.is_none() {
            tokio::select! {
                biased;
                items = self.items.recv() => self.take(items, Instant::now())?,
                _ = tick.tick() => self.mark_alive(),
            }
        }
        Ok(())
    }

    /// Receives items while `other` runs. `None` if there is nothing left to do, or the time is over.
    pub(crate) async fn meanwhile<F: Future>(&mut self, other: F) -> Result<Option<F::Output>, Fault> {
        let mut tick = beats(TICK);
        tokio::pin!(other);
        loop {
            if self.finished() {
                return Ok(None);
            }
            tokio::select! {
                biased;
                output = &mut other => return Ok(Some(output)),
                items = self.items.recv(), if self.deadline.is_none() => {
                    self.take(items, Instant::now())?;
                    self.show();
                }
                _ = tick.tick() => self.mark_alive(),
            }
        }
    }

    /// Reports that the loop is running, and where the WAL ends now.
    pub(crate) fn mark_alive(&mut self) {
        self.monitor.mark_alive();
        let end = match &mut self.wal_ends {
            Some(ends) => ends.has_changed().unwrap_or(false).then(|| *ends.borrow_and_update()),
            // If the source does not report the end of the WAL, only received positions count.
            None => Some(Lsn::ZERO),
        };
        if let Some(end) = end {
            self.monitor.wal_end(end);
        }
    }

    /// Opens a generation, and receives items meanwhile.
    pub(crate) async fn open<K: Sink>(
        &mut self,
        sink: &mut K,
        from: &Position,
    ) -> Result<Option<Result<Opened, Fault>>, Fault> {
        let published = self.dead_letters.in_transit.published.as_ref().filter(|_| !self.accept_gap);
        let seen = StreamMark::latest(self.stream.as_ref(), published);
        self.meanwhile(sink.open(from, seen.as_ref())).await
    }

    pub(crate) fn finished(&self) -> bool {
        self.deadline.is_some_and(|deadline| self.window.is_empty() || Instant::now() >= deadline)
    }

    /// Returns whether all events are stored that this run has to store.
    pub(crate) fn is_drained(&self) -> bool {
        self.window.is_empty() && !self.dead_letters.in_transit.left_events
    }

    /// Returns whether there is no time left.
    pub(crate) fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Receives the available items without waiting.
    pub(crate) fn take_ready(&mut self) -> Result<(), Fault> {
        let now = Instant::now();
        while let Ok(items) = self.items.try_recv() {
            self.take(Some(items), now)?;
        }
        Ok(())
    }

    /// Handles items of the other half; `None` if no more will come.
    pub(crate) fn take(&mut self, items: Option<Vec<Item>>, now: Instant) -> Result<(), Fault> {
        let Some(items) = items else {
            self.deadline = Some(now + self.drain_timeout);
            self.withdraw();
            return Ok(());
        };
        for item in items {
            self.admit(item, now)?;
        }
        self.confirm();
        Ok(())
    }

    fn admit(&mut self, item: Item, now: Instant) -> Result<(), Fault> {
        match item {
            // It comes again with the next connection.
            Item::Message(message) if self.dead_letters.in_transit.taken_over => self.budget.release(1, message.size()),
            Item::Refused(event) if self.dead_letters.in_transit.taken_over => self.budget.release(1, event.raw.size()),
            Item::Mark(_) if self.dead_letters.in_transit.taken_over => {}
            Item::Message(message) => {
                self.takeover.last_admitted = Some(message.position);
                self.window.admit(message, now);
            }
            Item::Refused(event) => {
                self.takeover.last_admitted = Some(event.position);
                self.window.admit_refused(*event, now);
            }
            Item::Mark(lsn) => self.window.mark(lsn),
            Item::Connected(identity, stored) => self.connected(*identity, stored)?,
        }
        Ok(())
    }

    /// Returns whether an entry can be sent now, and what it is stored together with.
    pub(crate) fn place(&mut self, number: u64) -> Readiness {
        if !self.generation.groups() {
            return Readiness::Now(Placement::ALONE);
        }
        let view = View {
            window: &self.window,
            dead_letters: &self.dead_letters,
            ends: self.deadline.is_some(),
            full: self.items.is_empty() && self.budget.is_starving(),
        };
        self.generation.place(number, &view)
    }

    /// Removes a transaction whose end was not received. The next start publishes it as a whole.
    fn withdraw(&mut self) {
        let Some(number) = self.generation.unfinished(&self.window) else { return };
        let (events, bytes) = self.window.withdraw(number);
        self.budget.release(events, bytes);
        self.generation.withdrawn(number);
        debug!(events, "the end of a transaction was not received: the next start publishes it");
    }

    /// Returns the next entry to send, if there is one. If it cannot be sent, the caller must return it with
    /// [`hold`](Self::hold).
    pub(crate) fn next(&mut self) -> Option<u64> {
        self.generation.next(&self.window, self.allowance)
    }

    /// Takes back an entry that cannot be sent yet. It will be the next one again.
    pub(crate) fn hold(&mut self, number: u64) {
        self.generation.hold(number);
    }

    /// Returns the token of the next message.
    pub(crate) fn next_token(&self) -> u64 {
        self.generation.in_flight.next_token()
    }

    /// Returns whether nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.generation.in_flight.is_empty()
    }

    pub(crate) fn was_sent(&mut self, number: u64, placement: Placement, now: Instant) {
        let mut again = false;
        if let Some(entry) = self.window.get_mut(number) {
            self.skipped.sent(entry, self.takeover.wal_end, self.clock, &self.monitor);
            if self.room.is_some() {
                self.credit = self.credit.saturating_sub(entry.message.as_deref().map_or(0, stored_size));
            }
            entry.sent_at = Some(now);
            entry.attempts += 1;
            entry.refusal = None;
            again = entry.attempts > 1;
        }
        self.generation.sent(number, placement, again);
        self.follow_plan(number);
    }

    /// Handles an entry that the broker will never store. Returns whether it has left the lane.
    pub(crate) fn refuse(&mut self, number: u64, fault: Fault) -> bool {
        if self.omits_refused {
            warn!(code = %fault.code, error = fault.summary(), "event omitted from the replay");
            self.done(number);
            self.confirm();
            return true;
        }
        if let Some(admission) = self.window.get(number).and_then(|entry| entry.dead_letter) {
            self.retry_refused(number, admission.dead_letter, &fault);
            return true;
        }
        if let Some(entry) = self.window.get_mut(number) {
            entry.refusal = Some(Box::new(Refusal { fault, retry_at: Instant::now() + REFUSED_AGAIN }));
        }
        false
    }

    pub(crate) fn show(&self) {
        let oldest = (self.window.oldest().map(|entry| entry.received_at), self.window.oldest_commit());
        self.monitor.window(self.window.len(), self.window.bytes(), oldest);
    }
}

#[cfg(test)]
mod tests;

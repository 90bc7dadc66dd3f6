//! The half of the pipeline on the side of the database: it connects the source, reads, and fills the window.

mod connection;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::field::display;
use tracing::{debug, warn};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};

use crate::delivery::hold::Hold;
use crate::delivery::keeper::Keeper;
use crate::delivery::queue::Item;
use crate::delivery::republish::Republisher;
use crate::delivery::transaction::{Assembler, Step};
use crate::delivery::window::Budget;
use crate::error::{DEAD_LETTERS_TAKEN, PUBLICATION_CHANGED, SLOT_ACTIVE};
use crate::metrics::DROPPED;
use crate::pause::Requests;
use crate::retry::Backoff;
use crate::status::{ConnectionState, Monitor};
use crate::{Checkpoints, Confirmed, FailureLog, Frame, Source};

/// Reads one source and fills one lane.
#[derive(Debug)]
pub(crate) struct Intake<S, C> {
    pub(crate) source: S,
    pub(crate) assembler: Assembler,
    pub(crate) backoff: Backoff,
    /// The failures that were logged.
    pub(crate) logged: FailureLog,
    pub(crate) budget: Arc<Budget>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) confirmed: watch::Receiver<Option<Lsn>>,
    pub(crate) keeper: Arc<Keeper<C>>,
    /// Requests from outside the source, such as a pause.
    pub(crate) requests: watch::Receiver<Requests>,
    /// How many takeovers of the dead letters by another relay have already led to a new connection.
    pub(crate) handled_takeovers: u64,
    /// Whether the first connection is made despite a detected gap between slot and checkpoint.
    pub(crate) accept_gap: bool,
    /// What happens to events in a replay.
    pub(crate) republisher: Option<Republisher>,
    /// Decides which confirmed position is reported to the server.
    pub(crate) hold: Hold,
    pub(crate) clock: fn() -> Timestamp,
    /// Whether the source waits for an operator to fix a fault, once it has run. A source that ends by itself must end
    /// with the fault.
    pub(crate) waits_for_fix: bool,
    /// Why it ended although it was not asked to stop.
    pub(crate) gap: Option<Fault>,
    /// Where the last connection resumed, with its history; `None` before the first.
    pub(crate) resume: Option<Confirmed>,
}

/// Waits for a request that the session does not know yet.
async fn new_request(requests: &mut watch::Receiver<Requests>, takeovers: u64, paused: bool) {
    // The other half has the sender, and ends together with this one.
    drop(requests.wait_for(|now| now.takeovers > takeovers || now.paused.is_some() != paused).await);
}

/// The items of frames that were received together. The lane gets them together, too: many items then cost the channel
/// no more than one.
struct Batch<'a> {
    items: Vec<Item>,
    lane: &'a mpsc::Sender<Vec<Item>>,
}

impl Batch<'_> {
    /// Sends the items to the lane. This must happen before any wait, because the lane may need them.
    async fn hand_over(&mut self) {
        if !self.items.is_empty() {
            // The lane ends before the intake only if it failed. Then this half is dropped, too.
            let _ = self.lane.send(std::mem::take(&mut self.items)).await;
        }
    }

    /// Reserves space in the window for an event of this size.
    async fn make_room(&mut self, budget: &Budget, size: usize) {
        if !budget.try_take(size) {
            self.hand_over().await;
            budget.take(size).await;
        }
    }
}

impl<S: Source, C: Checkpoints> Intake<S, C> {
    /// Reads until it is asked to stop, and reconnects without limit. Dropping `items` at the end tells the lane that
    /// nothing more comes.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    pub(crate) async fn run(
        &mut self,
        items: mpsc::Sender<Vec<Item>>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Fault> {
        loop {
            let ended = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => Ok(()),
                ended = self.session(&items) => ended,
            };
            let Err(fault) = ended else { return Ok(()) };
            self.keeper.prove(false);
            let fault = self.lost(fault);
            if fault.action == Action::Gap {
                if fault.code != PUBLICATION_CHANGED {
                    self.keeper.end_at(&fault).await;
                }
                // Events that were received before the gap are still stored: the missing ones must follow them, and no
                // other relay may send these again.
                self.gap = Some(fault);
                return Ok(());
            }
            if fault.action == Action::Halt {
                return Err(fault);
            }
            if self.source.skips() {
                self.keeper.mark_skipped().await;
            }
            let pause = self.backoff.next_pause(Instant::now(), fault.retry_within);
            self.monitor.source_waits(pause);
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Runs one connection, until it is lost or the lane has ended. A stop can cancel it at any point: events that were
    /// read and not sent to the lane were not confirmed either.
    async fn session(&mut self, items: &mpsc::Sender<Vec<Item>>) -> Result<(), Fault> {
        // A new process reads everything that the slot holds once more, and reports nothing before that is checked.
        let knows_position = self.resume.is_some();
        let connected = self.open().await?;
        if items.send(vec![connected]).await.is_err() {
            return Ok(());
        }
        let mut releases = tokio::time::interval(self.hold.step());
        releases.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut proven, mut paused) = (self.keeper.is_proven(), false);
        loop {
            tokio::select! {
                biased;
                // 1. Report a confirmed position before reading more: the slot must not wait for a busy stream.
                Ok(()) = self.confirmed.changed(), if proven => {
                    let confirmed = *self.confirmed.borrow_and_update();
                    if let Some(lsn) = confirmed {
                        let now = Instant::now();
                        self.hold.confirm(lsn, now);
                        self.source.report(self.hold.released(now));
                    }
                }
                // 2. What is read now is invalid, or a pause was requested.
                () = new_request(&mut self.requests, self.handled_takeovers, paused) => {
                    let requests = self.requests.borrow();
                    if requests.takeovers > self.handled_takeovers {
                        let what = "another relay has taken over the dead letters: reconnecting";
                        return Err(Fault::new(DEAD_LETTERS_TAKEN, what));
                    }
                    paused = requests.paused.is_some();
                }
                // 3. With a replay window, the position to report also moves with time.
                _ = releases.tick(), if self.hold.is_on() && proven => self.report(),
                // 4. The stream itself; during a pause, only to the end of the transaction.
                frame = self.source.next(), if !paused || self.assembler.in_transaction() => {
                    self.take_all(frame?, items).await?;
                    if !proven && self.assembler.known.is_proven() {
                        proven = true;
                        self.keeper.prove(true);
                        if knows_position {
                            self.report();
                        }
                    }
                }
            }
        }
    }

    /// Reports to the server what may be reported by now.
    fn report(&mut self) {
        self.source.report(self.hold.released(Instant::now()));
    }

    /// Takes a frame and all others that were received with it, and sends the resulting items to the lane together.
    async fn take_all(&mut self, first: Frame, items: &mpsc::Sender<Vec<Item>>) -> Result<(), Fault> {
        let (mut next, mut received) = (Some(Ok(first)), Lsn::ZERO);
        let mut batch = Batch { items: Vec::new(), lane: items };
        while let Some(frame) = next {
            // This comes before any wait: values that are kept across an await are copied once more.
            let step = match frame {
                Ok(Frame::Change { wal_end, size, change }) => {
                    received = received.max(wal_end);
                    self.assembler.step(change, size)
                }
                Ok(Frame::Keepalive { wal_end }) => {
                    received = received.max(wal_end);
                    self.assembler.known.passed(wal_end).map(|()| {
                        // Inside a transaction, the position says nothing about its events.
                        let counts = !self.assembler.in_transaction() && self.assembler.known.is_proven();
                        if counts { Step::Commit(wal_end) } else { Step::Nothing }
                    })
                }
                Ok(Frame::Horizon(horizon)) => {
                    self.keeper.take_horizon(horizon);
                    Ok(Step::Nothing)
                }
                Ok(Frame::Event(message)) => Ok(Step::Event(message)),
                Err(fault) => Err(fault),
            };
            match step {
                Ok(Step::Nothing) => {}
                Ok(step) => self.take(step, &mut batch).await,
                Err(fault) => {
                    // The assembler does not return these items again.
                    batch.hand_over().await;
                    return Err(fault);
                }
            }
            next = self.source.ready();
        }
        batch.hand_over().await;
        self.monitor.received(received);
        Ok(())
    }

    async fn take(&mut self, step: Step, batch: &mut Batch<'_>) {
        let item = match step {
            Step::Nothing => None,
            Step::Ignored(operation) => {
                self.monitor.metrics.ignored.with_label_values(&[operation.label()]).inc();
                None
            }
            Step::Dropped(_) => {
                self.monitor.metrics.ignored.with_label_values(&[DROPPED]).inc();
                None
            }
            Step::Seen => {
                // In a replay of a range, the event may be outside the range.
                if self.republisher.is_none() {
                    self.monitor.metrics.skipped.inc();
                }
                None
            }
            Step::Commit(end_lsn) => Some(Item::Mark(end_lsn)),
            Step::Refused(event) => match &self.republisher {
                Some(republisher) => {
                    republisher.left_out(&event);
                    None
                }
                None => {
                    batch.make_room(&self.budget, event.raw.size()).await;
                    Some(Item::Refused(event))
                }
            },
            Step::Event(message) => {
                let message = match &mut self.republisher {
                    Some(republisher) => {
                        if republisher.may_wait() {
                            batch.hand_over().await;
                        }
                        republisher.take(message).await
                    }
                    None => Some(message),
                };
                let Some(message) = message else { return };
                // If the window is full, reading stops here, and the server stops sending.
                batch.make_room(&self.budget, message.size()).await;
                Some(Item::Message(message))
            }
        };
        batch.items.extend(item);
    }

    /// Returns a confirmed position with its history. It is at least the position where the last connection resumed,
    /// since a slot may lose a reported position.
    pub(crate) fn confirmed_as(&self, lsn: Option<Lsn>) -> Option<Confirmed> {
        let Confirmed { history, lsn: resumed } = self.resume?;
        Some(Confirmed { history, lsn: lsn.map_or(resumed, |lsn| lsn.max(resumed)) })
    }

    /// Returns the last position to report to the server, in the form of [`confirmed_as`](Self::confirmed_as). There is
    /// none after a lost connection: the database may have gone back since.
    pub(crate) fn last_reported(&mut self, lsn: Option<Lsn>) -> Option<Confirmed> {
        let last = self.confirmed_as(lsn).filter(|_| self.keeper.is_proven())?;
        let now = Instant::now();
        self.hold.confirm(last.lsn, now);
        Some(Confirmed { lsn: self.hold.released(now), ..last }).filter(|last| last.lsn > Lsn::ZERO)
    }

    /// Notes that there is no connection, and returns the fault with the action to take.
    fn lost(&mut self, fault: Fault) -> Fault {
        // Once the source has run, an operator can fix the cause without a restart.
        let waits_for_fix = self.waits_for_fix && fault.action == Action::Halt && self.resume.is_some();
        let fault = if waits_for_fix { Fault { action: Action::Retry, ..fault } } else { fault };
        let was_open = self.monitor.source_fault(&fault) == ConnectionState::Open;
        if was_open {
            self.monitor.metrics.reconnects.with_label_values(&["postgres"]).inc();
        }
        let (error, code, hint) = (fault.summary(), fault.code, fault.printed_hint().map(display));
        match (fault.action, self.backoff.attempts()) {
            // The relay recovers from some gaps by itself. For the others, the caller prints the hint.
            (Action::Gap, _) => warn!(%code, error, "source stopped at a gap"),
            // The caller logs it when it ends the process.
            (Action::Halt, _) => debug!(%code, error, "source failed for good"),
            (_, attempts) if self.logged.should_log(code) => {
                if was_open {
                    warn!(%code, error, hint, attempts, "source lost; reconnecting");
                } else if code == SLOT_ACTIVE {
                    // This is normal for a second relay. It stays a warning, since the reader may be another program.
                    warn!(%code, error, hint, attempts, "the source has another reader; waiting to take over");
                } else {
                    warn!(%code, error, hint, attempts, "could not connect to the source; retrying");
                }
            }
            (_, attempts) => debug!(%code, error, attempts, "source still lost"),
        }
        fault
    }
}

#[cfg(test)]
mod tests;

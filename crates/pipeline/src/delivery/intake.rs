//! The half of the pipeline on the side of the database: it connects the source, reads, and fills the window.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::{Action, Fault};

use crate::checkpoint::{Checkpoint, Checkpoints};
use crate::delivery::history::KnownHistory;
use crate::delivery::hold::Hold;
use crate::delivery::keeper;
use crate::delivery::keeper::Keeper;
use crate::delivery::queue::Item;
use crate::delivery::republish::Republisher;
use crate::delivery::transaction::{Assembler, Step};
use crate::delivery::window::Budget;
use crate::error::{DEAD_LETTERS_TAKEN, GAP_PENDING, PUBLICATION_CHANGED};
use crate::metrics::DROPPED;
use crate::pause::Requests;
use crate::retry::Backoff;
use crate::status::{ConnectionState, Monitor};
use crate::{Confirmed, FailureLog, Frame, Identity, LastCommit, Resume, Source};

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
    /// Whether the source waits for an operator to fix a fault, once it has run. A source that ends by itself must end with the fault.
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

/// The items of frames that were received together. The lane gets them together, too: many items then cost the channel no more than one.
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

/// Why reading ended without a fault.
enum Ended {
    /// The pipeline was asked to stop.
    Stopped,
    /// The connection was lost.
    Lost(Fault),
}

impl<S: Source, C: Checkpoints> Intake<S, C> {
    /// Reads until it is asked to stop, and reconnects without limit. Dropping `items` at the end tells the lane that nothing more comes.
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
                _ = stop.wait_for(|stop| *stop) => Ended::Stopped,
                ended = self.session(&items) => ended,
            };
            let fault = match ended {
                Ended::Stopped => return Ok(()),
                Ended::Lost(fault) => fault,
            };
            self.keeper.prove(false);
            let fault = self.lost(fault);
            if fault.action == Action::Gap {
                if fault.code != PUBLICATION_CHANGED {
                    self.keeper.end_at(&fault).await;
                }
                // Events that were received before the gap are still stored: the missing ones must follow them, and no other relay may
                // send these again.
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

    /// Runs one connection, from its start to its end. A stop can cancel it at any point: events that were read and not sent to the lane
    /// were not confirmed either.
    async fn session(&mut self, items: &mpsc::Sender<Vec<Item>>) -> Ended {
        self.monitor.source_state(ConnectionState::Connecting);
        let (mut identity, resume, stored) = match self.connect().await {
            Ok(connected) => connected,
            Err(fault) => return Ended::Lost(fault),
        };
        let reached = resume.map_or(Lsn::ZERO, |resume| resume.lsn);
        // After the last known transaction there was nothing to store. But a database that went back to that point can have new
        // transactions by now.
        let known = self.assembler.known.last().filter(|_| !self.keeper.in_database() && !self.hold.is_on());
        let shown = known.map_or(reached, |last| reached.min(Lsn(last.lsn.0 + 1)));
        let start = identity.slot_confirmed.max(shown);
        let restarts = start < reached;
        let History { system_id, timeline } = identity.history;
        let reading = self.source.activity();
        // If a connection is lost again and again, log its return only after its loss was logged.
        if self.logged.is_over() || self.resume.is_none() || identity.handed_over {
            info!(system_id, timeline, resume = %start, "{reading} started");
        } else {
            debug!(system_id, timeline, resume = %start, "{reading} started again");
        }
        let sent_from = identity.slot_confirmed;
        let behind = start.bytes_since(identity.slot_confirmed);
        if self.hold.is_on() {
            // The slot stays behind on purpose: the events after it are stored, and are not sent again.
            identity.slot_confirmed = start;
        } else if behind > self.keeper.own_wal() {
            let slot = identity.slot_confirmed;
            info!(%slot, resume = %start, bytes = behind, "the slot went back; the events that it sends again are already stored");
        }
        self.backoff.succeeded(Instant::now());
        let takeovers = self.requests.borrow().takeovers;
        // That relay may have moved events to the dead letters that this process was about to publish, wherever it left the slot.
        identity.handed_over |= takeovers > self.handled_takeovers;
        self.assembler.connected(identity.history);
        self.keeper.forget_horizon();
        if identity.handed_over {
            self.assembler.forget();
        } else if restarts {
            self.keeper.restart_from(start);
            self.assembler.forget();
            identity.handed_over |= self.resume.is_some();
        }
        self.keeper.connected();
        if self.accept_gap {
            self.assembler.known = KnownHistory::default();
        }
        // Here and below: if a database went back, no position may be reported to it that it does not have.
        if let Err(fault) = self.assembler.known.connected(sent_from) {
            return Ended::Lost(fault);
        }
        let begun = Confirmed { history: identity.history, lsn: start };
        let now = Instant::now();
        self.hold.begin(begun, stored.as_ref(), (self.clock)(), now);
        // A new process reads everything that the slot holds once more, and reports nothing to the server before that is checked.
        let goes_on = self.resume.replace(begun).is_some();
        let mut proven = self.assembler.known.is_proven();
        self.keeper.prove(proven);
        if proven && goes_on {
            self.source.report(self.hold.released(now));
        }
        self.monitor.source_connected(identity.history, start, identity.wal_end);
        self.monitor.source_state(ConnectionState::Open);
        let stored = stored.filter(|_| !self.accept_gap).map(Box::new);
        if stored.is_none()
            && let Err(fault) = self.keeper.begin(begun, self.accept_gap).await
        {
            return Ended::Lost(fault);
        }
        // The operator accepted only the gaps detected so far.
        self.accept_gap = false;
        let mut releases = tokio::time::interval(self.hold.step());
        releases.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.handled_takeovers = takeovers;
        let mut paused = false;
        if items.send(vec![Item::Connected(Box::new(identity), stored)]).await.is_err() {
            return Ended::Stopped;
        }
        loop {
            tokio::select! {
                biased;
                // 1. Report a confirmed position before reading more: the slot must not wait for a busy stream.
                changed = self.confirmed.changed(), if proven => {
                    if changed.is_err() {
                        return Ended::Stopped;
                    }
                    if let Some(lsn) = *self.confirmed.borrow_and_update() {
                        let now = Instant::now();
                        self.hold.confirm(lsn, now);
                        self.source.report(self.hold.released(now));
                    }
                }
                // 2. What is read now is invalid, or a pause was requested.
                () = new_request(&mut self.requests, takeovers, paused) => {
                    let requests = self.requests.borrow();
                    if requests.takeovers > takeovers {
                        let what = "another relay has taken over the dead letters: reconnecting";
                        return Ended::Lost(Fault::new(DEAD_LETTERS_TAKEN, what));
                    }
                    paused = requests.paused.is_some();
                }
                // 3. With a replay window, the position to report also moves with time.
                _ = releases.tick(), if self.hold.is_on() && proven => self.source.report(self.hold.released(Instant::now())),
                // 4. The stream itself; during a pause, only to the end of the transaction.
                frame = self.source.next(), if !paused || self.assembler.in_transaction() => {
                    let result = match frame {
                        Ok(frame) => self.take_all(frame, items).await,
                        Err(fault) => Err(fault),
                    };
                    if let Err(fault) = result {
                        return Ended::Lost(fault);
                    }
                    if !proven && self.assembler.known.is_proven() {
                        proven = true;
                        self.keeper.prove(true);
                        if goes_on {
                            self.source.report(self.hold.released(Instant::now()));
                        }
                    }
                }
            }
        }
    }

    /// Connects at the position where this process, or the one before it, stopped.
    async fn connect(&mut self) -> Result<(Identity, Option<Confirmed>, Option<Checkpoint>), Fault> {
        let mut stored = self.load().await?;
        let mut trusted = !self.accept_gap || self.hold.is_on();
        loop {
            let lsn = *self.confirmed.borrow_and_update();
            // With a replay window, the slot is far behind on purpose: resume at the stored position, even if a gap was accepted.
            let known = stored.as_ref().filter(|_| trusted);
            let own = self.confirmed_as(lsn);
            let resume = keeper::resume(own, known);
            if !self.accept_gap {
                self.assembler.known.learn(known.and_then(|known| known.last_commit));
            }
            let from = resume.map(|confirmed| Resume {
                confirmed,
                last_commit: self.assembler.known.last(),
                own_wal: self.keeper.own_wal(),
                from_slot: own.is_none() && !self.hold.is_on(),
                stored: known.is_some(),
            });
            let fault = match self.source.connect(from).await {
                Ok(mut identity) => match self.gap_before(known, &identity) {
                    Some(fault) => fault,
                    None => {
                        self.keeper.set_publication(identity.publication.take());
                        // This process did not store it: another relay had the slot.
                        let ahead = resume.filter(|_| own.is_some() && own != resume);
                        identity.handed_over |= ahead.is_some_and(|ahead| self.keeper.is_from_another_relay(ahead));
                        return Ok((identity, resume, stored));
                    }
                },
                Err(fault) if fault.action == Action::Gap && self.accept_gap && trusted => {
                    trusted = false;
                    continue;
                }
                Err(mut fault) if fault.action == Action::Gap => {
                    // The text of a stored gap must end with its code.
                    if let Some(stored) = stored.as_ref().filter(|_| fault.code != GAP_PENDING) {
                        keeper::date(&mut fault, stored);
                    }
                    fault
                }
                Err(fault) => return Err(fault),
            };
            // The relay that had the slot before stored its position, and what it recovered, before it moved the slot.
            let now = self.load().await?;
            let content = |stored: &Checkpoint| (stored.confirmed, stored.publication.clone(), stored.gap.clone());
            if now.as_ref().map(content) == stored.as_ref().map(content) {
                return Err(fault);
            }
            stored = now;
        }
    }

    /// Reads the checkpoint. Outside the database, a position without its last transaction does not show which history it belongs to.
    /// Then each event that the slot sends is looked up in the stream, unless the slot stays behind on purpose.
    async fn load(&mut self) -> Result<Option<Checkpoint>, Fault> {
        let mut stored = self.keeper.load().await?;
        if let Some(stored) = stored.as_mut().filter(|_| !self.keeper.in_database() && !self.hold.is_on()) {
            stored.last_commit.get_or_insert(LastCommit::NONE);
        }
        Ok(stored)
    }

    /// Returns the fault of a gap that was detected before, or of a server that may have skipped rows because the settings of the
    /// publication have changed. Faults that the source itself detects are reported first.
    fn gap_before(&self, known: Option<&Checkpoint>, identity: &Identity) -> Option<Fault> {
        if self.accept_gap {
            return None;
        }
        if let Some(gap) = known.and_then(|known| known.gap.as_ref()) {
            return Some(crate::checkpoint::pending_gap(gap));
        }
        let before = known.and_then(|known| known.publication.as_ref());
        let changed = before.zip(identity.publication.as_ref()).is_some_and(|(before, now)| before != now);
        let since = known.map_or(identity.slot_confirmed, |known| known.confirmed.lsn);
        (changed || identity.skipped).then(|| keeper::publication_changed(since))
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
                        // The republisher may wait because of the rate.
                        batch.hand_over().await;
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

    /// Returns a confirmed position with its history. It is at least the position where the last connection resumed, since a slot may
    /// lose a reported position.
    pub(crate) fn confirmed_as(&self, lsn: Option<Lsn>) -> Option<Confirmed> {
        let Confirmed { history, lsn: resumed } = self.resume?;
        Some(Confirmed { history, lsn: lsn.map_or(resumed, |lsn| lsn.max(resumed)) })
    }

    /// Returns the last position to report to the server, in the form of [`confirmed_as`](Self::confirmed_as). There is none
    /// after a lost connection: the database may have gone back since.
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
        if self.monitor.source_fault(&fault) == ConnectionState::Open {
            self.monitor.metrics.reconnects.with_label_values(&["postgres"]).inc();
        }
        let (error, code, hint) = (fault.summary(), fault.code, fault.hint.as_deref().unwrap_or(""));
        match (fault.action, self.backoff.attempts()) {
            // The relay recovers from some gaps by itself.
            (Action::Gap, _) => warn!(%code, error, hint, "source stopped at a gap"),
            // The caller logs it when it ends the process.
            (Action::Halt, _) => debug!(%code, error, "source failed for good"),
            (_, attempts) if self.logged.should_log(code) => {
                warn!(%code, error, hint, attempts, "source lost; reconnecting");
            }
            (_, attempts) => debug!(%code, error, attempts, "source still lost"),
        }
        fault
    }
}

//! Saves the scheduler's state to the database periodically, which also renews the deliverer's lease. Between saves, it
//! polls for changes to targets (webhook endpoints). One statement runs at a time, and is retried until it succeeds.
//!
//! The session (the deliverer's event loop) asks it two things. `may_send` says whether the lease is certainly still
//! held. `knows_changes_until` says up to when all changes to targets have been read: events from the stream wait for
//! that, so that a change applies to the events that were committed with it or after it.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use waljet_fault::Fault;

use super::mark::SaveMarkerStore;
use crate::rules::EventRecord;
use crate::store::{DeliveryLease, LEASE, NewChanges, Next, PAGE, Save, SavedProgress, TargetChange, WebhookDatabase};

/// How often the state is saved. A crash repeats what was delivered since the last save, and the guarantee is 250 ms.
/// The remaining 50 ms are for the statement.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// How often the lease is renewed while there is nothing to save.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// No request starts in this final period of a lease.
const LEASE_MARGIN_PERIOD: Duration = Duration::from_secs(1);
/// The minimum interval between two polls for changes. Under load, each poll then covers many events.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long events wait for a change that is being committed. A prepared transaction can take any time.
const COMMIT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What is sent to the database.
enum Statement {
    Save(Box<Save>),
    /// Asks for the changes to targets, except those with these numbers, which are applied already.
    Poll(Vec<i64>),
    /// Checks cheaply for changes, instead of an empty save. It may miss one, so it does not advance `known_until`.
    QuickCheck,
}

/// A statement that has ended.
struct Exchange {
    sent: Instant,
    statement: Statement,
    /// `Ok(None)` if the lease is lost.
    result: Result<Option<NewChanges>, Fault>,
}

/// The result of a save or a poll.
pub(super) enum SaverReply {
    Done {
        changes: Vec<TargetChange>,
        /// Whether the save has written failed events, which now need a copy in the database.
        has_failures: bool,
    },
    /// The statement has failed, and is being retried.
    Failed,
    LeaseLost,
}

pub(super) struct Saver {
    database: WebhookDatabase,
    lease: DeliveryLease,
    /// The number of the last successful save.
    saves: u64,
    progress: SavedProgress,
    /// Copies the progress to NATS, where it survives a restore of the database.
    marks: SaveMarkerStore,
    /// When the last successful save was sent.
    renewed_at: Option<Instant>,
    /// When the last save was begun.
    save_begun_at: Instant,
    /// Whether the next save is due at once: at the start, and while more changes wait than one page could hold.
    is_urgent: bool,
    /// All changes that were committed before this time have been read.
    known_until: Option<Instant>,
    poll_at: Instant,
    /// Since when the polls have seen a change that is still being committed.
    committing_since: Option<Instant>,
    under_way: Option<BoxFuture<'static, Exchange>>,
    /// Why the last statement has failed.
    pub(super) fault: Option<Fault>,
}

impl Saver {
    pub(super) fn new(database: WebhookDatabase, lease: DeliveryLease, marks: SaveMarkerStore) -> Self {
        Self {
            progress: lease.progress(),
            marks,
            database,
            lease,
            saves: 0,
            renewed_at: None,
            save_begun_at: Instant::now(),
            is_urgent: true,
            known_until: None,
            poll_at: Instant::now(),
            committing_since: None,
            under_way: None,
            fault: None,
        }
    }

    /// Returns whether the lease is certainly still held, so that requests may start. After a long freeze of the
    /// process, this is false until a save has renewed the lease.
    pub(super) fn may_send(&self, now: Instant) -> bool {
        self.renewed_at.is_some_and(|renewed_at| now < renewed_at + LEASE - LEASE_MARGIN_PERIOD)
    }

    /// Returns whether the database has not responded for so long that sending has stopped.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.under_way.is_some() && now >= self.save_begun_at + LEASE - LEASE_MARGIN_PERIOD
    }

    /// Returns when the next save is due; `None` while one is under way.
    pub(super) fn due(&self) -> Option<Instant> {
        let delay = if self.is_urgent { Duration::ZERO } else { SAVE_INTERVAL };
        self.under_way.is_none().then(|| self.save_begun_at + delay)
    }

    /// Returns whether all changes have been read that were committed before a time.
    pub(super) fn knows_changes_until(&self, time: Instant) -> bool {
        self.known_until.is_some_and(|until| until >= time)
    }

    /// Returns when the next poll for changes may start; `None` while a statement is running, or a save must come
    /// first.
    pub(super) fn poll_at(&self) -> Option<Instant> {
        (self.under_way.is_none() && !self.is_urgent).then_some(self.poll_at)
    }

    pub(super) fn poll(&mut self, applied: Vec<i64>) {
        self.send(Statement::Poll(applied));
    }

    pub(super) fn next_number(&self) -> u64 {
        self.saves + 1
    }

    /// Sends a save. If it is empty and no renewal is due, only checks for changes.
    pub(super) fn begin_save(&mut self, mut save: Save) {
        // A save that only renews the lease reuses the previous number. An idle owner then sends the same SQL text each
        // time, so that it can be a prepared statement.
        if self.saves > 0 && save.is_empty() && save.head.sequence == self.progress.head {
            save.number = save.before;
        }
        self.save_begun_at = Instant::now();
        let is_needed = !save.is_empty()
            || save.next == Next::Stop
            || self.renewed_at.is_none_or(|renewed_at| renewed_at.elapsed() >= RENEWAL_INTERVAL);
        self.send(if is_needed { Statement::Save(Box::new(save)) } else { Statement::QuickCheck });
    }

    fn send(&mut self, statement: Statement) {
        let (database, lease, is_retry) = (self.database.clone(), self.lease.clone(), self.fault.is_some());
        self.under_way = Some(Box::pin(async move {
            if is_retry {
                sleep(SAVE_INTERVAL).await;
            }
            let sent = Instant::now();
            let result = match &statement {
                Statement::Save(save) => {
                    let changes = save.run(&database, &lease).await;
                    changes.map(|changes| Some(NewChanges { changes: changes?, ..NewChanges::default() }))
                }
                Statement::Poll(applied) => database.new_changes(applied).await.map(Some),
                Statement::QuickCheck => database.quick_check_changes().await.map(Some),
            };
            Exchange { sent, statement, result }
        }));
    }

    /// Waits for the result of the running statement, or forever if there is none.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub(super) async fn next_reply(&mut self) -> SaverReply {
        let Some(under_way) = &mut self.under_way else { return std::future::pending().await };
        let Exchange { sent, statement, result } = under_way.await;
        self.under_way = None;
        self.fault = None;
        let NewChanges { changes, is_committing } = match result {
            Ok(Some(new)) => new,
            Ok(None) => return SaverReply::LeaseLost,
            Err(fault) => {
                self.fault = Some(fault);
                self.send(statement);
                return SaverReply::Failed;
            }
        };
        // A full page means that more changes are waiting.
        self.is_urgent = changes.len() == PAGE;
        self.marks.changed(&changes);
        let Statement::Save(save) = statement else {
            self.committing_since = is_committing.then(|| self.committing_since.unwrap_or(sent));
            if matches!(statement, Statement::Poll(_)) {
                self.on_polled(sent);
            }
            return SaverReply::Done { changes, has_failures: false };
        };
        self.saves = save.number;
        self.renewed_at = Some(sent);
        self.progress = save.advance(self.progress);
        self.marks.saved(self.progress, sent);
        SaverReply::Done { changes, has_failures: save.changes.events.iter().any(EventRecord::needs_copy) }
    }

    /// Advances `known_until`, unless more changes wait, or one is being committed and the wait has not timed out.
    fn on_polled(&mut self, sent: Instant) {
        self.poll_at = Instant::now() + POLL_INTERVAL;
        if !self.is_urgent && self.committing_since.is_none_or(|since| sent >= since + COMMIT_WAIT_TIMEOUT) {
            self.known_until = Some(sent);
        }
    }

    /// Writes the save marker for the last save.
    pub(super) async fn finish(self) {
        self.marks.write(self.progress).await;
    }

    /// Waits until nothing is under way.
    pub(super) async fn wait_until_idle(&mut self) {
        while self.under_way.is_some() {
            self.next_reply().await;
        }
    }
}

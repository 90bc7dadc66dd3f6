//! When the state is saved, and whether this process may still send.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use waljet_fault::Fault;

use crate::rules::EventRecord;
use crate::store::{Change, Database, LEASE, Lease, Next, PAGE, Save};

/// A crash repeats what was delivered since the last save, and the promise is 250 ms. The rest is for the statement.
const EVERY: Duration = Duration::from_millis(200);
/// How often the lease is renewed while there is nothing to save.
const RENEW: Duration = Duration::from_secs(1);
/// No request starts in the last part of a lease.
const MARGIN: Duration = Duration::from_secs(1);

/// When the statement was sent, the save unless it only asked for changes, and the answer.
type Answered = (Instant, Option<Save>, Result<Option<Vec<Change>>, Fault>);

/// What the database has answered.
pub(super) enum Saved {
    Done {
        changes: Vec<Change>,
        has_dead_letters: bool,
    },
    /// It is tried again.
    Failed,
    LeaseLost,
}

pub(super) struct Saver {
    database: Database,
    lease: Lease,
    saves: u64,
    /// When the last save was sent that has succeeded.
    renewed: Option<Instant>,
    begun: Instant,
    /// Set at the start, and while more changes wait than were read.
    is_urgent: bool,
    under_way: Option<BoxFuture<'static, Answered>>,
    /// Why the last try has failed.
    pub(super) fault: Option<Fault>,
}

impl Saver {
    pub(super) fn new(database: Database, lease: Lease) -> Self {
        Self {
            database,
            lease,
            saves: 0,
            renewed: None,
            begun: Instant::now(),
            is_urgent: true,
            under_way: None,
            fault: None,
        }
    }

    /// Returns whether nobody else can be the owner yet. A process that was frozen has to save before it sends.
    pub(super) fn may_send(&self, now: Instant) -> bool {
        self.renewed.is_some_and(|renewed| now < renewed + LEASE - MARGIN)
    }

    /// Returns whether the database has not answered for so long that nothing is sent.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.under_way.is_some() && now >= self.begun + LEASE - MARGIN
    }

    /// Returns when the next save is due; `None` while one is under way.
    pub(super) fn due(&self) -> Option<Instant> {
        self.under_way.is_none().then(|| if self.is_urgent { self.begun } else { self.begun + EVERY })
    }

    pub(super) fn next_number(&self) -> u64 {
        self.saves + 1
    }

    pub(super) fn begin(&mut self, save: Save) {
        self.begun = Instant::now();
        let is_needed = !save.is_empty()
            || save.next == Next::Stop
            || self.renewed.is_none_or(|renewed| renewed.elapsed() >= RENEW);
        self.send(is_needed.then_some(save));
    }

    fn send(&mut self, save: Option<Save>) {
        let (database, lease, is_retry) = (self.database.clone(), self.lease.clone(), self.fault.is_some());
        self.under_way = Some(Box::pin(async move {
            if is_retry {
                sleep(EVERY).await;
            }
            let sent = Instant::now();
            let answer = match &save {
                Some(save) => save.run(&database, &lease).await,
                None => database.changes().await.map(Some),
            };
            (sent, save, answer)
        }));
    }

    /// Waits for the answer, or for ever if nothing is under way.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub(super) async fn answer(&mut self) -> Saved {
        let Some(under_way) = &mut self.under_way else { return std::future::pending().await };
        let (sent, save, answer) = under_way.await;
        (self.under_way, self.fault) = (None, None);
        match answer {
            Ok(None) => Saved::LeaseLost,
            Ok(Some(changes)) => {
                self.is_urgent = changes.len() == PAGE;
                if let Some(save) = &save {
                    (self.saves, self.renewed) = (save.number, Some(sent));
                }
                Saved::Done {
                    changes,
                    has_dead_letters: save.is_some_and(|save| save.changes.events.iter().any(EventRecord::is_dead)),
                }
            }
            Err(fault) => {
                self.fault = Some(fault);
                self.send(save);
                Saved::Failed
            }
        }
    }

    /// Waits until nothing is under way.
    pub(super) async fn settle(&mut self) {
        while self.under_way.is_some() {
            self.answer().await;
        }
    }
}

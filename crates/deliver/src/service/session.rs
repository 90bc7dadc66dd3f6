//! The event loop of the owner (the deliverer with the lease): a single task that feeds pages of the stream, responses
//! and timers to the scheduler, starts the requests that it chooses, and periodically saves its state to the database.
//!
//! The loop ends on a stop, on the loss of the lease, at a change of the master key, or at a gap (the stream has lost
//! unread events).

mod pages;
mod targets;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_stream::reader::{Gap, Position, Stream};

use self::pages::{PendingPages, Scanner};
use super::attempt_table::AttemptTable;
use super::journal_watch::JournalWatch;
use super::maintenance::Maintenance;
use super::mark::SaveMarkerStore;
use super::observer::DelivererState;
use super::saver::{Saver, SaverReply};
use super::sender::{Finished, Sender};
use super::{Deliverer, notices};
use crate::attempts::AttemptLog;
use crate::endpoint::Endpoint;
use crate::error::{ATTEMPTS, STREAM};
use crate::http::max_requests;
use crate::message::WebhookMessage;
use crate::registry::Registry;
use crate::rules::{DeliveryLimits, Notice, RequestOutcome, Scheduler, Sequence, Time};
use crate::store::{DeliveryLease, Next, Recent, Save, WebhookDatabase};
use crate::stream::follow;

/// How often the state is reported and the log is written.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long the last save may take.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why an ownership has ended.
#[derive(Debug)]
pub(super) enum SessionEnd {
    Stopped,
    LeaseLost,
    /// The next takeover checks the new master key before anything is signed with it.
    KeyChanged,
    Gap(Gap),
}

pub(super) struct OwnerSession {
    scheduler: Scheduler<Arc<WebhookMessage>>,
    registry: Registry,
    /// Identifies the master key that the takeover has checked.
    key_fingerprint: String,
    /// One moment on both the database's clock and this process's monotonic clock, to convert between the two.
    clock: (Time, Instant),
    /// The last stream position that was passed to the scheduler.
    head: Position,
    /// Tracks how much of the stream the relay's journal (its index of published events) covers.
    journal: JournalWatch,
    /// Deliverers began to read the stream after this sequence, so no target starts earlier.
    began_after: Sequence,
    pending: PendingPages,
    scanner: Scanner,
    sender: Arc<Sender>,
    requests: JoinSet<Finished>,
    saver: Saver,
    /// The latest deliveries, which wait to be saved to `waljet.target_recent`.
    recent: Recent,
    /// The applied changes to targets, whose rows the next save deletes.
    applied: Vec<i64>,
    /// Whether the next save has to note that events are lost.
    has_loss: bool,
    /// Whether the log says that targets wait for a public event type.
    has_logged_empty_list: bool,
    maintenance: Maintenance,
    /// The last report, and when the next one is due.
    reported: (DelivererState, Instant),
}

impl OwnerSession {
    /// Reads what the last owner has saved.
    pub(super) async fn load(
        deliverer: &mut Deliverer,
        database: &WebhookDatabase,
        stream: Stream,
        (lease, taken): (DeliveryLease, Instant),
        marks: SaveMarkerStore,
    ) -> Result<Self, Fault> {
        let (prepared, head) = (deliverer.settings.borrow_and_update().clone(), lease.head());
        // An operator may have accepted another key while this process stood by.
        database.require_key(&prepared).await?;
        let sender =
            Arc::new(Sender::new(stream, WebhookDatabase::sharing(&deliverer.database), deliverer.observer.clone()));
        let log = AttemptLog::new(&deliverer.source, &lease.installation);
        let keep = prepared.options.keep_attempts;
        let table = database.can_keep_attempts().await?.then(|| AttemptTable::start(sender.database.clone(), keep));
        if keep.is_some() && table.is_none() {
            let grant = shell_option("--grant-to", deliverer.database.user());
            let hint = hint!(
                "to grant access to that table, run this as the owner of the webhook tables: {}",
                command(format!("init --deliver {grant}"))
            );
            tracing::warn!(
                code = %ATTEMPTS,
                hint = %hint.printed(),
                "waljet.target_attempt cannot be written, so the log of webhook attempts is lost when this process ends"
            );
        }
        // If attempts go to the table, their stream in NATS is needed only for the save markers.
        let log = if keep.is_some() && table.is_some() { log.only_for_marks() } else { log };
        let journaled = lease.journaled().unwrap_or(head);
        let mut session = Self {
            scheduler: Scheduler::new(
                within_open_files(prepared.options.limits),
                head.sequence.cast_signed(),
                lease.handover(),
                fastrand::u64(..),
            ),
            key_fingerprint: prepared.key_fingerprint(),
            registry: Registry::new(prepared),
            clock: (lease.now, taken),
            head,
            journal: JournalWatch::start(sender.database.clone(), deliverer.source.stream.clone(), journaled),
            began_after: lease.began_after,
            pending: PendingPages::default(),
            scanner: Scanner::default(),
            maintenance: Maintenance::start(sender.clone(), log, table, deliverer.settings.clone()),
            sender,
            requests: JoinSet::new(),
            saver: Saver::new(database.clone(), lease.clone(), marks),
            recent: Recent::default(),
            applied: Vec::new(),
            has_loss: false,
            has_logged_empty_list: false,
            reported: (DelivererState::Delivering, taken),
        };
        session.restore(database, &lease).await?;
        Ok(session)
    }

    /// Runs the loop. Unless the lease is lost, it then drains the requests and saves once more.
    pub(super) async fn run(mut self, deliverer: &mut Deliverer) -> Result<SessionEnd, Fault> {
        let mut pages = follow(&self.sender.stream, self.head).await;
        let (mut stop, mut timer) = (deliverer.stop.clone(), pin!(sleep_until(Instant::now())));
        let mut stopped = pin!(async move { drop(stop.wait_for(|stop| *stop).await) });
        let end = loop {
            let now = self.advance();
            if now >= self.reported.1 {
                self.report(deliverer, now);
                if !self.follow_settings(&mut deliverer.settings) {
                    break SessionEnd::KeyChanged;
                }
            }
            self.start_due_work(now);
            let scheduler_wake = self.scheduler.wake_at().map(|at| self.clock.1 + at.since(self.clock.0));
            let times = [scheduler_wake, self.saver.due(), self.poll_at()];
            let wake = times.into_iter().flatten().fold(self.reported.1, Instant::min);
            if wake < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wake);
            }
            // The branches are polled in random order: each can be ready all the time, and must not starve the others.
            tokio::select! {
                Some(finished) = self.requests.join_next() => self.finish_all(finished.ok()),
                Some(page) = pages.next(), if self.takes_page() => match page {
                    Ok(page) => self.pending.push(page),
                    Err(gap) => break SessionEnd::Gap(gap),
                },
                page = self.scanner.page() => if let Err(gap) = self.on_scan_page(page) {
                    break SessionEnd::Gap(gap);
                },
                reply = self.saver.next_reply() => if !self.on_saver_reply(reply) {
                    return Ok(SessionEnd::LeaseLost);
                },
                () = &mut timer => {}
                () = &mut stopped => break SessionEnd::Stopped,
            }
        };
        drop(pages);
        let saved = self.stop(deliverer.drain_timeout).await;
        // A failure of the last save matters only if the process has nothing else to report or to do.
        if matches!(end, SessionEnd::Stopped) { saved.map(|()| end) } else { Ok(end) }
    }

    /// Advances the scheduler's clock.
    fn advance(&mut self) -> Instant {
        let now = Instant::now();
        self.scheduler.advance(self.clock.0 + (now - self.clock.1));
        now
    }

    /// Starts the requests, the scan and the save that are due.
    fn start_due_work(&mut self, now: Instant) {
        self.release_pages(now);
        while self.saver.may_send(now)
            && let Some(request) = self.scheduler.start_next_request()
        {
            // Looked up for each try, so that a retry uses the current URL and secret.
            match self.registry.get(request.target).filter(|endpoint| !endpoint.row.awaits_public_types()) {
                Some(endpoint) => drop(self.requests.spawn(self.sender.clone().send(endpoint.clone(), request))),
                None => self.scheduler.finish_request(&request, RequestOutcome::NotSent),
            }
        }
        self.start_scan();
        if self.saver.due().is_some_and(|due| due <= now || self.scheduler.needs_save()) {
            self.save(Next::Continue);
        }
    }

    /// Handles this result and all others that are ready. A task has no result only if it was cancelled, because a
    /// panic ends the process.
    fn finish_all(&mut self, mut next: Option<Finished>) {
        self.advance();
        while let Some((request, outcome, attempt)) = next {
            // If the target's URL has changed since the request started, a failure is ignored and the event is sent
            // again. Otherwise a 410 from the old URL would pause the new one.
            let has_moved = |(_, sent_to): &(_, Arc<Endpoint>)| {
                self.registry
                    .get(request.target)
                    .is_some_and(|current| current.row.options.url != sent_to.row.options.url)
            };
            let is_outdated = outcome != RequestOutcome::Delivered && attempt.as_ref().is_some_and(has_moved);
            self.scheduler.finish_request(&request, if is_outdated { RequestOutcome::NotSent } else { outcome });
            if let Some(((logged, endpoint), delivered)) = attempt.zip(self.scheduler.delivered(request.target)) {
                if outcome == RequestOutcome::Delivered {
                    self.recent.push(request.target, delivered, &logged.attempt);
                }
                self.maintenance.record(&endpoint.row, logged);
            }
            next = self.requests.try_join_next().and_then(Result::ok);
        }
    }

    /// Logs the scheduler's notices, and remembers for the next save whether events were lost.
    fn take_notices(&mut self) {
        let notices = self.scheduler.take_notices();
        self.has_loss |= notices.iter().any(|(_, notice)| matches!(notice, Notice::Expired(_) | Notice::MaybeExpired));
        notices::log(notices, &self.registry, &*self.sender.observer);
    }

    fn save(&mut self, next: Next) {
        // This sets `has_loss`. It must be in the same save as the position that has passed the lost events, or a crash
        // in between would hide the loss.
        self.take_notices();
        for id in self.registry.take_passed_over() {
            self.scheduler.set_passed_over_tenants(id, true);
        }
        let (number, has_loss) = (self.saver.next_number(), std::mem::take(&mut self.has_loss));
        let (changes, recent, applied) =
            (self.scheduler.take_changes(), self.recent.take(), std::mem::take(&mut self.applied));
        if !changes.removed.is_empty() {
            self.maintenance.forget_removed();
        }
        let (head, journaled) = (self.head, self.journal.follow(self.head));
        self.saver.begin_save(Save {
            before: number - 1,
            number,
            head,
            journaled,
            changes,
            recent,
            applied,
            has_loss,
            next,
        });
    }

    /// Handles the result of a save or a poll. Returns false if this process is no longer the owner.
    fn on_saver_reply(&mut self, reply: SaverReply) -> bool {
        let SaverReply::Done { changes, has_failures } = reply else { return matches!(reply, SaverReply::Failed) };
        self.scheduler.saved();
        changes.into_iter().for_each(|change| self.apply(change));
        if has_failures {
            self.maintenance.copy_events();
        }
        true
    }

    /// Reports the state to the observer, and does the periodic housekeeping.
    fn report(&mut self, deliverer: &Deliverer, now: Instant) {
        let state = match &self.saver.fault {
            Some(fault) => fault.into(),
            None if self.saver.is_overdue(now) => DelivererState::Waiting {
                code: waljet_postgres::error::SILENT,
                reason: "PostgreSQL does not respond".to_owned(),
            },
            None if !deliverer.source.is_connected() => {
                let reason = "the connection to NATS is lost, but this deliverer still holds the lease; if a standby can reach NATS, stop this deliverer so that the standby takes over";
                DelivererState::Waiting { code: STREAM, reason: reason.to_owned() }
            }
            None => match self.sender.stream.obstacle() {
                Some(reason) => DelivererState::Waiting { code: STREAM, reason: reason.to_string() },
                None => self.sender.recent_fault().unwrap_or(DelivererState::Delivering),
            },
        };
        if state != self.reported.0 {
            state.log();
        }
        deliverer.observer.state(&state);
        self.reported = (state, now + REPORT_INTERVAL);
        self.take_notices();
        self.maintenance.publish_attempts(now);
        self.scanner.close_unused();
    }

    /// Waits for the requests in flight, saves, and gives up the lease. The next owner repeats only those that have not
    /// ended.
    async fn stop(mut self, drain_timeout: Duration) -> Result<(), Fault> {
        let deadline = Instant::now() + drain_timeout;
        let drained = async {
            while !self.requests.is_empty() {
                let due = self.saver.due();
                tokio::select! {
                    Some(finished) = self.requests.join_next() => self.finish_all(finished.ok()),
                    () = sleep_until(due.unwrap_or(deadline)), if due.is_some() => self.save(Next::Continue),
                    reply = self.saver.next_reply() => if !self.on_saver_reply(reply) {
                        break;
                    },
                }
            }
        };
        if timeout_at(deadline, drained).await.is_err() {
            tracing::info!(
                requests = self.requests.len(),
                "stopping before the last responses have arrived; these events are sent again"
            );
        }
        self.requests.abort_all();
        self.take_notices();
        let saved = async {
            self.saver.wait_until_idle().await;
            self.save(Next::Stop);
            self.saver.wait_until_idle().await;
        };
        let saved = timeout(FINAL_SAVE_TIMEOUT, saved).await;
        tokio::join!(self.saver.finish(), self.maintenance.finish());
        saved.map_err(|_| {
            let fault = Fault::new(
                waljet_postgres::error::SILENT,
                "stopped before PostgreSQL had saved the last deliveries of webhooks",
            );
            fault.hint("nothing is lost: the next deliverer sends these events again, with the same ids")
        })
    }
}

/// Caps the concurrent requests at what the limit on open files allows. A request without a file descriptor would count
/// as a failure of its target.
fn within_open_files(limits: DeliveryLimits) -> DeliveryLimits {
    let requests = limits.requests.min(max_requests());
    if requests < limits.requests {
        let hint =
            "raise the hard limit (ulimit -Hn) to three times deliver.max_requests, or lower deliver.max_requests";
        tracing::warn!(requests, hint, "the limit of open files allows fewer requests than deliver.max_requests");
    }
    DeliveryLimits { requests, ..limits }
}

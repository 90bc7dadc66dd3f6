//! An event, from the moment a service receives it until its outcome is reported.
//!
//! Before a handler runs, the event is *claimed*: a statement in the handler's transaction records that the event is
//! done. So the record is committed together with the effect, or not at all. How that works depends on who has handed
//! the event out, and a [`Delivery`] hides the difference from the drivers:
//!
//! | step | from this process, as the owner | from a dispatcher, as a task |
//! | --- | --- | --- |
//! | [`Delivery::statement_after_begin`] | nothing | the [`CommitGuard`] and `waljet.claim` |
//! | [`Delivery::admit`] | the guard and `waljet.begin_event` | leaves out the events that the inbox knows |
//! | the handler runs | | |
//! | the delivery is dropped | the outcome goes to the engine | the outcome goes to the dispatcher |
//!
//! The *owner* is a process that reads the stream itself. A *worker* instead gets *tasks* (one or more events) from the
//! dispatcher, each with a *ticket* (a fencing token) that the claim checks. The *guard* keeps a handler from
//! committing, and the *inbox* is the optional table of processed event ids.
//!
//! A service that opens its own transactions calls [`Delivery::begin`] instead of the first two steps, and has no
//! guard. The outcome is sent only on drop, so each delivery reports exactly once, also after a panic or an early
//! return.

use std::error::Error as StdError;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use waljet_engine::database::{ClaimResult, begin, begin_statement};
use waljet_engine::ownership::Ownership;
use waljet_engine::protocol::{self, WorkerReply};
use waljet_engine::rules::{EventLocation, FailureKind, MAX_REASON_CHARS, Work};
use waljet_engine::sql::{SqlError, Transaction, error_text};
use waljet_fault::Fault;
use waljet_stream::Event;

use super::claim::{ALREADY_DONE, TICKET_IS_OUTDATED};
use super::commit_guard::{CommitGuard, REFUSE_COMMIT};
use super::failure::Failed;
use super::revocation::Revocation;
use super::task::Task;
use crate::error::{DATABASE, Error, TAKEN_OVER};

/// The SQLSTATE that is reported to the dispatcher for any conflict between transactions, such as a deadlock. The text
/// of the reason has the actual error.
const SERIALIZATION_FAILURE: &str = "40001";

/// The result of processing an event.
#[derive(Debug)]
pub(crate) enum DeliveryOutcome {
    Succeeded,
    Failed(Failed),
    /// The claim was rejected, because another owner or worker has the event now.
    TakenOver,
}

/// An event that [`Events::next`](crate::Events::next) has returned.
///
/// No later event of the same aggregate is returned before this one is [`done`](Self::done). If it is dropped, or
/// [`failed`](Self::failed), it is returned again after a while.
pub struct Delivery {
    source: DeliverySource,
    /// What is reported when this is dropped.
    outcome: Option<DeliveryOutcome>,
}

/// Who has handed an event out, and where its outcome goes. Each channel has capacity for all events in progress, so
/// sending never has to wait.
enum DeliverySource {
    /// This process, as the owner.
    Owner {
        event: Arc<Event>,
        /// The key of the event's aggregate, whose later events wait for the outcome.
        key: Arc<str>,
        location: EventLocation,
        ownership: Arc<Ownership>,
        outcomes: mpsc::Sender<(Arc<str>, DeliveryOutcome)>,
    },
    /// A dispatcher.
    Dispatcher { task: Task, answers: mpsc::Sender<WorkerReply> },
}

impl Delivery {
    /// Creates the delivery of an event that this process has read from the stream.
    pub(crate) fn of_owner(
        work: Work<Event>,
        ownership: Arc<Ownership>,
        outcomes: mpsc::Sender<(Arc<str>, DeliveryOutcome)>,
    ) -> Self {
        let mut event = work.message;
        if work.attempt > 1 || work.is_last_attempt {
            event = Arc::new(
                Arc::unwrap_or_clone(event).with_attempt(work.attempt).with_last_attempt(work.is_last_attempt),
            );
        }
        Self::new(DeliverySource::Owner { event, key: work.key, location: work.location, ownership, outcomes })
    }

    /// Creates the delivery of a task from a dispatcher.
    pub(crate) fn of_worker(task: Task, answers: mpsc::Sender<WorkerReply>) -> Self {
        Self::new(DeliverySource::Dispatcher { task, answers })
    }

    fn new(source: DeliverySource) -> Self {
        // This is reported if the service drops the event without an outcome. A service also does that when it cannot
        // reach its database, so this is a server failure, which does not count as an attempt at once.
        let outcome = DeliveryOutcome::Failed(Failed::new(FailureKind::Server, "the service dropped the event"));
        Self { source, outcome: Some(outcome) }
    }

    /// Claims the event in the transaction that has its effect, as the first statement.
    ///
    /// Returns false if the event was processed before. Then commit without an effect, and call
    /// [`done`](Self::done).
    ///
    /// Call it outside of savepoints: if the effect alone is rolled back, the event counts as processed, and its effect
    /// is lost.
    ///
    /// # Errors
    ///
    /// Another process has taken over, another worker has processed the event, or the database rejected the statement.
    /// Roll back.
    pub async fn begin(&mut self, tx: &mut dyn Transaction) -> Result<bool, Error> {
        if let DeliverySource::Dispatcher { task, .. } = &self.source {
            let claim = claim_task(tx, task).await;
            self.interpret_claim(claim)?;
        }
        self.admit(tx, None).await
    }

    /// Returns what follows `BEGIN` in the same round trip, if the crate opens the transaction: a worker's claim.
    pub(crate) fn statement_after_begin(&self, guard: CommitGuard) -> String {
        match &self.source {
            DeliverySource::Owner { .. } => String::new(),
            DeliverySource::Dispatcher { task, .. } => [guard.before_claim(), &task.claim(true)].concat(),
        }
    }

    /// Returns whether the handler has to run, which it does not for events that were processed before.
    ///
    /// An owner claims its event here. A worker has claimed its task already, and only asks its inbox.
    ///
    /// `guard_and_timeout` is given if this crate has opened the transaction, and is `None` if the service has. The
    /// server applies the timeout to each statement, and to idle time within the transaction.
    pub(crate) async fn admit(
        &mut self,
        tx: &mut dyn Transaction,
        guard_and_timeout: Option<(CommitGuard, Duration)>,
    ) -> Result<bool, Error> {
        let claim = match &mut self.source {
            DeliverySource::Owner { event, location, ownership, .. } => {
                let (guard, timeout) = guard_and_timeout.unzip();
                let guard_sql = guard.map(|guard| [guard.before_claim(), REFUSE_COMMIT].concat()).unwrap_or_default();
                let claim_sql = begin_statement(ownership.owned, (*location, event.id()), timeout);
                begin(tx, &format!("{guard_sql}{claim_sql}")).await
            }
            DeliverySource::Dispatcher { task, .. } => {
                task.admit(tx).await.map(|is_new| if is_new { ClaimResult::New } else { ClaimResult::Done })
            }
        };
        self.interpret_claim(claim)
    }

    /// Returns whether the event is new. If the claim has failed, its reason becomes the outcome.
    fn interpret_claim(&mut self, claim: Result<ClaimResult, SqlError>) -> Result<bool, Error> {
        match claim {
            Ok(ClaimResult::New) => Ok(true),
            Ok(ClaimResult::Done) => Ok(false),
            Ok(ClaimResult::TakenOver) => {
                self.outcome = Some(DeliveryOutcome::TakenOver);
                Err(Fault::new(
                    TAKEN_OVER,
                    "could not claim the event: another process has become the owner of this consumer, and handles \
                     its events from now on",
                )
                .into())
            }
            Err(cause) => {
                let failure = if cause.is_temporary { FailureKind::Server } else { FailureKind::Event };
                self.outcome = Some(DeliveryOutcome::Failed(Failed::new(failure, error_text(&cause))));
                Err(Fault::new(DATABASE, "could not claim the event").cause(cause).into())
            }
        }
    }

    /// Reports that the transaction is committed. The next event of the aggregate can follow.
    ///
    /// Do not call it if a statement of the transaction has failed. PostgreSQL then answers `COMMIT` with a rollback,
    /// and the drivers report success.
    pub fn done(mut self) {
        self.outcome = Some(DeliveryOutcome::Succeeded);
    }

    /// Reports why the event could not be processed. It is tried again later, and is a dead letter after many attempts,
    /// or at once after [`Rejected`](crate::Rejected).
    ///
    /// Errors of the database's connection do not count as attempts.
    pub fn failed(self, error: impl Into<Box<dyn StdError + Send + Sync>>) {
        self.report(Failed::of(error));
    }

    /// Reports a failure whose kind is known.
    pub(crate) fn report(mut self, failed: Failed) {
        // After a rejected claim, the service's error is only a consequence of the takeover.
        if !matches!(self.outcome, Some(DeliveryOutcome::TakenOver)) {
            self.outcome = Some(DeliveryOutcome::Failed(failed));
        }
    }

    /// Returns the event, or the first one of a batch.
    pub(crate) fn event(&self) -> &Event {
        match &self.source {
            DeliverySource::Owner { event, .. } => event,
            DeliverySource::Dispatcher { task, .. } => task.first_event(),
        }
    }

    /// Returns all events that are for the handler.
    pub(crate) fn batch(&self) -> &[Event] {
        match &self.source {
            DeliverySource::Owner { event, .. } => std::slice::from_ref(event),
            DeliverySource::Dispatcher { task, .. } => task.new_events(),
        }
    }

    /// Returns the event for one call of a handler of `run`.
    pub(crate) fn each_event(&self, call: usize) -> Option<&Event> {
        self.batch().get(call)
    }

    /// Returns the events for the only call of a handler of `run_batches`.
    pub(crate) fn all_events(&self, call: usize) -> Option<&[Event]> {
        (call == 0).then(|| self.batch())
    }

    /// Returns the signal that the dispatcher has taken the task away.
    pub(crate) fn revocation(&self) -> Revocation {
        match &self.source {
            DeliverySource::Owner { .. } => Revocation::default(),
            DeliverySource::Dispatcher { task, .. } => task.revocation.clone(),
        }
    }

    /// Records at which call of the handler a group has failed, for the report to the dispatcher.
    pub(crate) fn record_failed_call(&mut self, call: usize) {
        if let DeliverySource::Dispatcher { task, .. } = &mut self.source {
            task.record_failed_call(call);
        }
    }

    /// Returns whether no other process can have got the event yet, as far as this one can know.
    pub(crate) fn is_owned(&self) -> bool {
        match &self.source {
            DeliverySource::Owner { ownership, .. } => ownership.is_lease_valid(),
            // A worker has no lease. It learns only from its claim that the task has gone to another worker.
            DeliverySource::Dispatcher { .. } => true,
        }
    }
}

/// Claims a task in a transaction of the service. It has no guard, because the service has to commit it.
async fn claim_task(tx: &mut dyn Transaction, task: &Task) -> Result<ClaimResult, SqlError> {
    match tx.rows(&task.claim(false), &[]).await {
        Ok(_) => Ok(ClaimResult::New),
        // Both errors abort the transaction, so the service must roll back. `ClaimResult::Done` would tell it to
        // commit, so even an event that is already done is reported as taken over.
        Err(error) if matches!(error.state.as_deref(), Some(ALREADY_DONE | TICKET_IS_OUTDATED)) => {
            Ok(ClaimResult::TakenOver)
        }
        Err(error) => Err(error),
    }
}

/// Translates an outcome into the protocol for workers.
fn task_result(task: &mut Task, outcome: DeliveryOutcome) -> WorkerReply {
    let id = std::mem::take(&mut task.id);
    let Failed { failure, reason, stack, .. } = match outcome {
        DeliveryOutcome::Succeeded => return WorkerReply::new(id, protocol::ReportedOutcome::Done, None),
        DeliveryOutcome::TakenOver => Failed::new(FailureKind::Worker, "the ticket was refused"),
        DeliveryOutcome::Failed(failed) => failed,
    };
    let reason = Some(reason.chars().take(MAX_REASON_CHARS).collect());
    let event = task.failed_event;
    let reply_with = |outcome| WorkerReply { event, stack, ..WorkerReply::new(id, outcome, reason) };
    match failure {
        FailureKind::Event => reply_with(protocol::ReportedOutcome::Failed),
        // The event may have caused the server's failure only if its handler has run. Otherwise the task is just
        // returned.
        FailureKind::Server if task.has_reached_handler => reply_with(protocol::ReportedOutcome::Interrupted),
        FailureKind::Server | FailureKind::Worker => reply_with(protocol::ReportedOutcome::Returned),
        FailureKind::Conflict => WorkerReply {
            sqlstate: Some(SERIALIZATION_FAILURE.to_owned()),
            ..reply_with(protocol::ReportedOutcome::Failed)
        },
        FailureKind::TimedOut => reply_with(protocol::ReportedOutcome::TimedOut),
        FailureKind::Rejected | FailureKind::Poison => reply_with(protocol::ReportedOutcome::Rejected),
        FailureKind::RetryLater { after, pause } => {
            let retry_after_ms = Some(after.as_micros().div_ceil(1000) as u64);
            WorkerReply { retry_after_ms, pause, ..reply_with(protocol::ReportedOutcome::RetryLater) }
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome.take() else { return };
        // Sending fails only if nobody needs the outcome any more.
        match &mut self.source {
            DeliverySource::Owner { key, outcomes, .. } => drop(outcomes.try_send((key.clone(), outcome))),
            DeliverySource::Dispatcher { task, answers } => {
                drop(answers.try_send(task_result(task, outcome)));
            }
        }
    }
}

impl Deref for Delivery {
    type Target = Event;

    fn deref(&self) -> &Event {
        self.event()
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery").field("event", self.event()).finish_non_exhaustive()
    }
}

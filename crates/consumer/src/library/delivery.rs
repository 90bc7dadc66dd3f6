//! An event on its way through a service.

use std::error::Error as StdError;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use waljet_fault::Fault;
use waljet_stream::Event;

use super::failure;
use super::task::{ALLOW_COMMIT, Task};
use crate::error::{DATABASE, Error, TAKEN_OVER};
use crate::owner::database::{Claim, begin};
use crate::owner::ownership::Ownership;
use crate::owner::rules::{Failure, Ticket, Work};
use crate::protocol::{self, Answer};
use crate::sql::{SqlError, Transaction, error_text};

/// The longest reason that a worker sends, in characters.
const LONGEST_REASON: usize = 1000;

/// What became of an event.
#[derive(Debug)]
pub(crate) enum Outcome {
    Succeeded,
    Failed(Failure, String),
    TakenOver,
}

/// An event that [`Events::next`] has returned.
///
/// No later event of the same aggregate is returned before this one is [`done`](Self::done). If it is dropped, or
/// [`failed`](Self::failed), it is returned again after a while.
pub struct Delivery {
    origin: Origin,
    /// What is reported when this is dropped.
    outcome: Option<Outcome>,
}

/// Who has handed an event out. Each channel has room for all events that are processed.
enum Origin {
    /// This process, as the owner.
    Owner {
        event: Arc<Event>,
        key: Arc<str>,
        ticket: Ticket,
        ownership: Arc<Ownership>,
        outcomes: mpsc::Sender<(Arc<str>, Outcome)>,
    },
    /// A dispatcher.
    Dispatcher { task: Task, answers: mpsc::Sender<Answer> },
}

impl Delivery {
    pub(crate) fn of_owner(
        work: Work<Event>,
        ownership: Arc<Ownership>,
        outcomes: mpsc::Sender<(Arc<str>, Outcome)>,
    ) -> Self {
        Self::new(Origin::Owner { event: work.message, key: work.key, ticket: work.ticket, ownership, outcomes })
    }

    pub(crate) fn of_worker(task: Task, answers: mpsc::Sender<Answer>) -> Self {
        Self::new(Origin::Dispatcher { task, answers })
    }

    fn new(origin: Origin) -> Self {
        // A service that cannot reach its database drops the event, too. So this does not count as an attempt at once.
        let outcome = Outcome::Failed(Failure::Server, "the service dropped the event".to_owned());
        Self { origin, outcome: Some(outcome) }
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
    /// Another process has taken over, another worker has processed the event, or the database refused the statement.
    /// Roll back.
    pub async fn begin(&mut self, tx: &mut dyn Transaction) -> Result<bool, Error> {
        if let Origin::Dispatcher { task, .. } = &self.origin {
            let claim = claim_task(tx, task).await;
            self.note(claim)?;
        }
        self.admit(tx, None).await
    }

    /// Returns what follows `BEGIN` in the same round trip, if the crate opens the transaction: a worker's claim.
    pub(crate) fn opening(&self) -> String {
        match &self.origin {
            Origin::Owner { .. } => String::new(),
            Origin::Dispatcher { task, .. } => task.claim(true),
        }
    }

    /// Returns the last statement of such a transaction. If the handler has ignored a failed statement, `COMMIT` alone
    /// would roll back and report success. Any other statement fails.
    pub(crate) fn closing(&self) -> &'static str {
        match self.origin {
            Origin::Owner { .. } => "SELECT",
            Origin::Dispatcher { .. } => ALLOW_COMMIT,
        }
    }

    /// Returns whether there is anything for the handler. An owner claims its event here; a worker has done so.
    ///
    /// With a limit, the server ends a statement or a pause of the transaction that takes longer.
    pub(crate) async fn admit(&mut self, tx: &mut dyn Transaction, limit: Option<Duration>) -> Result<bool, Error> {
        let claim = match &mut self.origin {
            Origin::Owner { ticket, ownership, .. } => begin(tx, ownership.owned, *ticket, limit).await,
            Origin::Dispatcher { task, .. } => {
                task.admit(tx).await.map(|is_new| if is_new { Claim::New } else { Claim::Done })
            }
        };
        self.note(claim)
    }

    /// Keeps the reason of a failed claim for the report.
    fn note(&mut self, claim: Result<Claim, SqlError>) -> Result<bool, Error> {
        match claim {
            Ok(Claim::New) => Ok(true),
            Ok(Claim::Done) => Ok(false),
            Ok(Claim::TakenOver) => {
                self.outcome = Some(Outcome::TakenOver);
                Err(Fault::new(TAKEN_OVER, "another process has become the owner of this consumer").into())
            }
            Err(cause) => {
                self.outcome = Some(Outcome::Failed(failure::of(&cause), error_text(&cause)));
                Err(Fault::new(DATABASE, "could not claim the event").cause(cause).into())
            }
        }
    }

    /// Reports that the transaction is committed. The next event of the aggregate can follow.
    ///
    /// Do not call it if a statement of the transaction has failed. PostgreSQL then answers `COMMIT` with a rollback,
    /// and the drivers report success.
    pub fn done(mut self) {
        self.outcome = Some(Outcome::Succeeded);
    }

    /// Reports why the event could not be processed. It is tried again later, and is a dead letter after many attempts,
    /// or at once after [`Rejected`](crate::Rejected).
    ///
    /// Errors of the database's connection do not count as attempts.
    pub fn failed(self, error: impl Into<Box<dyn StdError + Send + Sync>>) {
        let error = error.into();
        self.report(failure::of(&*error), error_text(&*error));
    }

    pub(crate) fn report(mut self, failure: Failure, reason: String) {
        // What is known already explains the error better.
        if !matches!(self.outcome, Some(Outcome::TakenOver)) {
            self.outcome = Some(Outcome::Failed(failure, reason));
        }
    }

    /// Returns the event, or the first one of a batch.
    pub(crate) fn event(&self) -> &Event {
        match &self.origin {
            Origin::Owner { event, .. } => event,
            Origin::Dispatcher { task, .. } => task.first_event(),
        }
    }

    /// Returns all events that are for the handler.
    pub(crate) fn batch(&self) -> &[Event] {
        match &self.origin {
            Origin::Owner { event, .. } => std::slice::from_ref(event),
            Origin::Dispatcher { task, .. } => task.new_events(),
        }
    }

    /// Returns whether no other process can have got the event yet, as far as this one can know.
    pub(crate) fn is_owned(&self) -> bool {
        match &self.origin {
            Origin::Owner { ownership, .. } => ownership.holds(),
            Origin::Dispatcher { .. } => true,
        }
    }
}

/// Claims a task in a transaction that the service commits, so without the guard.
async fn claim_task(tx: &mut dyn Transaction, task: &Task) -> Result<Claim, SqlError> {
    match tx.rows(&task.claim(false), &[]).await {
        Ok(_) => Ok(Claim::New),
        // The transaction has failed then, also if the event is done.
        Err(error) if matches!(error.state.as_deref(), Some("WJ001" | "WJ002")) => Ok(Claim::TakenOver),
        Err(error) => Err(error),
    }
}

fn answer(task: String, outcome: Outcome, is_claimed: bool) -> Answer {
    let (outcome, reason) = match outcome {
        Outcome::Succeeded => (protocol::Outcome::Done, None),
        Outcome::TakenOver => (protocol::Outcome::Returned, Some("the ticket was refused".to_owned())),
        Outcome::Failed(failure, reason) => {
            let outcome = match failure {
                Failure::Event => protocol::Outcome::Failed,
                Failure::Server if is_claimed => protocol::Outcome::Interrupted,
                Failure::Server | Failure::Worker => protocol::Outcome::Returned,
                Failure::TimedOut => protocol::Outcome::TimedOut,
                Failure::Rejected => protocol::Outcome::Rejected,
            };
            (outcome, Some(reason.chars().take(LONGEST_REASON).collect()))
        }
    };
    Answer { task, outcome, reason, sqlstate: None }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome.take() else { return };
        // It fails only if nobody needs the answer any more.
        match &mut self.origin {
            Origin::Owner { key, outcomes, .. } => drop(outcomes.try_send((key.clone(), outcome))),
            Origin::Dispatcher { task, answers } => {
                drop(answers.try_send(answer(std::mem::take(&mut task.id), outcome, task.is_admitted)));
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

/// The events of a consumer, for services that open their own transactions.
///
/// See [`Consumer::events`](crate::Consumer::events).
#[derive(Debug)]
pub struct Events {
    pub(crate) deliveries: mpsc::Receiver<Delivery>,
    pub(crate) engine: Option<JoinHandle<Result<(), Fault>>>,
}

impl Events {
    /// Returns the next event that can be processed now: never two of one aggregate at once.
    ///
    /// Returns `None` after [`stop_when`](crate::Consumer::stop_when). It can be dropped at any time without losing an
    /// event.
    ///
    /// # Errors
    ///
    /// The consumer cannot continue; see [`error`](crate::error). A temporary failure is no error.
    pub async fn next(&mut self) -> Result<Option<Delivery>, Error> {
        if let Some(delivery) = self.deliveries.recv().await {
            return Ok(Some(delivery));
        }
        let Some(engine) = &mut self.engine else { return Ok(None) };
        let ended = engine.await;
        self.engine = None;
        match ended {
            Ok(ended) => ended.map(|()| None).map_err(Error::from),
            Err(cause) => Err(Fault::new(DATABASE, "the consumer's task has ended").cause(cause).into()),
        }
    }
}

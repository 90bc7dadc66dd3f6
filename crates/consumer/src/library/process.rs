//! What `run` and `call` do with every driver: time limits, panics, and whose fault a failure is.

use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;
use tokio::time::timeout;
use waljet_stream::Event;

use super::delivery::Delivery;
use super::events::Events;
use super::failure;
use crate::error::Error;
use crate::owner::rules::Failure;
use crate::sql::{SqlError, Transaction, error_text, is_about_data};

/// The server's limit is this much longer than the handler's, so that the handler's is the one that is reported.
const SERVER_MARGIN: Duration = Duration::from_secs(1);
/// How long an answer of the database may take beyond the handler's limit. A rollback waits for the handler's last
/// statement.
const ANSWER_MARGIN: Duration = Duration::from_secs(15);
/// How long a connection whose transaction has ended stays ready for the next one, before it returns to its pool.
const LINGER: Duration = Duration::from_millis(20);

/// What the handlers of a consumer share.
pub(crate) struct Handlers<P> {
    pub(crate) pool: P,
    /// How long one of them may take.
    limit: Duration,
    /// Who waits in [`Self::next`], or has done so.
    lingering: Mutex<Vec<oneshot::Sender<Delivery>>>,
}

impl<P> Handlers<P> {
    pub(crate) fn new(pool: P, limit: Duration) -> Self {
        Self { pool, limit, lingering: Mutex::default() }
    }

    /// Gives each event to `process`, many at once, until the consumer ends.
    pub(crate) async fn each<F: Future<Output = ()>>(
        &self,
        mut events: Events,
        process: impl Fn(Delivery) -> F,
    ) -> Result<(), Error> {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                next = events.next() => match next? {
                    Some(delivery) => running.extend(self.pass_on(delivery).map(&process)),
                    None => break,
                },
                Some(()) = running.next() => {}
            }
        }
        while running.next().await.is_some() {}
        Ok(())
    }

    /// Lets a call of `process` that has finished its event take another one, if that comes soon.
    #[cfg_attr(not(feature = "tokio-postgres"), allow(dead_code, reason = "only tokio-postgres needs it"))]
    pub(crate) async fn next(&self) -> Option<Delivery> {
        let (sender, receiver) = oneshot::channel();
        self.lingering.lock().unwrap_or_else(PoisonError::into_inner).push(sender);
        timeout(LINGER, receiver).await.ok()?.ok()
    }

    /// Gives an event to the last one that has begun to wait, so that few connections are in use. Returns it if nobody
    /// waits.
    fn pass_on(&self, mut delivery: Delivery) -> Option<Delivery> {
        let mut lingering = self.lingering.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(sender) = lingering.pop() {
            delivery = sender.send(delivery).err()?;
        }
        Some(delivery)
    }

    /// Waits for a connection, or for the opening of a transaction. No failure of this is the event's fault.
    pub(crate) async fn connect<T, E>(&self, connecting: impl Future<Output = Result<T, E>>) -> Result<T, Failed>
    where
        E: StdError + Send + Sync + 'static,
    {
        self.request(connecting).await.map_err(|failed| Failed(Failure::Server, failed.1))
    }

    /// Waits for an answer of the database. If the answer to a commit is lost, the next attempt finds the event
    /// processed.
    pub(crate) async fn request<T, E>(&self, answer: impl Future<Output = Result<T, E>>) -> Result<T, Failed>
    where
        E: StdError + Send + Sync + 'static,
    {
        self.in_time(answer).await?.map_err(Failed::of)
    }

    async fn in_time<T>(&self, answer: impl Future<Output = T>) -> Result<T, Failed> {
        timeout(self.limit + ANSWER_MARGIN, answer).await.map_err(|_| Failed::of(SqlError::no_answer()))
    }

    /// Returns false if all events were processed before. Only an id that the inbox refuses is an event's fault.
    pub(crate) async fn admit(&self, tx: &mut dyn Transaction, delivery: &mut Delivery) -> Result<bool, Failed> {
        self.in_time(delivery.admit(tx, Some(self.limit + SERVER_MARGIN))).await?.map_err(|error| {
            Failed(if is_about_data(&error) { Failure::Event } else { Failure::Server }, error_text(&error))
        })
    }

    /// Runs statements that begin with [`Delivery::statement_before_commit`], and explains what the handler has done if
    /// that fails.
    pub(crate) async fn close(&self, tx: &mut dyn Transaction, statements: &str) -> Result<(), Failed> {
        let Err(error) = self.in_time(tx.rows(statements, &[])).await? else { return Ok(()) };
        let mistake = match error.state.as_deref() {
            Some("25P02") => "the handler has ignored an error of SQL; return it, or use a savepoint",
            Some("34000") => "the handler has ended its transaction; remove its COMMIT or ROLLBACK",
            _ => return Err(Failed::of(error)),
        };
        Err(Failed(Failure::Event, format!("{mistake}: {}", error_text(&error))))
    }

    /// Runs a handler until it returns, panics, or has used up its time.
    pub(crate) async fn handle<T, E>(
        &self,
        handler: impl Future<Output = Result<T, E>>,
        delivery: &Delivery,
    ) -> Result<T, Failed>
    where
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        match timeout(self.limit, AssertUnwindSafe(handler).catch_unwind()).await {
            Ok(Ok(returned)) => returned.map_err(Failed::of),
            Ok(Err(_)) => Err(Failed(Failure::Event, "the handler panicked".to_owned())),
            // The heartbeats have stopped, too: the database or this whole process stood still.
            Err(_) if !delivery.is_owned() => Err(Failed::of(SqlError::no_answer())),
            Err(_) => {
                let reason = format!("the handler did not finish within {:?}; `.timeout(…)` allows more", self.limit);
                Err(Failed(Failure::TimedOut, reason))
            }
        }
    }

    /// Has an effect outside the database.
    pub(crate) async fn call<T, F, E>(&self, effect: &F, delivery: &Delivery) -> Result<T, Failed>
    where
        F: AsyncFn(&Event) -> Result<T, E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        // A process that was frozen must not repeat what its successor has done.
        if !delivery.is_owned() {
            return Err(Failed(Failure::Server, "this process may not be the owner any more".to_owned()));
        }
        self.handle(effect(delivery), delivery).await
    }
}

/// Why there is no effect.
pub(crate) struct Failed(Failure, String);

impl Failed {
    fn of(error: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        let error = error.into();
        Self(failure::of(&*error), error_text(&*error))
    }

    pub(crate) fn is_of_server(&self) -> bool {
        self.0 == Failure::Server
    }

    /// The handler's error may hide that the connection is lost. The rollback shows it.
    pub(crate) fn after_rollback(self, rollback: &Result<(), Self>) -> Self {
        let is_lost = rollback.as_ref().is_err_and(Self::is_of_server);
        if is_lost && self.0 != Failure::Rejected { Self(Failure::Server, self.1) } else { self }
    }
}

/// Reports the result of an attempt.
pub(crate) fn report(delivery: Delivery, applied: Result<(), Failed>) {
    match applied {
        Ok(()) => delivery.done(),
        Err(Failed(failure, reason)) => {
            tracing::warn!(
                event = delivery.id(),
                batch = delivery.batch().len(),
                reason,
                "the event has no effect yet"
            );
            delivery.report(failure, reason);
        }
    }
}

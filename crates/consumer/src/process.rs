//! What `run` and `call` do with every driver: time limits, panics, and whose fault a failure is.

use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

use crate::delivery::{Delivery, Events};
use crate::error::Error;
use crate::event::Event;
use crate::failure;
use crate::rules::Failure;
use crate::sql::{SqlError, Transaction};

/// The server's limit is this much longer than the handler's, so that the handler's is the one that is reported.
const SERVER_MARGIN: Duration = Duration::from_secs(1);
/// How long an answer of the database may take beyond the handler's limit. A rollback waits for the handler's last
/// statement.
const ANSWER_MARGIN: Duration = Duration::from_secs(15);

/// Gives each event to `process`, many at once, until the consumer ends.
pub(crate) async fn each<F: Future<Output = ()>>(
    mut events: Events,
    process: impl Fn(Delivery) -> F,
) -> Result<(), Error> {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            next = events.next() => match next? {
                Some(delivery) => running.push(process(delivery)),
                None => break,
            },
            Some(()) = running.next() => {}
        }
    }
    while running.next().await.is_some() {}
    Ok(())
}

/// What the handlers of a consumer share.
pub(crate) struct Handlers<P> {
    pub(crate) pool: P,
    /// How long one of them may take.
    pub(crate) limit: Duration,
}

impl<P> Handlers<P> {
    /// Waits for a connection or a new transaction. No failure of this is the event's fault.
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
        let answer = timeout(self.limit + ANSWER_MARGIN, answer).await;
        answer.map_err(|_| Failed::of(SqlError::no_answer()))?.map_err(Failed::of)
    }

    /// Claims the event; false if it was processed before. No failure of this is the event's fault.
    pub(crate) async fn claim(&self, tx: &mut dyn Transaction, delivery: &mut Delivery) -> Result<bool, Failed> {
        self.connect(delivery.claim(tx, Some(self.limit + SERVER_MARGIN))).await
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
        Self(failure::of(&*error), failure::text(&*error))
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
            tracing::warn!(event = delivery.id(), reason, "the event has no effect yet");
            delivery.report(failure, reason);
        }
    }
}

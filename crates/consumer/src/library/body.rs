//! The bodies of a consumer's transactions, with either driver: what runs between the *claim* (the statement that
//! records an event as done) and the commit or rollback.
//!
//! These are types and not closures, because the compiler cannot prove that an async closure which captures a reference
//! is `Send`. A service could then not spawn its consumer.
//!
//! There are three bodies. `Apply` runs the service's handler. `Consumer::call`, whose effect is outside the database,
//! uses two transactions instead: `ClaimDryRun` before it calls the external provider, and `StoreResponse` afterwards.

use std::error::Error as StdError;

use waljet_engine::sql::{Pool, Transaction};
use waljet_stream::Event;

use super::delivery::Delivery;
use super::failure::Failed;
use super::process::{Handlers, TransactionEnd};

/// The work in a transaction of the type `Tx`. It does not run if all events were processed before.
pub(super) trait Body<Tx> {
    async fn run<P: Pool>(
        self,
        handlers: &Handlers<P>,
        tx: &mut Tx,
        delivery: &Delivery,
    ) -> Result<TransactionEnd, Failed>;
}

/// Selects the argument for the handler's call with this index: one event, or a whole batch. It returns `None` when
/// there are no more calls.
pub(super) type Input<T> = fn(&Delivery, usize) -> Option<&T>;

/// Runs the handler of `run` or `run_batches`.
pub(super) struct Apply<'a, F, T: ?Sized> {
    pub(super) handler: &'a F,
    pub(super) input: Input<T>,
}

impl<Tx, F, T: ?Sized, E> Body<Tx> for Apply<'_, F, T>
where
    Tx: Transaction,
    F: AsyncFn(&mut Tx, &T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    async fn run<P: Pool>(
        self,
        handlers: &Handlers<P>,
        tx: &mut Tx,
        delivery: &Delivery,
    ) -> Result<TransactionEnd, Failed> {
        let Self { handler, input } = self;
        // There is more than one call only for a group: several events that share one transaction.
        let mut call = 0;
        while let Some(argument) = input(delivery, call) {
            let with_call_index = |failed| Failed { call: Some(call), ..failed };
            handlers.handle(async { handler(tx, argument).await }, delivery).await.map_err(with_call_index)?;
            if input(delivery, call + 1).is_some() {
                handlers.before_next_event(tx).await.map_err(with_call_index)?;
            }
            call += 1;
        }
        Ok(TransactionEnd::Commit)
    }
}

/// An empty body that rolls back. `call` uses it to test that the claim works, before it calls the provider.
pub(super) struct ClaimDryRun;

impl<Tx> Body<Tx> for ClaimDryRun {
    async fn run<P: Pool>(self, _: &Handlers<P>, _: &mut Tx, _: &Delivery) -> Result<TransactionEnd, Failed> {
        Ok(TransactionEnd::RollBack)
    }
}

/// Stores the provider's response to the effect of `call`.
pub(super) struct StoreResponse<'a, G, T> {
    pub(super) store: &'a G,
    pub(super) response: T,
}

impl<Tx, G, T, E> Body<Tx> for StoreResponse<'_, G, T>
where
    G: AsyncFn(&mut Tx, &Event, T) -> Result<(), E>,
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    async fn run<P: Pool>(
        self,
        handlers: &Handlers<P>,
        tx: &mut Tx,
        delivery: &Delivery,
    ) -> Result<TransactionEnd, Failed> {
        let Self { store, response } = self;
        handlers.handle(async { store(tx, delivery, response).await }, delivery).await.map(|()| TransactionEnd::Commit)
    }
}

//! Credit-based flow control for a stream that is a size-bounded [cache](crate::journal::Cache) of the newest events,
//! as in the built-in NATS of `waljet serve`.
//!
//! A *credit* is a number of bytes that the sink task may publish. When the credit is used up, the sink task waits for
//! its acknowledgements and asks for the next credit. The cache first evicts old messages if it needs the space.
//! Evicted events remain in the *journal*, the index of published events in PostgreSQL, which the `recorder` writes.
//!
//! The methods that wait keep receiving events from the source meanwhile. They return one of these results:
//!
//! - `Ok(Some(Ok(_)))`: success.
//! - `Ok(Some(Err(_)))`: a fault that the sink task retries.
//! - `Ok(None)`: the sink task has finished in the meantime.
//! - `Err(_)`: a fault that ends the sink task.

use waljet_event::Position;
use waljet_fault::Fault;

use super::SinkState;
use crate::Opened;
use crate::journal::Cache;

impl SinkState {
    /// Returns whether the next entry has to wait for a new credit. The rest of a begun atomic batch cannot wait.
    pub(crate) fn lacks_credit(&self) -> bool {
        self.credit_source.is_some() && self.credit == 0 && !self.generation.is_in_group
    }

    /// Returns whether the cache needs an eviction although the sink task has nothing in flight.
    pub(crate) fn needs_eviction(&self) -> bool {
        self.is_idle() && self.recorder.as_ref().and_then(|recorder| recorder.cache()).is_some_and(Cache::is_crowded)
    }

    /// Waits for a new credit. Nothing may be in flight.
    pub(crate) async fn wait_for_credit(&mut self) -> Result<Option<Result<(), Fault>>, Fault> {
        let Some(credit_source) = self.credit_source.clone() else { return Ok(Some(Ok(()))) };
        let Some(granted) = self.run_while_receiving(credit_source.credit((self.clock)())).await? else {
            return Ok(None);
        };
        Ok(Some(granted.map(|credit| self.credit = credit)))
    }

    /// Adds the evicted events after `from` to those that were found when the stream was `opened`, so that they are not
    /// published again.
    pub(crate) async fn add_evicted(
        &mut self,
        mut opened: Opened,
        from: Position,
    ) -> Result<Option<Result<Opened, Fault>>, Fault> {
        let recorder = self.recorder.clone().filter(|recorder| recorder.cache().is_some());
        let Some(recorder) = recorder else { return Ok(Some(Ok(opened))) };
        let by_id = self.dead_letters.options.by_id;
        let added = self.run_while_receiving(Box::pin(recorder.add_evicted(&mut opened, from, by_id))).await?;
        Ok(added.map(|added| added.map(|()| opened)))
    }
}

//! Credit-based flow control for a stream that is a bounded [cache](crate::journal::Cache) of the newest events: the
//! sink task may send only as many bytes as the cache has granted. The cache makes space by evicting old messages.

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

    /// Waits for a new credit. Nothing may be in flight. Returns `None` if the sink task is finished first. The outer
    /// error ends the task; the inner one is retried.
    pub(crate) async fn wait_for_credit(&mut self) -> Result<Option<Result<(), Fault>>, Fault> {
        let Some(credit_source) = self.credit_source.clone() else { return Ok(Some(Ok(()))) };
        let credit = self.run_while_receiving(credit_source.credit((self.clock)())).await?;
        Ok(credit.map(|credit| credit.map(|credit| self.credit = credit)))
    }

    /// Adds the evicted events after `from` to those that `opened` found in the stream, so that they are not published
    /// again. The outer error ends the task; the inner one is retried. Returns `None` if the task is finished first.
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

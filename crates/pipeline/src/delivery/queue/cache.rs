//! What the lane does if its stream is a [cache](crate::journal::Cache).

use waljet_event::Position;
use waljet_fault::Fault;

use super::Queue;
use crate::Opened;
use crate::journal::Cache;

impl Queue {
    /// Returns whether the next entry has to wait for a new credit. Messages that are stored together cannot wait.
    pub(crate) fn lacks_credit(&self) -> bool {
        self.room.is_some() && self.credit == 0 && !self.generation.is_in_group
    }

    /// Returns whether the stream needs room although the lane has nothing to send.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_idle() && self.recorder.as_ref().and_then(|recorder| recorder.cache()).is_some_and(Cache::is_crowded)
    }

    /// Gets a new credit. Nothing may be in flight. `None` if there is nothing left to do, or the time is over.
    pub(crate) async fn wait_for_room(&mut self) -> Result<Option<Result<(), Fault>>, Fault> {
        let Some(room) = self.room.clone() else { return Ok(Some(Ok(()))) };
        let credit = self.meanwhile(room.credit((self.clock)())).await?;
        Ok(credit.map(|credit| credit.map(|credit| self.credit = credit)))
    }

    /// Completes what was read back `from` a position. `None` if there is nothing left to do, or the time is over.
    pub(crate) async fn add_evicted(
        &mut self,
        mut opened: Opened,
        from: Position,
    ) -> Result<Option<Result<Opened, Fault>>, Fault> {
        let recorder = self.recorder.clone().filter(|recorder| recorder.cache().is_some());
        let Some(recorder) = recorder else { return Ok(Some(Ok(opened))) };
        let by_id = self.dead_letters.options.by_id;
        let added = self.meanwhile(Box::pin(recorder.add_evicted(&mut opened, from, by_id))).await?;
        Ok(added.map(|added| added.map(|()| opened)))
    }
}

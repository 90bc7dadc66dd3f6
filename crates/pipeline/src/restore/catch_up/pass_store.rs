//! The checkpoint store for the *passes* of a recovery. Each pass runs a pipeline that publishes missing events from
//! the tables or the slot, and must not move the relay's real checkpoint (its saved position).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use waljet_fault::Fault;

use crate::{Checkpoint, Checkpoints, Replace, StreamMark};

/// An in-memory checkpoint whose position never moves. It only tracks the state of the stream during the passes, so
/// that a loss of their events can be detected afterwards.
#[derive(Clone, Debug)]
pub struct PassStore {
    name: &'static str,
    checkpoint: Arc<Mutex<Checkpoint>>,
}

impl PassStore {
    pub(super) fn new(name: &'static str, checkpoint: Checkpoint) -> Self {
        Self { name, checkpoint: Arc::new(Mutex::new(checkpoint)) }
    }

    /// Returns the last known state of the stream.
    pub(super) fn stream(&self) -> Option<StreamMark> {
        self.lock().stream.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Checkpoint> {
        self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Checkpoints for PassStore {
    fn name(&self) -> &'static str {
        self.name
    }

    fn own_wal(&self) -> u64 {
        // With this tolerance, the checkpoint writer never saves merely because the position has moved.
        u64::MAX
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        Ok(Some(self.lock().clone()))
    }

    async fn save(&self, checkpoint: &Checkpoint, _: Replace) -> Result<(), Fault> {
        let mut stored = self.lock();
        (stored.stream, stored.low_watermark) = (checkpoint.stream.clone(), None);
        Ok(())
    }
}

//! The deadline of a stop, which the source task and the sink task share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

/// Bounds a whole stop: first reading the rest of the current transaction, and then storing what was read.
#[derive(Clone, Debug)]
pub(crate) struct DrainDeadline {
    timeout: Duration,
    at: Arc<OnceLock<Instant>>,
}

impl DrainDeadline {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, at: Arc::default() }
    }

    /// Returns the deadline. The first call starts the timeout.
    pub(crate) fn start(&self, now: Instant) -> Instant {
        *self.at.get_or_init(|| now + self.timeout)
    }
}

//! Counts the events that a destructive command would discard, for its dry run.

use std::fmt;

use waljet_fault::{Fault, Hint, hint};

use crate::Effect;
use crate::problem::{events, explain_read_failure};

/// A number of events, or why it is unknown; `Err(None)` if no count was attempted. An unknown count never blocks a
/// command, because the server that it needs may be broken already.
pub(crate) struct LostEventCount(Result<u64, Option<Hint>>);

impl LostEventCount {
    /// Counts only in a dry run, so that a long backlog does not delay the change itself.
    pub(crate) async fn count(effect: Effect, counting: impl Future<Output = Result<u64, Fault>>) -> Self {
        if effect.is_confirmed() {
            return Self(Err(None));
        }
        Self(counting.await.map_err(|fault| Some(explain_read_failure(&fault))))
    }

    pub(crate) fn events(&self) -> Option<u64> {
        self.0.as_ref().ok().copied()
    }

    /// Returns a remark if a dry run could not count the events.
    pub(crate) fn remark(&self) -> Option<Hint> {
        self.0.as_ref().err()?.as_ref().map(|why| hint!("the events could not be counted: {}", why))
    }
}

impl fmt::Display for LostEventCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(count) => f.write_str(&events(*count)),
            Err(_) => f.write_str("an unknown number of events"),
        }
    }
}

//! Counts the events that a destructive command would discard, for its dry run.

use std::fmt;

use waljet_fault::{Fault, Hint, hint};

use crate::Effect;
use crate::problem::{events, explain_read_failure};

/// The number of events that a command would discard. An unknown count never blocks the command, because the server
/// that is needed for counting may be broken already.
pub(crate) enum LostEventCount {
    Counted(u64),
    /// The command is confirmed, so no count was attempted.
    Skipped,
    /// Counting has failed, for this reason.
    Failed(Hint),
}

impl LostEventCount {
    /// Counts only in a dry run, so that a long backlog does not delay the change itself.
    pub(crate) async fn count(effect: Effect, counting: impl Future<Output = Result<u64, Fault>>) -> Self {
        if effect.is_confirmed() {
            return Self::Skipped;
        }
        match counting.await {
            Ok(count) => Self::Counted(count),
            Err(fault) => Self::Failed(explain_read_failure(&fault)),
        }
    }

    pub(crate) fn events(&self) -> Option<u64> {
        if let Self::Counted(count) = self { Some(*count) } else { None }
    }

    /// Returns a remark if a dry run could not count the events.
    pub(crate) fn remark(&self) -> Option<Hint> {
        let Self::Failed(why) = self else { return None };
        Some(hint!("the events could not be counted: {}", why))
    }
}

impl fmt::Display for LostEventCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Counted(count) => f.write_str(&events(*count)),
            Self::Skipped | Self::Failed(_) => f.write_str("an unknown number of events"),
        }
    }
}

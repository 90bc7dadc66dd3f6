//! How many events a command would give up.

use std::fmt;

use waljet_fault::{Fault, Hint, hint};

use crate::Effect;
use crate::problem::{events, why_unread};

/// The number, or why it is unknown. That prevents no command, since a part may be removed because it is broken.
pub(crate) struct Loss(Result<u64, Option<Hint>>);

impl Loss {
    /// Counts only in a dry run, so that a long backlog does not delay the change itself.
    pub(crate) async fn count(effect: Effect, counting: impl Future<Output = Result<u64, Fault>>) -> Self {
        if effect.is_confirmed() {
            return Self(Err(None));
        }
        Self(counting.await.map_err(|fault| Some(why_unread(&fault))))
    }

    pub(crate) fn events(&self) -> Option<u64> {
        self.0.as_ref().ok().copied()
    }

    /// Says why a dry run could not count them.
    pub(crate) fn remark(&self) -> Option<Hint> {
        self.0.as_ref().err()?.as_ref().map(|why| hint!("the events could not be counted: {}", why))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(count) => f.write_str(&events(*count)),
            Err(_) => f.write_str("an unknown number of events"),
        }
    }
}

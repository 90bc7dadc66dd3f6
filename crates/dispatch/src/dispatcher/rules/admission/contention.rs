//! An adaptive concurrency limit (AIMD: additive increase, multiplicative decrease) for a handler whose transactions
//! conflict with each other in the database.
//!
//! A conflict halves the number of calls. Successes raise it again, slowly. A call that runs alone has no conflict with
//! the same handler, so every event gets through in the end.

/// After this many successes without a conflict, the limit is removed.
const SUCCESSES_TO_RESET: usize = 500;
/// The limit grows by one after this many successes per allowed call.
const SUCCESSES_PER_ALLOWED_CALL: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Contention {
    /// The maximum number of concurrent calls, or `None` if there is no limit.
    limit: Option<usize>,
    /// Tasks up to this number started before the last decrease, so their conflicts do not lower the limit again.
    last_task_before_decrease: u64,
    /// The successes since the limit last changed, and since the last conflict.
    successes_since_change: usize,
    successes_since_conflict: usize,
}

impl Contention {
    pub(crate) fn is_active(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns whether a call may start while `running` others are in progress.
    pub(crate) fn allows(&self, running: usize) -> bool {
        self.limit.is_none_or(|limit| running < limit)
    }

    /// Records a conflict of `task`, which started as one of `calls` concurrent calls. `last_task` is the newest task.
    pub(crate) fn note_conflict(&mut self, task: u64, calls: usize, last_task: u64) {
        self.successes_since_conflict = 0;
        if task > self.last_task_before_decrease {
            let limit = (calls.min(self.limit.unwrap_or(calls)) / 2).max(1);
            *self = Self { limit: Some(limit), last_task_before_decrease: last_task, ..Self::default() };
        }
    }

    /// Records a success, which may raise or remove the limit.
    pub(crate) fn succeeded(&mut self) {
        let Some(limit) = &mut self.limit else { return };
        self.successes_since_change += 1;
        self.successes_since_conflict += 1;
        if self.successes_since_change >= *limit * SUCCESSES_PER_ALLOWED_CALL {
            *limit += 1;
            self.successes_since_change = 0;
        }
        if self.successes_since_conflict >= SUCCESSES_TO_RESET {
            self.limit = None;
        }
    }

    /// Removes the limit, because the handler has been idle for a moment.
    pub(crate) fn end(&mut self) {
        self.limit = None;
    }
}

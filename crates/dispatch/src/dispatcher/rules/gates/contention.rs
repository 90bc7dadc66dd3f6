//! Lets fewer calls of a handler run at once while the database refuses their transactions because of each other.
//!
//! A conflict halves the number of calls. Successes raise it again, slowly. A call that runs alone has no conflict with
//! the same handler, so every event gets through in the end.

/// After so many successes without a conflict, any number of calls may run again.
const CALM: usize = 500;
/// One more call may run after so many successes for each that runs.
const SUCCESSES_FOR_EACH: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Contention {
    /// The most calls at once, while there is a limit.
    limit: Option<usize>,
    /// The tasks up to this number had started when the limit last fell, so their conflicts say nothing about it.
    last_old_task: u64,
    since_change: usize,
    since_conflict: usize,
}

impl Contention {
    pub(crate) fn is_active(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns whether a call may start beside so many others.
    pub(crate) fn allows(&self, running: usize) -> bool {
        self.limit.is_none_or(|limit| running < limit)
    }

    /// A task has had a conflict. It had started as one of `calls` that ran at once. The newest task is `last_task`.
    pub(crate) fn conflict(&mut self, task: u64, calls: usize, last_task: u64) {
        self.since_conflict = 0;
        if task > self.last_old_task {
            let limit = (calls.min(self.limit.unwrap_or(calls)) / 2).max(1);
            *self = Self { limit: Some(limit), last_old_task: last_task, ..Self::default() };
        }
    }

    pub(crate) fn succeeded(&mut self) {
        let Some(limit) = &mut self.limit else { return };
        self.since_change += 1;
        self.since_conflict += 1;
        if self.since_change >= *limit * SUCCESSES_FOR_EACH {
            *limit += 1;
            self.since_change = 0;
        }
        if self.since_conflict >= CALM {
            self.limit = None;
        }
    }

    /// The handler has had nothing to do for a moment, so its conflicts are over.
    pub(crate) fn end(&mut self) {
        self.limit = None;
    }
}

//! Tracks the new types whose events wait for the [check for skipped events](crate::backfill). The check may request a
//! backfill, and the backfilled events have to come first.
//!
//! A check sees only what the stream has by then. If the relay is behind, the first events of the type arrive later. So
//! the first such event of each event type causes another check.

use std::collections::BTreeSet;
use std::sync::Arc;

use waljet_engine::database::{CoverageChange, Subscription, TypeState};

use super::type_filter::TypeFilter;

/// The maximum number of repeated checks under one owner. There can be many event types, because one may contain an id.
const MAX_LATE_KINDS: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The patterns that the database marks for a check which can end in a backfill.
    marked: BTreeSet<String>,
    /// The patterns that have to be marked again, once their current check has ended.
    to_repeat: BTreeSet<String>,
    /// Each event type that has caused a repetition, with the pattern that was checked.
    late_kinds: BTreeSet<(String, Arc<str>)>,
}

impl Checks {
    /// Applies a changed subscription.
    pub(super) fn follow(&mut self, new: &Subscription) {
        let is_marked =
            |own: &&TypeState| own.may_backfill && own.needs_check && new.recent_window(&own.range).is_some();
        self.marked = new.types.iter().filter(is_marked).map(|own| own.range.pattern.clone()).collect();
    }

    /// Notices the events that a check may have missed, before the type filter passes over them.
    pub(super) fn notice_late_events<M>(&mut self, type_filter: &TypeFilter<M>, new: &Subscription) {
        for (pattern, kind) in type_filter.recent_unwanted() {
            if self.late_kinds.len() < MAX_LATE_KINDS && self.late_kinds.insert((pattern.clone(), kind.clone())) {
                self.to_repeat.insert(pattern.clone());
            }
        }
        self.to_repeat.retain(|pattern| new.types.iter().any(|own| own.may_backfill && own.range.pattern == *pattern));
    }

    /// Returns the patterns whose events wait.
    pub(super) fn pending(&self) -> impl Iterator<Item = &String> {
        self.marked.union(&self.to_repeat)
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending().next().is_some()
    }

    /// Returns whether events wait for a check that can run now.
    pub(super) fn is_due(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Returns the change that marks patterns for another check.
    pub(super) fn next_change<M>(&mut self) -> Option<CoverageChange<M>> {
        let patterns: Vec<_> = self.to_repeat.extract_if(.., |pattern| !self.marked.contains(pattern)).collect();
        (!patterns.is_empty()).then_some(CoverageChange::CheckAgain(patterns))
    }
}

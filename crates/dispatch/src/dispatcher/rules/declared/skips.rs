//! The dispatcher's side of `waljet consumers skip`, which discards the unprocessed events of a type.
//!
//! The command adds a [`Skip`] to the declaration, and waits until the dispatcher's report acknowledges its id. From
//! then on, no event that the skip covers is added to the table of waiting events. The command then discards the
//! covered events that are already in the table, and marks the skip as finished.
//!
//! Events that arrive from the stream later are discarded by the type filter. This file handles those that the owner
//! (the dispatcher that serves the consumer) had already read into `lanes`, its events in memory.

use std::collections::BTreeSet;

use waljet_engine::database::Skip;
use waljet_engine::rules::KeyedScheduler;
use waljet_event::matches_pattern;

#[derive(Debug)]
pub(super) struct Skips {
    all: Vec<Skip>,
    /// The ids of unfinished skips whose events this owner may have read before it knew of the skip.
    late_skip_ids: BTreeSet<i64>,
    /// The id of the last skip that the report acknowledges.
    followed: i64,
}

impl Skips {
    pub(super) fn new(all: Vec<Skip>) -> Self {
        Self { followed: last_skip_id(&all), all, late_skip_ids: BTreeSet::new() }
    }

    /// Applies the skips of the declaration. Until a skip is finished, each call also discards covered events that were
    /// running at the previous call and have failed since.
    pub(super) fn follow<M>(&mut self, lanes: &mut KeyedScheduler<M>, all: Vec<Skip>) {
        for skip in &all {
            let is_new = self.all.iter().all(|known| known.skip_id != skip.skip_id);
            if is_new {
                self.late_skip_ids.insert(skip.skip_id);
            }
            if self.late_skip_ids.contains(&skip.skip_id) {
                lanes.skip_waiting(&skip.history, |sequence, item| {
                    skip.includes(sequence, &item.kind, item.tenant.as_deref())
                });
            }
            // The command has just finished deleting rows, so the copies in memory are outdated.
            let has_just_finished = skip.is_finished && !self.all.contains(skip);
            if has_just_finished {
                self.late_skip_ids.remove(&skip.skip_id);
                lanes.reload(|kind| matches_pattern(&skip.pattern, kind));
            }
        }
        self.all = all;
    }

    /// Acknowledges the last skip, once all pending writes of events to the database have completed.
    pub(super) fn confirm<M>(&mut self, lanes: &KeyedScheduler<M>) {
        if self.followed < last_skip_id(&self.all) && !lanes.is_storing() {
            self.followed = last_skip_id(&self.all);
        }
    }

    /// Returns the id of the last acknowledged skip, or 0.
    pub(super) fn followed(&self) -> i64 {
        self.followed
    }
}

fn last_skip_id(skips: &[Skip]) -> i64 {
    skips.iter().map(|skip| skip.skip_id).max().unwrap_or_default()
}

//! Follows `waljet consumers skip`.
//!
//! The command adds a [`Skip`] to the declaration, and waits until the report names it. From then on, none of its
//! events gets into the table of waiting events any more. The command discards those that are there, and marks it as
//! finished.

use std::collections::BTreeSet;

use waljet_engine::database::Skip;
use waljet_engine::rules::Flow;
use waljet_event::matches_pattern;

#[derive(Debug)]
pub(super) struct Skips {
    all: Vec<Skip>,
    /// The ids of those that are not finished, and whose events this owner may have read before it knew them.
    late: BTreeSet<i64>,
    /// The id that the report names.
    followed: i64,
}

impl Skips {
    pub(super) fn new(all: Vec<Skip>) -> Self {
        Self { followed: last_of(&all), all, late: BTreeSet::new() }
    }

    /// Takes those of the declaration. Until one is finished, each call also gives up the events that ran at the last
    /// call, and have failed since.
    pub(super) fn follow<M>(&mut self, flow: &mut Flow<M>, all: Vec<Skip>) {
        for skip in &all {
            if self.all.iter().all(|known| known.skip_id != skip.skip_id) {
                self.late.insert(skip.skip_id);
            }
            if self.late.contains(&skip.skip_id) {
                flow.skip_waiting(&skip.history, |sequence, item| {
                    skip.includes(sequence, &item.kind, item.tenant.as_deref())
                });
            }
            if skip.is_finished && !self.all.contains(skip) {
                self.late.remove(&skip.skip_id);
                flow.reload(|kind| matches_pattern(&skip.pattern, kind));
            }
        }
        self.all = all;
    }

    /// Lets the report name the last one, once the events that were on their way into the database have arrived.
    pub(super) fn confirm<M>(&mut self, flow: &Flow<M>) {
        if self.followed < last_of(&self.all) && !flow.is_storing() {
            self.followed = last_of(&self.all);
        }
    }

    pub(super) fn followed(&self) -> i64 {
        self.followed
    }
}

fn last_of(skips: &[Skip]) -> i64 {
    skips.iter().map(|skip| skip.skip_id).max().unwrap_or_default()
}

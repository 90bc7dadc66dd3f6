//! Chooses the events of running backfills. It has no I/O, so the simulation runs it.

use std::mem::take;
use std::ops::Range;

use waljet_engine::database::{Backfill, CommitTime, EventFacts, Place, Subscription, Verdict};
use waljet_engine::rules::{Arrived, Recent};

/// A batch is stored when it has so many events, or so many bytes.
const BATCH_EVENTS: usize = 200;
const BATCH_BYTES: usize = 1 << 20;

/// One pass through the stream for all backfills of a consumer.
#[derive(Debug)]
pub(crate) struct Search<M> {
    subscription: Subscription,
    /// Recognizes the second copies of events.
    recent: Recent,
    found: Vec<Arrived<M>>,
    bytes: usize,
}

/// The events between two states of the backfills.
#[derive(Debug)]
pub(crate) struct Batch<M> {
    pub(crate) old: Vec<Backfill>,
    pub(crate) new: Vec<Backfill>,
    pub(crate) events: Vec<Arrived<M>>,
}

/// An event that the consumer may have passed over.
#[derive(Debug)]
pub(crate) struct EarlierEvent<M> {
    pub(crate) arrived: Arrived<M>,
    pub(crate) time: CommitTime,
}

impl<M> Search<M> {
    pub(crate) fn new(subscription: Subscription) -> Self {
        Self { subscription, recent: Recent::default(), found: Vec::new(), bytes: 0 }
    }

    /// Returns the backfills as the last batch leaves them.
    pub(crate) fn backfills(&self) -> impl Iterator<Item = &Backfill> {
        self.subscription.backfills()
    }

    /// Returns the positions between which their events are.
    pub(crate) fn positions(&self) -> Range<u64> {
        let searching = || self.backfills().filter(|backfill| backfill.is_searching());
        let after = searching().map(|backfill| backfill.after).min().unwrap_or_default();
        after..searching().filter_map(|backfill| backfill.to).max().unwrap_or_default()
    }

    /// Takes the next event. Those from before its first position only serve to recognize copies.
    pub(crate) fn read(&mut self, event: EarlierEvent<M>) {
        let is_found = self.subscription.verdict(&event.facts()) == Verdict::AwaitsBackfill { has_started: true };
        if self.recent.insert(&event.arrived.id) && is_found {
            self.bytes += event.arrived.size;
            self.found.push(event.arrived);
        }
    }

    pub(crate) fn has_full_batch(&self) -> bool {
        self.found.len() >= BATCH_EVENTS || self.bytes >= BATCH_BYTES
    }

    /// Returns what it has found, after all events up to this sequence were read.
    pub(crate) fn take_batch(&mut self, read_to: u64) -> Batch<M> {
        let old = self.backfills().cloned().collect();
        let backfills = self.subscription.types.iter_mut().flat_map(|own| &mut own.backfill);
        for backfill in backfills.filter(|backfill| backfill.is_searching()) {
            backfill.after = backfill.after.max(read_to);
        }
        self.bytes = 0;
        Batch { old, new: self.backfills().cloned().collect(), events: take(&mut self.found) }
    }
}

impl<M> EarlierEvent<M> {
    pub(super) fn facts(&self) -> EventFacts<'_> {
        EventFacts::of(&self.arrived, self.time, Place::Behind)
    }

    /// Returns whether only a further backfill would give it.
    pub(super) fn is_too_old_for(&self, subscription: &Subscription) -> bool {
        !self.arrived.ignored && matches!(subscription.verdict(&self.facts()), Verdict::TooOld(_))
    }
}

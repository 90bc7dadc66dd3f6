//! Chooses the events of running backfills. It has no I/O, so the simulation runs it.

use std::mem::take;
use std::ops::Range;

use waljet_engine::database::{Backfill, EarlierEvent};
use waljet_engine::rules::{Arrived, Recent};

/// A batch is stored when it has so many events, or so many bytes.
const BATCH_EVENTS: usize = 200;
const BATCH_BYTES: usize = 1 << 20;

/// One pass through the stream for all backfills of a consumer.
#[derive(Debug)]
pub(crate) struct Search<M> {
    backfills: Vec<Backfill>,
    originals: Originals,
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

/// Leaves out the messages that an owner ignores, and the second copies of events.
#[derive(Debug, Default)]
pub(crate) struct Originals(Recent);

impl<M> Search<M> {
    pub(crate) fn new(backfills: Vec<Backfill>) -> Self {
        Self { backfills, originals: Originals::default(), found: Vec::new(), bytes: 0 }
    }

    /// Returns the backfills as the last batch leaves them.
    pub(crate) fn backfills(&self) -> &[Backfill] {
        &self.backfills
    }

    /// Returns the positions between which their events are.
    pub(crate) fn positions(&self) -> Range<u64> {
        let searching = || self.backfills.iter().filter(|backfill| backfill.is_searching());
        let after = searching().map(|backfill| backfill.after).min().unwrap_or_default();
        after..searching().filter_map(|backfill| backfill.to).max().unwrap_or_default()
    }

    /// Takes the next event. Those from before its first position only serve to recognize copies.
    pub(crate) fn read(&mut self, event: EarlierEvent<M>) {
        if self.originals.admit(&event) && self.backfills.iter().any(|backfill| backfill.will_give(&event)) {
            self.bytes += event.arrived.size;
            self.found.push(event.arrived);
        }
    }

    pub(crate) fn has_full_batch(&self) -> bool {
        self.found.len() >= BATCH_EVENTS || self.bytes >= BATCH_BYTES
    }

    /// Returns what it has found, after all events up to this sequence were read.
    pub(crate) fn take_batch(&mut self, read_to: u64) -> Batch<M> {
        let old = self.backfills.clone();
        for backfill in self.backfills.iter_mut().filter(|backfill| backfill.is_searching()) {
            backfill.after = backfill.after.max(read_to);
        }
        self.bytes = 0;
        Batch { old, new: self.backfills.clone(), events: take(&mut self.found) }
    }
}

impl Originals {
    /// Returns whether the next message is an event of its own.
    pub(crate) fn admit<M>(&mut self, event: &EarlierEvent<M>) -> bool {
        !event.arrived.ignored && self.0.insert(&event.arrived.id)
    }
}

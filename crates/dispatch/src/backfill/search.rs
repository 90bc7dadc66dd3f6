//! Selects the events that running backfills have to deliver. A backfill delivers earlier events of a type that the
//! consumer had filtered out.
//!
//! The caller passes in the stream's events in order, and takes the selected ones out in batches. This module does no
//! I/O, so the simulation can run it.

use std::mem::take;
use std::ops::Range;

use waljet_engine::database::{Backfill, CommitTime, EventDisposition, EventFacts, RelativePosition, Subscription};
use waljet_engine::rules::{Arrived, Recent};

/// A batch is stored when it has this many events, or this many bytes.
const BATCH_EVENTS: usize = 200;
const BATCH_BYTES: usize = 1 << 20;

/// One pass through the stream for all backfills of a consumer.
#[derive(Debug)]
pub(crate) struct BackfillSearch<M> {
    subscription: Subscription,
    /// Recent event ids, to recognize duplicates.
    recent: Recent,
    /// The events for the next batch, and their total size.
    found: Vec<Arrived<M>>,
    bytes: usize,
}

/// The events that advance the backfills from the state `old` to the state `new`.
#[derive(Debug)]
pub(crate) struct BackfillBatch<M> {
    pub(crate) old: Vec<Backfill>,
    pub(crate) new: Vec<Backfill>,
    pub(crate) events: Vec<Arrived<M>>,
}

/// An event that the consumer may have filtered out.
#[derive(Debug)]
pub(crate) struct EarlierEvent<M> {
    pub(crate) arrived: Arrived<M>,
    pub(crate) time: CommitTime,
}

impl<M> BackfillSearch<M> {
    pub(crate) fn new(subscription: Subscription) -> Self {
        Self { subscription, recent: Recent::default(), found: Vec::new(), bytes: 0 }
    }

    /// Returns the state of the backfills after the last batch.
    pub(crate) fn backfills(&self) -> impl Iterator<Item = &Backfill> {
        self.subscription.backfills()
    }

    /// Returns the range of sequences that the backfills still have to search.
    pub(crate) fn positions(&self) -> Range<u64> {
        let searching = || self.backfills().filter(|backfill| backfill.is_searching());
        let after = searching().map(|backfill| backfill.after).min().unwrap_or_default();
        after..searching().filter_map(|backfill| backfill.to).max().unwrap_or_default()
    }

    /// Examines the next event. Events before the search's first position only serve to recognize duplicates.
    pub(crate) fn read(&mut self, event: EarlierEvent<M>) {
        let awaits_backfill =
            self.subscription.disposition(&event.facts()) == EventDisposition::AwaitsBackfill { has_started: true };
        // Every id is recorded, even of an unwanted event. `insert` returns false for a duplicate.
        if self.recent.insert(&event.arrived.id) && awaits_backfill {
            self.bytes += event.arrived.size;
            self.found.push(event.arrived);
        }
    }

    pub(crate) fn has_full_batch(&self) -> bool {
        self.found.len() >= BATCH_EVENTS || self.bytes >= BATCH_BYTES
    }

    /// Returns the events found so far, and advances the backfills to `read_to`. All events up to that sequence must
    /// have been read.
    pub(crate) fn take_batch(&mut self, read_to: u64) -> BackfillBatch<M> {
        let old = self.backfills().cloned().collect();
        let backfills = self.subscription.types.iter_mut().flat_map(|own| &mut own.backfill);
        for backfill in backfills.filter(|backfill| backfill.is_searching()) {
            backfill.after = backfill.after.max(read_to);
        }
        self.bytes = 0;
        BackfillBatch { old, new: self.backfills().cloned().collect(), events: take(&mut self.found) }
    }
}

impl<M> EarlierEvent<M> {
    pub(crate) fn facts(&self) -> EventFacts<'_> {
        EventFacts::of(&self.arrived, self.time, RelativePosition::Behind)
    }

    /// Returns whether the event is older than its type's start time, so that only a new backfill would deliver it.
    pub(super) fn is_too_old_for(&self, subscription: &Subscription) -> bool {
        !self.arrived.ignored && matches!(subscription.disposition(&self.facts()), EventDisposition::TooOld(_))
    }
}

#[cfg(test)]
impl EarlierEvent<()> {
    /// Returns an event that was committed `at` a time, which is also its sequence.
    pub(crate) fn of_kind(kind: &str, at: i64) -> Self {
        let arrived = Arrived {
            position: waljet_engine::rules::Position::new(at.cast_unsigned(), at),
            id: at.to_string().into(),
            key: "aggregate".into(),
            short_key: None,
            kind: kind.into(),
            tenant: None,
            ignored: false,
            size: 1,
            message: ().into(),
        };
        Self { arrived, time: at.into() }
    }
}

//! Prevents head-of-line blocking by backfilled events whose handler no worker has, for example after a release was
//! rolled back. (A backfill stores earlier events of a type as rows in the database, ahead of new events in their
//! *lanes*, the FIFO queues of their aggregates.)
//!
//! The rows of these events are *shelved*: they get a different key, which takes them out of their aggregate's lane.
//! When the handler returns, they get their original keys back, and with them their positions in the lanes. No event
//! starts during that change, because it might overtake them.
//!
//! `drop-type` deletes shelved rows, and records their sequences and the unfinished part of the search in the former
//! type.

use std::sync::Arc;

use waljet_engine::database::{BackfilledRows, SHELVED, Subscription};
use waljet_engine::rules::KeyedScheduler;

use super::super::clock::Tick;
use super::super::workers::Workers;

/// While types have no handler, newly stored rows are shelved at this interval.
const SWEEP_INTERVAL_TICKS: Tick = 3;

#[derive(Debug, Default)]
pub(in super::super) struct Shelf {
    /// The declared patterns without a handler, if one of them has had a backfill.
    pub(super) unserved: Vec<String>,
    /// The patterns whose rows may currently be shelved.
    shelved: Vec<String>,
    /// The patterns whose rows the database is shelving now.
    being_shelved: Option<Vec<String>>,
    /// When newly stored rows are shelved next.
    next_sweep: Tick,
}

impl Shelf {
    /// Starts with all patterns if any row is shelved: a new owner does not know which types the previous one shelved.
    pub(super) fn inherit<M>(lanes: &KeyedScheduler<M>, subscription: &Subscription) -> Self {
        let has_shelved_rows = lanes.stored_keys().any(|key| key.ends_with(SHELVED));
        let shelved: Vec<_> = subscription.patterns().filter(|_| has_shelved_rows).cloned().collect();
        Self { unserved: shelved.clone(), shelved, ..Self::default() }
    }

    /// Updates `unserved`, the types without a handler. Workers that only restart do not make their types unserved.
    pub(super) fn review<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        subscription: &Subscription,
        workers: &Workers,
        tick: Tick,
    ) {
        // A type that is already unserved stays so until it has a worker, regardless of the grace period for restarts.
        let is_unserved = |pattern: &String| {
            let kind = Arc::from(pattern.as_str());
            workers.is_unserved(&kind, lanes, tick)
                || (self.unserved.contains(pattern) && workers.route(&kind).is_none())
        };
        // Only a type that has had a backfill has `original_since`.
        let has_unserved_backfill =
            subscription.types.iter().any(|own| own.original_since.is_some() && is_unserved(&own.range.pattern));
        self.unserved = if has_unserved_backfill {
            subscription.patterns().filter(|pattern| is_unserved(pattern)).cloned().collect()
        } else {
            Vec::new()
        };
    }

    /// Returns whether rows have to get their own keys back before any event starts.
    pub(in super::super) fn is_restoring(&self) -> bool {
        self.shelved != self.unserved && self.shelved.iter().any(|pattern| !self.unserved.contains(pattern))
    }

    /// Returns the rows to shelve, if it is time to update the database. Pass the result to [`Shelf::finish`].
    pub(super) fn begin(&mut self, subscription: &Subscription, tick: Tick) -> Option<BackfilledRows> {
        // Nothing to do if the right patterns are shelved, and no sweep for newly stored rows is due.
        if self.shelved == self.unserved && (self.shelved.is_empty() || tick < self.next_sweep) {
            return None;
        }
        // Until the database confirms the change, both the old and the new patterns may have shelved rows.
        self.shelved.retain(|pattern| !self.unserved.contains(pattern));
        self.shelved.extend_from_slice(&self.unserved);
        self.being_shelved = Some(self.unserved.clone());
        Some(BackfilledRows::of(subscription, &self.unserved))
    }

    /// Accepts the keys whose rows were changed. The database changes a limited number of rows per statement, so the
    /// statement is repeated until it changes none.
    pub(super) fn finish<M>(&mut self, lanes: &mut KeyedScheduler<M>, moved_keys: &[Arc<str>], tick: Tick) {
        let Some(being_shelved) = self.being_shelved.take() else { return };
        if moved_keys.is_empty() {
            self.shelved = being_shelved;
            self.next_sweep = tick + SWEEP_INTERVAL_TICKS;
            // Nothing is shelved any more, but the scheduler may still have keys whose rows `drop-type` or `skip` has
            // deleted. A shelved key gets no new event, so only a reload can remove it.
            if self.shelved.is_empty() {
                let stale: Vec<_> = lanes.stored_keys().filter(|key| key.ends_with(SHELVED)).cloned().collect();
                stale.iter().for_each(|key| lanes.mark_due(key));
            }
        } else {
            self.next_sweep = tick;
            lanes.reload(|kind| self.shelved.iter().any(|pattern| waljet_event::matches_pattern(pattern, kind)));
        }
    }
}

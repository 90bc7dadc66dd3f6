//! Runs backfills, which deliver earlier events of a type that the consumer had filtered out.
//!
//! 1. The owner finds a backfill request in the declaration. The last event that it has filtered out is the *boundary*.
//!    It filters out no later event of that type.
//! 2. When the stored position reaches the boundary, the backfill starts: the type's start time is moved back. From
//!    then on every owner reads the events after the boundary as usual, and none reads
//!    those before it.
//! 3. A [`BackfillSearch`](crate::backfill::BackfillSearch) finds the events up to the boundary. Each batch is added to
//!    the events that wait in the database, in the same transaction that stores the backfill's progress. Older events
//!    after the boundary wait behind a barrier until the backfill ends, which preserves their order.
//!
//! A type that waits for its [check](super::checks) already has a boundary and a barrier, because the check may end in
//! a request.
//!
//! The *owner* is the process that dispatches the consumer's events, and its *position* is the sequence up to which all
//! events are processed or stored in the database. The *type filter* is where events from the stream are filtered out,
//! and where a *barrier* holds them back. `lanes`, the keyed scheduler, has the events in memory, in one queue per
//! aggregate key. It *adopts* a key by scheduling that key's newly stored events first. A *tick* is about one second.
//!
//! Each read of the declaration calls `follow`. `next_change` then returns the database write for the next step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use waljet_engine::database::{Backfill, CoverageChange, Subscription};
use waljet_engine::rules::KeyedScheduler;

use super::super::clock::{Clock, Tick};
use super::checks::Checks;
use super::type_filter::{BackfillBarrier, TypeFilter};
use crate::backfill::BackfillBatch;

/// Backpressure for the search: the next batch waits while this many aggregates from earlier batches are still queued.
/// New events have to queue behind those aggregates.
const MAX_AGGREGATES: usize = 200;
/// After this many ticks, events that keep the position from reaching the boundary are moved into the database.
const POSITION_WAIT_TICKS: Tick = 2;
/// New events wait for a backfill until it has run for this many ticks, or has delivered this many events. They wait
/// for the whole of an automatic one.
const MAX_BARRIER_TICKS: Tick = 30;
const MAX_BARRIER_EVENTS: usize = 1_000;

/// The progress of a consumer's backfills under this owner.
#[derive(Debug)]
pub(crate) struct Backfills<M> {
    subscription: Arc<Subscription>,
    /// The subscription's backfills, cached because they are needed for each event and there can be a thousand types.
    unfinished: Vec<Backfill>,
    checks: Checks,
    /// The boundaries of the requests and of the pending checks, by their patterns.
    boundaries: BTreeMap<String, u64>,
    /// For each type added under this owner: the sequence up to which events were filtered without that type. It cannot
    /// be derived from the type's start time, which lies before the commit that made the declaration visible.
    known_after: BTreeMap<String, u64>,
    /// When the last request was found, and how many events have been delivered since then.
    began_at: Tick,
    delivered: usize,
    /// Whether new events no longer wait for the backfills.
    is_barrier_lifted: bool,
    /// Whether events behind a barrier block the reading of the stream. If so, batches do not wait for workers.
    is_urgent: bool,
    /// Whether events wait in the type filter for the search.
    has_blocked_events: bool,
    /// The tick of the last change other than a batch. Such a change may have no effect, and is then repeated only once
    /// per tick.
    last_change_tick: Option<Tick>,
    /// Up to where the stream was read when the declaration arrived.
    read_to: u64,
    /// The batch that waits to be stored.
    batch: Option<BackfillBatch<M>>,
    /// The keys of backfilled events by stage: being stored, not yet adopted by the keyed scheduler, and adopted.
    storing: Vec<Arc<str>>,
    to_adopt: BTreeSet<Arc<str>>,
    adopted: BTreeSet<Arc<str>>,
}

impl<M> Backfills<M> {
    pub(super) fn new() -> Self {
        Self {
            subscription: Arc::default(),
            unfinished: Vec::new(),
            checks: Checks::default(),
            boundaries: BTreeMap::new(),
            known_after: BTreeMap::new(),
            began_at: 0,
            delivered: 0,
            is_barrier_lifted: false,
            is_urgent: false,
            has_blocked_events: false,
            last_change_tick: None,
            read_to: 0,
            batch: None,
            storing: Vec::new(),
            to_adopt: BTreeSet::new(),
            adopted: BTreeSet::new(),
        }
    }

    /// Returns the unfinished backfills.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Backfill> {
        self.unfinished.iter()
    }

    /// Returns whether [`Backfills::offer`] should get a batch.
    pub(crate) fn wants_batch(&self) -> bool {
        self.batch.is_none() && self.all().any(Backfill::is_searching)
    }

    /// Returns whether the types that need a check should get it now. A check for which no event waits yields to the
    /// backfills. Any check needs the complete record of dropped types.
    pub(crate) fn wants_check(&self) -> bool {
        (self.checks.is_due() || self.unfinished.is_empty())
            && self.subscription.types.iter().any(|own| own.needs_check)
            && self.subscription.unnoticed_drops().is_empty()
    }

    /// Accepts a batch that the search has found.
    pub(crate) fn offer(&mut self, batch: BackfillBatch<M>) {
        self.batch = Some(batch);
    }

    /// Applies a new subscription before the type filter does. Returns the barriers that the filter has to enforce.
    pub(super) fn follow(
        &mut self,
        lanes: &KeyedScheduler<M>,
        type_filter: &TypeFilter<M>,
        new: &Arc<Subscription>,
        tick: Tick,
    ) -> Vec<BackfillBarrier> {
        for added in new.patterns().filter(|pattern| !type_filter.has_pattern(pattern)) {
            self.known_after.insert(added.clone(), type_filter.decided_to(lanes));
        }
        if self.subscription != *new {
            self.subscription = new.clone();
            self.last_change_tick = None;
            self.unfinished = new.backfills().cloned().collect();
            self.checks.follow(new);
        }
        self.checks.notice_late_events(type_filter, new);
        self.has_blocked_events = type_filter.has_blocked_events();
        self.read_to = lanes.last_read();
        self.to_adopt.extend(self.storing.drain(..));
        self.update_boundaries(new, type_filter.passed_to(), tick);

        // Stop holding back new events if they block the reader, or if the backfill is slow or large.
        let blocks_reading = type_filter.is_barrier_blocking_reads(lanes);
        self.is_urgent = blocks_reading && self.is_barrier_lifted;
        self.is_barrier_lifted |=
            blocks_reading || tick >= self.began_at + MAX_BARRIER_TICKS || self.delivered > MAX_BARRIER_EVENTS;
        let until_checked = self.checks.pending().map(|pattern| BackfillBarrier {
            pattern: pattern.clone(),
            after: self.boundaries[pattern],
            before: Some(i64::MAX),
            includes_unwanted: true,
        });
        self.all().filter_map(|backfill| self.barrier_for(backfill)).chain(until_checked).collect()
    }

    /// Keeps the boundary of each request that has not started, and sets one for each new request. `filtered_to` is the
    /// sequence of the last event that was filtered out.
    fn update_boundaries(&mut self, subscription: &Subscription, filtered_to: u64, tick: Tick) {
        let old_boundaries = std::mem::take(&mut self.boundaries);
        // `to` is the stored boundary, so a backfill that has it has already started.
        let (started, requests): (Vec<_>, Vec<_>) = self.unfinished.iter().partition(|one| one.to.is_some());
        for backfill in started {
            self.known_after.remove(&backfill.wanted.pattern);
        }
        for pattern in requests.into_iter().map(|request| &request.wanted.pattern).chain(self.checks.pending()) {
            if !old_boundaries.contains_key(pattern) {
                self.began_at = tick;
                self.delivered = 0;
                self.is_barrier_lifted = false;
            }
            // Events that `drop-type` removed unprocessed are treated like events that were filtered out.
            let dropped_types = subscription.former_types.iter();
            let last_removed = dropped_types.filter_map(|range| range.taken_back.range(..=self.read_to).next_back());
            let boundary = last_removed.copied().fold(filtered_to, u64::max);
            self.boundaries.insert(pattern.clone(), old_boundaries.get(pattern).copied().unwrap_or(boundary));
        }
    }

    /// Records keys whose rows were changed directly in the database, so that the keyed scheduler reloads them.
    pub(super) fn adopt(&mut self, keys: Vec<Arc<str>>) {
        self.to_adopt.extend(keys);
    }

    /// Returns which events after the boundary have to wait for a backfill: those committed before the time `before`.
    /// It is `i64::MAX` while new events have to wait, too.
    fn barrier_for(&self, backfill: &Backfill) -> Option<BackfillBarrier> {
        let pattern = backfill.wanted.pattern.clone();
        let holds_new_events = backfill.holds_new_events && (backfill.is_automatic || !self.is_barrier_lifted);
        let before = if holds_new_events { Some(i64::MAX) } else { backfill.counted_since };
        let after = self.boundaries.get(&pattern).copied().or(backfill.to)?;
        Some(BackfillBarrier { pattern, after, before, includes_unwanted: backfill.to.is_none() })
    }

    /// Tells the keyed scheduler about the events that were stored, and lets the position reach the boundaries.
    pub(in super::super) fn update_lanes(&mut self, lanes: &mut KeyedScheduler<M>, clock: Clock) {
        for key in std::mem::take(&mut self.to_adopt) {
            // A key that the keyed scheduler cannot adopt yet stays in `to_adopt` for the next call.
            let keys = if lanes.adopt(&key) { &mut self.adopted } else { &mut self.to_adopt };
            keys.insert(key);
        }
        // A paused type or a failing event could keep the position from ever reaching the boundary. After a short wait,
        // move the waiting events into the database, which lets the position pass them.
        let is_behind = self.next_boundary().is_some_and(|boundary| lanes.done_to().sequence < *boundary);
        if is_behind && clock.tick >= self.began_at + POSITION_WAIT_TICKS {
            lanes.schedule().spill_stream_lanes(clock.now, usize::MAX);
        }
    }

    /// Returns the boundary of the requests that start next. They wait for pending checks, which may add requests.
    fn next_boundary(&self) -> Option<&u64> {
        self.boundaries.values().min().filter(|_| !self.checks.is_pending())
    }

    /// Returns the next database change. The caller then passes in the new declaration.
    pub(super) fn next_change(
        &mut self,
        lanes: &KeyedScheduler<M>,
        unserved: &[String],
        tick: Tick,
    ) -> Option<CoverageChange<M>> {
        if let Some(change) = self.checks.next_change() {
            return Some(change);
        }
        if self.last_change_tick != Some(tick)
            && let Some(change) = self.change_for_drops().or_else(|| self.finish()).or_else(|| self.start(lanes))
        {
            self.last_change_tick = Some(tick);
            return Some(change);
        }
        if self.waits_for_handler(unserved) { None } else { self.store_batch(lanes) }
    }

    /// Returns whether the search should pause, because a large backfill has no handler and would only copy the stream
    /// into the database. It continues if blocked events or another declared type wait for it to end.
    fn waits_for_handler(&self, unserved: &[String]) -> bool {
        let can_wait = |pattern| unserved.contains(pattern) && self.subscription.sharer_of_backfill(pattern).is_none();
        self.delivered > MAX_BARRIER_EVENTS
            && !self.has_blocked_events
            && self.all().all(|one| can_wait(&one.wanted.pattern))
    }

    /// Returns the change that records how far the stream was read when this owner learned of dropped types.
    fn change_for_drops(&self) -> Option<CoverageChange<M>> {
        let drops = self.subscription.unnoticed_drops();
        (!drops.is_empty()).then_some(CoverageChange::NoticeDrops { drops, read_to: self.read_to })
    }

    /// Returns the change that removes the completed backfills. That releases the new events, so the keyed scheduler
    /// has to know all earlier ones by then.
    fn finish(&self) -> Option<CoverageChange<M>> {
        let is_complete = |backfill: &Backfill| backfill.to.is_some() && !backfill.is_searching();
        (self.to_adopt.is_empty() && self.all().any(is_complete))
            .then(|| self.replace_by(self.all().filter(|backfill| !is_complete(backfill))))
    }

    /// Returns the change that starts the backfills whose boundary the position has reached. The types of one release
    /// start together, so that their events keep their order.
    fn start(&self, lanes: &KeyedScheduler<M>) -> Option<CoverageChange<M>> {
        let boundary = self.next_boundary().filter(|boundary| lanes.done_to().sequence >= **boundary)?;
        let mut started = Subscription::clone(&self.subscription);
        for state in &mut started.types {
            state.range.known_after = self.known_after.get(&state.range.pattern).copied();
        }
        for request in self.all().filter(|request| self.boundaries.get(&request.wanted.pattern) == Some(boundary)) {
            started.start_backfill(request, *boundary);
        }
        Some(self.replace_by(started.backfills()))
    }

    /// Returns the change that replaces the current backfills with `new`, and stores no events.
    fn replace_by<'a>(&self, new: impl Iterator<Item = &'a Backfill>) -> CoverageChange<M> {
        CoverageChange::Backfills {
            old: self.all().cloned().collect(),
            new: new.cloned().collect(),
            events: Vec::new(),
        }
    }

    /// Returns the change that stores the waiting batch, unless backpressure delays it. Drops an outdated batch.
    fn store_batch(&mut self, lanes: &KeyedScheduler<M>) -> Option<CoverageChange<M>> {
        // A batch is outdated if the backfills have changed since the search found it.
        let is_outdated = self.all().ne(&self.batch.as_ref()?.old);
        // Backpressure counts the aggregates of earlier batches that are still in progress, unless the reader is
        // blocked.
        self.adopted.retain(|key| !self.is_urgent && lanes.is_working_on(key));
        let has_capacity = self.adopted.len() + self.to_adopt.len() < MAX_AGGREGATES;
        let batch = self.batch.take_if(|batch| is_outdated || has_capacity || batch.events.is_empty());
        let BackfillBatch { old, new, mut events } = batch.filter(|_| !is_outdated)?;
        for event in &mut events {
            event.key = lanes.key_in_use(event.key.clone(), event.short_key.as_ref());
            self.storing.push(event.key.clone());
        }
        self.delivered += events.len();
        Some(CoverageChange::Backfills { old, new, events })
    }
}

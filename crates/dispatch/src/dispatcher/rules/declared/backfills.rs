//! Gives a type the events that the consumer has passed over.
//!
//! 1. The owner finds a request in the declaration. The last event that it has passed over is the *boundary*. It passes
//!    over no later event of that type.
//! 2. When the stored position has reached the boundary, the backfill starts: the type counts from the earlier time. So
//!    every owner, also of an older release, reads the events after the boundary as usual, and none reads those before.
//! 3. A [`Search`](crate::backfill::Search) finds the events up to the boundary. Each batch joins the events that wait in
//!    the database, in the transaction that stores how far the backfill has come. The earlier events after the
//!    boundary wait for its end, so that all keep their order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use waljet_engine::database::{Backfill, CoverageChange, Subscription};
use waljet_engine::rules::Flow;

use super::super::clock::{Beat, Clock};
use super::intake::{Hold, Intake};
use crate::backfill::Batch;

/// The next batch waits while so many aggregates of earlier ones wait for their turn. New events queue behind those.
const MOST_AGGREGATES: usize = 200;
/// After so many beats, the events that keep the position from the boundary are moved into the database.
const BEATS_FOR_POSITION: Beat = 2;
/// New events wait for a backfill until it has taken so many beats, or has given so many events.
const LONGEST_HOLD: Beat = 30;
const MOST_EVENTS_IN_HOLD: usize = 1_000;

#[derive(Debug)]
pub(crate) struct Backfills<M> {
    subscription: Arc<Subscription>,
    /// Its backfills. They are asked for with each event, and there can be a thousand types.
    unfinished: Vec<Backfill>,
    /// The boundaries of the requests, by their patterns.
    boundaries: BTreeMap<String, u64>,
    /// For each type that was added under this owner: the sequence up to which it had decided without that type. The
    /// type's time does not say that, since it is from before the commit of the declaration.
    known_after: BTreeMap<String, u64>,
    /// When the last request was found, and how many events were given since then.
    began: Beat,
    given: usize,
    is_hold_over: bool,
    /// Whether earlier events that wait for the search keep the stream from being read. No batch waits for workers then.
    is_urgent: bool,
    /// Whether events wait in the intake for the search.
    holds_events: bool,
    /// The beat at which a change was last tried that may have to be repeated.
    last_try: Option<Beat>,
    /// Up to where the stream was read when the declaration arrived.
    read_to: u64,
    batch: Option<Batch<M>>,
    /// The keys of the events that are being stored, that the flow has yet to adopt, and that it works on.
    storing: Vec<Arc<str>>,
    to_adopt: BTreeSet<Arc<str>>,
    adopted: BTreeSet<Arc<str>>,
}

impl<M> Backfills<M> {
    pub(super) fn new() -> Self {
        Self {
            subscription: Arc::default(),
            unfinished: Vec::new(),
            boundaries: BTreeMap::new(),
            known_after: BTreeMap::new(),
            began: 0,
            given: 0,
            is_hold_over: false,
            is_urgent: false,
            holds_events: false,
            last_try: None,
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

    /// Takes what a search has found.
    pub(crate) fn offer(&mut self, batch: Batch<M>) {
        self.batch = Some(batch);
    }

    /// Takes a declaration, before the intake does. Returns the events that this has to hold back.
    pub(super) fn follow(
        &mut self,
        flow: &Flow<M>,
        intake: &Intake<M>,
        new: &Arc<Subscription>,
        beat: Beat,
    ) -> Vec<Hold> {
        for added in new.patterns().filter(|pattern| !intake.has_pattern(pattern)) {
            self.known_after.insert(added.clone(), intake.decided_to(flow));
        }
        if self.subscription != *new {
            (self.subscription, self.last_try) = (new.clone(), None);
            self.unfinished = new.backfills().cloned().collect();
        }
        self.holds_events = intake.holds_events();
        self.read_to = flow.last_read();
        self.to_adopt.extend(self.storing.drain(..));

        let known = std::mem::take(&mut self.boundaries);
        for backfill in &self.unfinished {
            let pattern = &backfill.wanted.pattern;
            if backfill.to.is_some() {
                self.known_after.remove(pattern);
                continue;
            }
            if !known.contains_key(pattern) {
                (self.began, self.given, self.is_hold_over) = (beat, 0, false);
            }
            // The events that a drop has taken back are like those that were passed over.
            let taken_back =
                new.former_types.iter().filter_map(|range| range.taken_back.range(..=self.read_to).next_back());
            let boundary = taken_back.copied().fold(intake.passed_to(), u64::max);
            self.boundaries.insert(pattern.clone(), known.get(pattern).copied().unwrap_or(boundary));
        }
        let is_in_the_way = intake.is_hold_in_the_way(flow);
        self.is_urgent = is_in_the_way && self.is_hold_over;
        self.is_hold_over |= is_in_the_way || beat >= self.began + LONGEST_HOLD || self.given > MOST_EVENTS_IN_HOLD;
        self.all().filter_map(|backfill| self.hold_of(backfill)).collect()
    }

    /// Takes keys whose rows have changed without the flow.
    pub(super) fn adopt(&mut self, keys: Vec<Arc<str>>) {
        self.to_adopt.extend(keys);
    }

    fn hold_of(&self, backfill: &Backfill) -> Option<Hold> {
        let pattern = backfill.wanted.pattern.clone();
        let before =
            if backfill.holds_new_events && !self.is_hold_over { Some(i64::MAX) } else { backfill.counted_since };
        let after = self.boundaries.get(&pattern).copied().or(backfill.to)?;
        Some(Hold { pattern, after, before, includes_unwanted: backfill.to.is_none() })
    }

    /// Tells the flow about the events that were stored, and lets the position reach the boundaries.
    pub(in super::super) fn update_flow(&mut self, flow: &mut Flow<M>, clock: Clock) {
        for key in std::mem::take(&mut self.to_adopt) {
            let keys = if flow.adopt(&key) { &mut self.adopted } else { &mut self.to_adopt };
            keys.insert(key);
        }
        // A paused type, or an event that fails, would keep the position where it is.
        let is_behind = self.boundaries.values().min().is_some_and(|boundary| flow.done_to().sequence < *boundary);
        if is_behind && clock.beat >= self.began + BEATS_FOR_POSITION {
            flow.schedule().clear_the_way(clock.now, usize::MAX);
        }
    }

    /// Returns what the database has to do. Answer with the declaration.
    pub(super) fn next_change(&mut self, flow: &Flow<M>, unserved: &[String], beat: Beat) -> Option<CoverageChange<M>> {
        if self.last_try != Some(beat)
            && let Some(change) = self.notice_drops().or_else(|| self.finish()).or_else(|| self.start(flow))
        {
            self.last_try = Some(beat);
            return Some(change);
        }
        if self.waits_for_handler(unserved) { None } else { self.store_batch(flow) }
    }

    /// Without their handlers, large backfills would only copy the stream into the database. They continue if events or
    /// other types wait for them.
    fn waits_for_handler(&self, unserved: &[String]) -> bool {
        let can_wait = |pattern| unserved.contains(pattern) && self.subscription.sharer_of_backfill(pattern).is_none();
        self.given > MOST_EVENTS_IN_HOLD && !self.holds_events && self.all().all(|one| can_wait(&one.wanted.pattern))
    }

    fn notice_drops(&self) -> Option<CoverageChange<M>> {
        let drops = self.subscription.unnoticed_drops();
        (!drops.is_empty()).then_some(CoverageChange::NoticeDrops { drops, read_to: self.read_to })
    }

    /// The end releases the new events, so the flow has to know all earlier ones by then.
    fn finish(&self) -> Option<CoverageChange<M>> {
        let is_complete = |backfill: &Backfill| backfill.to.is_some() && !backfill.is_searching();
        (self.to_adopt.is_empty() && self.all().any(is_complete))
            .then(|| self.replace_by(self.all().filter(|backfill| !is_complete(backfill))))
    }

    /// The types of one release start together, so that their events keep their order.
    fn start(&self, flow: &Flow<M>) -> Option<CoverageChange<M>> {
        let boundary = self.boundaries.values().min().filter(|boundary| flow.done_to().sequence >= **boundary)?;
        let mut started = Subscription::clone(&self.subscription);
        for state in &mut started.types {
            state.range.known_after = self.known_after.get(&state.range.pattern).copied();
        }
        for request in self.all().filter(|request| self.boundaries.get(&request.wanted.pattern) == Some(boundary)) {
            started.start_backfill(request, *boundary);
        }
        Some(self.replace_by(started.backfills()))
    }

    fn replace_by<'a>(&self, new: impl Iterator<Item = &'a Backfill>) -> CoverageChange<M> {
        CoverageChange::Backfills {
            old: self.all().cloned().collect(),
            new: new.cloned().collect(),
            events: Vec::new(),
        }
    }

    fn store_batch(&mut self, flow: &Flow<M>) -> Option<CoverageChange<M>> {
        let is_outdated = self.all().ne(&self.batch.as_ref()?.old);
        self.adopted.retain(|key| !self.is_urgent && flow.is_working_on(key));
        let has_room = self.adopted.len() + self.to_adopt.len() < MOST_AGGREGATES;
        let batch = self.batch.take_if(|batch| is_outdated || has_room || batch.events.is_empty());
        let Batch { old, new, mut events } = batch.filter(|_| !is_outdated)?;
        for event in &mut events {
            event.key = flow.key_in_use(event.key.clone(), event.short_key.as_ref());
            self.storing.push(event.key.clone());
        }
        self.given += events.len();
        Some(CoverageChange::Backfills { old, new, events })
    }
}

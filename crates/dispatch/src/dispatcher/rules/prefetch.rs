//! Prefetching and backpressure: keeps the events that can start soon in memory, whether they come from the stream or
//! from the database, and stops reading the stream when more events would only use memory.
//!
//! A periodic *review* goes through the queues. It loads the events that will be scheduled soon, and chooses the lanes
//! for the half-open [`probes`] of open circuit breakers. It also resolves head-of-line blocking: if the [`lookahead`]
//! has found an unread event that could start, the review moves the events ahead of it into the database, unless that
//! event is interleaved with them anyway (see [`mix`]).
//!
//! This module decides only where an event waits. It gets a [`SchedulerView`], which cannot finish or discard an event.
//!
//! A *lane* holds the events of one aggregate in order, and a *queue* the waiting lanes of one event type. `per` and
//! `fair` are the worker options for per-tenant limits and for round-robin between tenants.

mod lookahead;
mod mix;
mod predecessors;
mod probes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{EventDisposition, EventFacts, RelativePosition};
use waljet_engine::rules::{KeyedScheduler, QueueId, QueuePosition, SchedulerView, Tenant, Time};

use self::lookahead::Lookahead;
pub(crate) use self::lookahead::{LookaheadEntry, ThroughputSample};
use self::mix::Mix;
use self::probes::Candidates;
use super::admission::{AdmissionController, Attempt};
use super::clock::{Clock, Tick};
use super::declared::DeclarationState;
use super::handler::HandlerId;
use super::workers::{Route, Workers};

/// An event belongs in memory if its handler will admit it within this window.
const PREFETCH_WINDOW: Duration = Duration::from_secs(1);
/// The interval between two reviews: the minimum, and the interval while nothing happens.
const MIN_REVIEW_INTERVAL: Duration = Duration::from_millis(5);
const MAX_REVIEW_INTERVAL: Duration = Duration::from_millis(200);
/// A review visits the queues and their tenants. The next review is delayed by this much per visit, which bounds the
/// share of time spent on reviews.
const DELAY_PER_VISIT: Duration = Duration::from_micros(10);
/// A queue runs low if at least 1/N of its next events are not in memory.
const LOW_WATERMARK_DIVISOR: usize = 4;
/// While no queue runs low, the review after a load or a store waits up to this much longer. Otherwise, each review
/// would visit hundreds of lanes in order to load a handful.
const MAX_REVIEW_DELAY: Duration = Duration::from_millis(40);
/// While all workers are busy, only 1/N of the memory for events is filled.
const READ_AHEAD_DIVISOR: usize = 8;

/// Decides when the stream is read, and when the events in memory are reviewed.
#[derive(Debug, Default)]
pub(super) struct Prefetch {
    lookahead: Lookahead,
    mix: Mix,
    /// The maximum number of events that are moved into the database so that later events can start.
    max_moved_events: usize,
    /// Whether something has happened that needs a review.
    is_review_wanted: bool,
    /// The earliest time of the next review.
    not_before: Time,
    /// The extra delay, beyond `not_before`, of a review after a load or a store. It doubles while no queue runs low.
    delay: Duration,
    /// When the next review happens even without a request, if there is work for one.
    review_deadline: Option<Time>,
    /// Up to where the stream was read at the last review.
    read_to: u64,
}

/// Backpressure on the stream reader.
impl Prefetch {
    pub(super) fn new(max_moved_events: usize) -> Self {
        Self { max_moved_events, ..Self::default() }
    }

    /// Returns whether another message should be read. While all workers are busy, it would only take memory.
    pub(super) fn wants_message<M>(&self, lanes: &KeyedScheduler<M>, workers: &Workers) -> bool {
        // A batch takes only the events that are in memory when it starts. So keep reading if any handler has batches.
        let has_enough_events =
            workers.are_all_busy() && !workers.have_batches() && !self.lookahead.has_blocked_event();
        let limit = if has_enough_events { lanes.limits.queued / READ_AHEAD_DIVISOR } else { usize::MAX };
        lanes.waiting_from_stream() < limit && !self.is_move_limit_reached(lanes)
    }

    /// Returns whether the database holds `max_moved_events` events, which should be processed before more are added.
    pub(super) fn is_move_limit_reached<M>(&self, lanes: &KeyedScheduler<M>) -> bool {
        lanes.stored_events() >= self.max_moved_events && lanes.has_stored_work()
    }

    /// Records that backpressure currently keeps the stream from being read.
    pub(super) fn note_backpressure(&mut self) {
        self.lookahead.note_backpressure();
    }

    /// Decides whether the lookahead scan is needed. Call it at each tick.
    pub(super) fn watch_progress<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        progress: ThroughputSample,
        workers: &Workers,
        clock: Clock,
    ) {
        self.lookahead.watch_progress(lanes, progress, workers, clock);
    }

    /// Returns the sequence after which the lookahead scan should start, or `None` if no scan is needed.
    pub(super) fn lookahead_start<M>(&self, lanes: &KeyedScheduler<M>, tick: Tick) -> Option<u64> {
        self.lookahead.lookahead_start(lanes, tick)
    }

    /// Records an event that the lookahead scan has found.
    pub(super) fn add_lookahead_entry<M>(
        &mut self,
        lanes: &KeyedScheduler<M>,
        lookahead_entry: LookaheadEntry,
        declared: &DeclarationState<M>,
    ) {
        let (sequence, time) = (lookahead_entry.sequence, lookahead_entry.committed.into());
        let (kind, tenant) = (&*lookahead_entry.kind, lookahead_entry.tenant.as_deref());
        let event = EventFacts { sequence, kind, tenant, time, is_ignored: false, place: RelativePosition::Ahead };
        let is_wanted =
            sequence > lanes.last_read() && declared.type_filter.classify(&event) == EventDisposition::Wanted;
        if is_wanted {
            self.mix.add(&lookahead_entry.kind, lookahead_entry.sequence, lanes.last_read());
        }
        self.lookahead.add_lookahead_entry(lanes, lookahead_entry, is_wanted);
    }

    /// Discards the results of the lookahead scan, because they have to be grouped by tenant from now on.
    pub(super) fn clear_lookahead(&mut self) {
        self.lookahead.reset();
        self.mix = Mix::default();
    }
}

/// Reviews.
impl Prefetch {
    /// Requests a review, because something has changed which events belong in memory.
    pub(super) fn request_review(&mut self) {
        self.is_review_wanted = true;
    }

    pub(super) fn next_review(&self) -> Option<Time> {
        if self.is_review_wanted { Some(self.not_before) } else { self.review_deadline }
    }

    /// Runs a review if one is due. Returns whether it did.
    pub(super) fn review<M>(
        &mut self,
        schedule: &mut SchedulerView<'_, M>,
        admissions: &mut AdmissionController,
        workers: &Workers,
        declared: &DeclarationState<M>,
        now: Time,
    ) -> bool {
        if !self.is_review_due(schedule, admissions, now) {
            return false;
        }
        let visits = self.lookahead.work();
        let runs_low = schedule.waits_to_load();
        let mut review = Review { admissions, workers, declared, now, visits, runs_low };
        // `queues` has all queues with waiting events. `served` has those that a worker can take, with their handlers.
        let with_route = |queue: QueueId| (review.route(&queue.kind), queue);
        let queues: Vec<_> = schedule.waiting_queues().into_iter().map(with_route).collect();
        let served: Vec<_> =
            queues.iter().filter_map(|(route, queue)| Some((queue, route.as_ref()?.handler_id))).collect();
        review.visits += queues.len();

        // 1. Make room in memory if an unread event is blocked by the events that are there.
        let demand = review.demand(schedule, &served);
        if self.finds_event_to_overtake(schedule, &mut review, &demand) && schedule.is_nearly_full() {
            schedule.spill_stream_lanes(now, self.max_moved_events);
        }
        // 2. Choose the probes of open circuit breakers.
        for handler_id in review.admissions.need_probes().collect::<Vec<_>>() {
            let Some(admission) = review.admissions.get(handler_id) else { continue };
            let candidates = Candidates::new(schedule, admission, &served, now);
            review.visits += candidates.choose_lanes(review.admissions);
        }
        // 3. Load the events that will start soon.
        for (route, queue) in &queues {
            review.load(schedule, queue, route.as_deref(), queues.len());
        }

        let interval = MIN_REVIEW_INTERVAL.max(DELAY_PER_VISIT * review.visits as u32);
        self.is_review_wanted = false;
        self.not_before = now + interval;
        self.delay = if review.runs_low {
            Duration::ZERO
        } else {
            (self.delay * 2).clamp(MIN_REVIEW_INTERVAL, MAX_REVIEW_DELAY)
        };
        self.review_deadline = Some(now + MAX_REVIEW_INTERVAL.max(interval * 3));
        self.read_to = schedule.last_read();
        true
    }

    /// Returns whether an unread event is blocked by the events in memory, and should overtake them.
    fn finds_event_to_overtake<M>(
        &mut self,
        schedule: &SchedulerView<'_, M>,
        review: &mut Review<'_, M>,
        demand: &Demand,
    ) -> bool {
        let workers = review.workers;
        // The limits for which the events of busy handlers currently wait.
        let exhausted =
            demand.busy.iter().filter_map(|id| review.admissions.exhausted_limit(*id, review.now)).collect();
        let mut competitors = self.mix.competitors(schedule.last_read(), review.admissions, workers, &exhausted);
        // Interleaved handlers normally get their events as the stream is read, and need not overtake. That is not
        // enough with `fair`, nor while a backlog in the database goes first and the stream stands still.
        if review.declared.is_fair() || schedule.has_backlog() {
            competitors.clear();
        }
        self.lookahead.find_blocked_event(
            schedule,
            |kind, tenant| review.would_start_soon(schedule, kind, tenant, demand),
            |kind| workers.route(kind).is_some_and(|route| !competitors.contains(&route.handler_id)),
        )
    }

    /// Notes what has happened since the last review, and returns whether it is time for the next one.
    fn is_review_due<M>(
        &mut self,
        schedule: &mut SchedulerView<'_, M>,
        admissions: &AdmissionController,
        now: Time,
    ) -> bool {
        let has_read_until_full = schedule.is_nearly_full() && schedule.last_read() != self.read_to;
        let has_work = schedule.has_backlog()
            || schedule.has_loaded_much()
            || self.lookahead.work() > 0
            || admissions.need_probes().next().is_some();
        // A load or a store brings the next review forward. Without any work, there is no periodic review.
        let after_change = if schedule.take_change() { self.not_before + self.delay } else { Time::MAX };
        self.is_review_wanted |= self.lookahead.has_blocked_event() && has_read_until_full;
        self.review_deadline = has_work.then(|| self.review_deadline.unwrap_or(self.not_before).min(after_change));
        self.next_review().is_some_and(|at| at <= now)
    }
}

/// One review, with the components that it queries. Admission checks record when a limit delays an event.
struct Review<'a, M> {
    admissions: &'a mut AdmissionController,
    workers: &'a Workers,
    declared: &'a DeclarationState<M>,
    now: Time,
    /// The number of queues and tenants visited, as a measure of the review's cost.
    visits: usize,
    /// Whether workers may soon lack events that wait in the database.
    runs_low: bool,
}

/// Which handlers have enough to do.
struct Demand {
    /// The handlers with waiting events.
    busy: BTreeSet<HandlerId>,
    /// The busy handlers that have `per`, but would gain nothing from the events of further tenants.
    have_enough_tenants: BTreeSet<HandlerId>,
}

impl<M> Review<'_, M> {
    /// Finds the handlers that have enough to do. `served` has the queues with waiting events, and their handlers.
    ///
    /// A handler with `per` has enough tenants if one of them waits only for a worker, and most events in memory are
    /// for handlers without `per`. The events ahead are then an ordinary backlog, and not one tenant's backlog.
    fn demand(&mut self, schedule: &SchedulerView<'_, M>, served: &[(&QueueId, HandlerId)]) -> Demand {
        let has_per = |id| self.admissions.get(id).is_some_and(|admission| admission.quota().is_per_tenant);
        let mut with_per: Vec<_> = served.iter().copied().filter(|(_, id)| has_per(*id)).collect();
        let lanes: usize = with_per.iter().map(|(queue, _)| schedule.ready_lanes_in(queue)).sum();
        let is_minority = 2 * lanes < schedule.ready_lanes();
        // Keep the queues of handlers that have enough tenants, as defined above.
        with_per.retain(|&(queue, id)| {
            is_minority && schedule.tenants_in(queue).any(|of| self.could_start_by(id, queue, of, self.now))
        });
        let handlers = |queues: &[(&QueueId, HandlerId)]| queues.iter().map(|(_, id)| *id).collect();
        Demand { busy: handlers(served), have_enough_tenants: handlers(&with_per) }
    }

    /// Returns whether an event of a tenant could start by the time `by`, given a worker with capacity.
    fn could_start_by(&mut self, id: HandlerId, queue: &QueueId, tenant: &Tenant, by: Time) -> bool {
        self.visits += 1;
        let attempt = Attempt::of(queue);
        let is_blocked_by_breaker = self
            .admissions
            .get(id)
            .is_some_and(|admission| admission.is_down_for(tenant) && admission.breaker_applies_to(attempt));
        !is_blocked_by_breaker && self.admissions.earliest_start(id, attempt, Some(tenant), self.now) <= by
    }

    /// Returns the workers for a type. `None` if there are none, or if the type is paused.
    fn route(&self, kind: &Arc<str>) -> Option<Arc<Route>> {
        self.workers.route(kind).filter(|_| !self.admissions.is_paused(kind))
    }

    /// Returns whether an event of this type and tenant would start soon, if it was in memory.
    fn would_start_soon(
        &mut self,
        schedule: &SchedulerView<'_, M>,
        kind: &Arc<str>,
        tenant: &Tenant,
        demand: &Demand,
    ) -> bool {
        let Some(admission) = self.route(kind).and_then(|route| self.admissions.get(route.handler_id)) else {
            return false;
        };
        let id = admission.id();
        let is_idle = || !demand.busy.contains(&id);
        if let Some(breaker) =
            admission.open_breaker_for(tenant).filter(|_| admission.breaker_applies_to(Attempt::First))
        {
            // The handler is down. A probe takes the newest event, so reading on may find one that succeeds.
            return breaker.is_lasting() || is_idle();
        }
        let wants_tenants = admission.quota().is_per_tenant && !demand.have_enough_tenants.contains(&id);
        // The event must have nothing to wait behind: no waiting first attempt of its type and tenant, or in the plain
        // case no waiting event of its handler. Retries that an open circuit breaker blocks do not count.
        let is_next_in_line = if self.declared.is_fair() || wants_tenants || admission.is_down_for(tenant) {
            !schedule.is_waiting(&QueueId { kind: kind.clone(), is_retry: false }, tenant)
        } else {
            is_idle()
        };
        is_next_in_line && opens_soon(self.admissions, id, Attempt::First, Some(tenant), self.now)
    }

    /// Loads the next events of a queue into memory. `queues` is the number of queues that share the memory.
    fn load(&mut self, schedule: &mut SchedulerView<'_, M>, queue: &QueueId, route: Option<&Route>, queues: usize) {
        let handler_id = route.map(|route| route.handler_id);
        let positions = self.positions_to_load(schedule, queue, handler_id, queues);
        let wanted = positions.len();
        let missing = schedule.load_positions(queue, positions, route.is_some_and(|route| route.must_store));
        self.runs_low |= missing > 0 && missing * LOW_WATERMARK_DIVISOR >= wanted;
    }

    /// Returns the lanes of a queue that belong in memory: the chosen probes, and those that may start soon.
    fn positions_to_load(
        &mut self,
        schedule: &SchedulerView<'_, M>,
        queue: &QueueId,
        handler_id: Option<HandlerId>,
        queues: usize,
    ) -> Vec<QueuePosition> {
        let Some(admission) = handler_id.and_then(|id| self.admissions.get(id)) else {
            let stays_paused = self.admissions.is_paused(&queue.kind) && self.declared.includes(&queue.kind);
            // Without a route, the type is paused, dropped or has no handler. Paused events stay in the database. The
            // others are loaded, because only events in memory can be discarded or set to wait for a handler.
            return if stays_paused { Vec::new() } else { schedule.next_positions(queue, queues, |_| true) };
        };
        let id = admission.id();
        let mut positions: Vec<_> = admission.probe_lanes(queue).cloned().collect();
        let attempt = Attempt::of(queue);
        let is_blocked_by_breaker = admission.is_down() && admission.breaker_applies_to(attempt);
        if !is_blocked_by_breaker && opens_soon(self.admissions, id, attempt, None, self.now) {
            positions.extend(schedule.next_positions(queue, queues, |tenant| {
                self.could_start_by(id, queue, tenant, self.now + PREFETCH_WINDOW)
            }));
        }
        positions
    }
}

/// Returns whether a handler will soon admit an event of `tenant`, or with `None` of any tenant.
fn opens_soon(
    admissions: &mut AdmissionController,
    handler_id: HandlerId,
    attempt: Attempt,
    tenant: Option<&Tenant>,
    now: Time,
) -> bool {
    admissions.earliest_start(handler_id, attempt, tenant, now) <= now + PREFETCH_WINDOW
}

#[cfg(test)]
mod tests {
    use super::super::request::WorkerRequest;
    use super::*;
    use waljet_engine::rules::{Opened, Retries, SchedulerLimits};

    fn lanes() -> KeyedScheduler<()> {
        KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()))
    }

    /// Returns after how many ticks with a blocked reader the lookahead scan starts.
    fn ticks_until_scan(progress: ThroughputSample) -> Option<Tick> {
        let mut workers = Workers::default();
        let mut prefetch = Prefetch::new(usize::MAX);
        (1..10).find(|&tick| {
            workers.handle_request(&"worker".into(), &WorkerRequest::idle(1, &[]), Clock { now: Time::ZERO, tick });
            prefetch.note_backpressure();
            let progress = ThroughputSample { succeeded: progress.succeeded * tick, ..progress };
            prefetch.watch_progress(&lanes(), progress, &workers, Clock { now: Time::ZERO, tick });
            prefetch.lookahead_start(&lanes(), tick).is_some()
        })
    }

    /// The lookahead scan starts after three stalled ticks, or after one if a limit explains the stall.
    #[test]
    fn the_scout_starts_only_if_the_flow_is_slow_and_an_event_could_start() {
        let slow = ThroughputSample { succeeded: 0, unavailable_in_a_row: 0, is_throttled: false, is_fair: false };
        assert_eq!(ticks_until_scan(slow), Some(3));
        assert_eq!(ticks_until_scan(ThroughputSample { is_throttled: true, ..slow }), Some(1));
        assert_eq!(ticks_until_scan(ThroughputSample { succeeded: 5_000, ..slow }), None, "a plain backlog");
        assert_eq!(
            ticks_until_scan(ThroughputSample { unavailable_in_a_row: 3, ..slow }),
            None,
            "the database is away"
        );
    }

    #[test]
    fn a_review_is_made_on_request_but_not_twice_in_a_moment() {
        let mut lanes = lanes();
        let declared = DeclarationState::new(&mut lanes, &waljet_engine::database::Declaration::default());
        let mut review = |prefetch: &mut Prefetch, now| {
            prefetch.review(
                &mut lanes.schedule(),
                &mut AdmissionController::default(),
                &Workers::default(),
                &declared,
                now,
            )
        };
        let mut prefetch = Prefetch::new(usize::MAX);
        assert!(!review(&mut prefetch, Time::ZERO));
        prefetch.request_review();
        assert!(review(&mut prefetch, Time::ZERO));
        prefetch.request_review();
        assert!(!review(&mut prefetch, MIN_REVIEW_INTERVAL / 2));
        assert!(review(&mut prefetch, MIN_REVIEW_INTERVAL));
    }
}

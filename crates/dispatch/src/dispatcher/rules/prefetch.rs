//! Keeps those events in memory that can start soon, wherever they wait: in the stream or in the database.
//!
//! From time to time, a *review* goes through the queues. It loads the events whose turn is near, and chooses the lanes
//! for the [`trials`] of handlers that are down. If the [`lookahead`] has seen an event in the stream that could start,
//! the review moves the events in its way into the database, unless that event belongs to the same [`mix`] as those.
//!
//! All this decides only where an event waits. It gets the flow's [`Schedule`], which cannot finish or discard an event.

mod lookahead;
mod mix;
mod predecessors;
mod trials;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{EventFacts, Place, Verdict};
use waljet_engine::rules::{Flow, Queue, QueuePosition, Schedule, Tenant, Time};

use self::lookahead::Lookahead;
pub(crate) use self::lookahead::{Progress, Sighting};
use self::mix::Mix;
use self::trials::Candidates;
use super::clock::{Beat, Clock};
use super::declared::Declared;
use super::gates::{Attempt, Gates};
use super::handler::GateId;
use super::workers::{Route, Workers};

/// An event belongs into memory if its gate opens within this time.
const SOON: Duration = Duration::from_secs(1);
/// The time between two reviews: the shortest one, and the one while nothing happens.
const SHORTEST_REST: Duration = Duration::from_millis(5);
const LONGEST_REST: Duration = Duration::from_millis(200);
/// A review visits the queues and their tenants. With many of them, it rests so long for each, and so takes little of
/// the time.
const REST_FOR_EACH_VISIT: Duration = Duration::from_micros(10);
/// A queue runs low if one of so many parts of its next events is not in memory.
const LOW: usize = 4;
/// While no queue runs low, the review after a load or a store waits up to this much longer. Otherwise, each review
/// would visit hundreds of lanes in order to load a handful.
const LONGEST_DELAY: Duration = Duration::from_millis(40);
/// While all workers are busy, one of so many parts of the flow's memory is filled.
const READ_AHEAD: usize = 8;

/// Decides when the stream is read, and when the events in memory are reviewed.
#[derive(Debug, Default)]
pub(super) struct Prefetch {
    lookahead: Lookahead,
    mix: Mix,
    /// The most events that are moved into the database, so that others can start.
    max_moved_events: usize,
    /// Whether something has happened that needs a review.
    is_review_wanted: bool,
    not_before: Time,
    /// How much later than that a review follows a load or a store. It doubles for as long as no queue runs low.
    delay: Duration,
    /// When the next review is made even without that, if anything waits for one.
    at_the_latest: Option<Time>,
    /// Up to where the stream was read at the last review.
    read_to: u64,
}

/// Reading the stream.
impl Prefetch {
    pub(super) fn new(max_moved_events: usize) -> Self {
        Self { max_moved_events, ..Self::default() }
    }

    /// Returns whether another message should be read. While all workers are busy, it would only take memory.
    pub(super) fn wants_message<M>(&self, flow: &Flow<M>, workers: &Workers) -> bool {
        // A batch does not wait to be filled, so its events have to be there.
        let has_enough = workers.are_all_busy() && !workers.have_batches() && !self.lookahead.holds_back();
        let limit = if has_enough { flow.limits.queued / READ_AHEAD } else { usize::MAX };
        flow.waiting_from_stream() < limit && !self.is_move_limit_reached(flow)
    }

    /// Returns whether the database holds as many events as it may, and should work them off before it gets more.
    pub(super) fn is_move_limit_reached<M>(&self, flow: &Flow<M>) -> bool {
        flow.stored_events() >= self.max_moved_events && flow.has_stored_work()
    }

    /// A limit keeps the stream from being read.
    pub(super) fn note_blocked_reading(&mut self) {
        self.lookahead.note_blocked_reading();
    }

    /// Decides whether the scout is needed. Call it at each beat.
    pub(super) fn watch_progress<M>(&mut self, flow: &Flow<M>, progress: Progress, workers: &Workers, clock: Clock) {
        self.lookahead.watch_progress(flow, progress, workers, clock);
    }

    /// Returns the sequence after which a scout should begin, if one should run.
    pub(super) fn scout_after<M>(&self, flow: &Flow<M>, beat: Beat) -> Option<u64> {
        self.lookahead.scout_after(flow, beat)
    }

    /// Takes what the scout has seen.
    pub(super) fn sight<M>(&mut self, flow: &Flow<M>, sighting: Sighting, declared: &Declared<M>) {
        let (sequence, time) = (sighting.sequence, sighting.committed.into());
        let (kind, tenant) = (&*sighting.kind, sighting.tenant.as_deref());
        let event = EventFacts { sequence, kind, tenant, time, is_ignored: false, place: Place::Ahead };
        let is_wanted = sequence > flow.last_read() && declared.intake.verdict(&event) == Verdict::Wanted;
        if is_wanted {
            self.mix.add(&sighting.kind, sighting.sequence, flow.last_read());
        }
        self.lookahead.sight(flow, sighting, is_wanted);
    }

    /// Forgets what the scout has seen, because it has to tell tenants apart from now on.
    pub(super) fn forget_sightings(&mut self) {
        self.lookahead.begin_again();
        self.mix = Mix::default();
    }
}

/// Reviews.
impl Prefetch {
    /// Something has happened that changes which events belong in memory.
    pub(super) fn request_review(&mut self) {
        self.is_review_wanted = true;
    }

    pub(super) fn next_review(&self) -> Option<Time> {
        if self.is_review_wanted { Some(self.not_before) } else { self.at_the_latest }
    }

    /// Makes a review, if it is time for one. Returns whether it has.
    pub(super) fn review<M>(
        &mut self,
        schedule: &mut Schedule<'_, M>,
        gates: &mut Gates,
        workers: &Workers,
        declared: &Declared<M>,
        now: Time,
    ) -> bool {
        if !self.is_review_due(schedule, gates, now) {
            return false;
        }
        let (visits, runs_low) = (self.lookahead.work(), schedule.waits_to_load());
        let mut review = Review { gates, workers, declared, now, visits, runs_low };
        let with_route = |queue: Queue| (review.route(&queue.kind), queue);
        let queues: Vec<_> = schedule.waiting_queues().into_iter().map(with_route).collect();
        let served: Vec<_> = queues.iter().filter_map(|(route, queue)| Some((queue, route.as_ref()?.gate))).collect();
        review.visits += queues.len();

        let demand = review.demand(schedule, &served);
        if self.finds_event_to_let_pass(schedule, &mut review, &demand) && schedule.is_nearly_full() {
            schedule.clear_the_way(now, self.max_moved_events);
        }
        for gate in review.gates.need_trials().collect::<Vec<_>>() {
            let Some(gate) = review.gates.get(gate) else { continue };
            let candidates = Candidates::new(schedule, gate, &served, now);
            review.visits += candidates.choose_lanes(review.gates);
        }
        for (route, queue) in &queues {
            review.load(schedule, queue, route.as_deref(), queues.len());
        }

        let rest = SHORTEST_REST.max(REST_FOR_EACH_VISIT * review.visits as u32);
        self.is_review_wanted = false;
        self.not_before = now + rest;
        self.delay =
            if review.runs_low { Duration::ZERO } else { (self.delay * 2).clamp(SHORTEST_REST, LONGEST_DELAY) };
        self.at_the_latest = Some(now + LONGEST_REST.max(rest * 3));
        self.read_to = schedule.last_read();
        true
    }

    /// Returns whether an unread event is held back, and should overtake the events in memory.
    fn finds_event_to_let_pass<M>(
        &mut self,
        schedule: &Schedule<'_, M>,
        review: &mut Review<'_, M>,
        demand: &Demand,
    ) -> bool {
        let workers = review.workers;
        let exhausted = demand.busy.iter().filter_map(|id| review.gates.exhausted_limit(*id, review.now)).collect();
        let mut competitors = self.mix.competitors(schedule.last_read(), review.gates, workers, &exhausted);
        // A backlog in the database goes first, so the stream would stand still.
        if review.declared.is_fair() || schedule.has_backlog() {
            competitors.clear();
        }
        self.lookahead.look(
            schedule,
            |kind, tenant| review.would_start_soon(schedule, kind, tenant, demand),
            |kind| workers.route(kind).is_some_and(|route| !competitors.contains(&route.gate)),
        )
    }

    /// Notes what has happened since the last review, and returns whether it is time for the next one.
    fn is_review_due<M>(&mut self, schedule: &mut Schedule<'_, M>, gates: &Gates, now: Time) -> bool {
        let has_read_until_full = schedule.is_nearly_full() && schedule.last_read() != self.read_to;
        let has_work = schedule.has_backlog()
            || schedule.has_loaded_much()
            || self.lookahead.work() > 0
            || gates.need_trials().next().is_some();
        let after_change = if schedule.take_change() { self.not_before + self.delay } else { Time::MAX };
        self.is_review_wanted |= self.lookahead.holds_back() && has_read_until_full;
        self.at_the_latest = has_work.then(|| self.at_the_latest.unwrap_or(self.not_before).min(after_change));
        self.next_review().is_some_and(|at| at <= now)
    }
}

/// One review, with the parts that it asks. The gates remember that they were asked.
struct Review<'a, M> {
    gates: &'a mut Gates,
    workers: &'a Workers,
    declared: &'a Declared<M>,
    now: Time,
    /// Measures its work.
    visits: usize,
    /// Whether workers may soon lack events that wait in the database.
    runs_low: bool,
}

/// Which handlers have enough to do.
struct Demand {
    /// The handlers with waiting events.
    busy: BTreeSet<GateId>,
    /// Those of them that have `per`, but gain nothing from the events of further tenants.
    have_enough_tenants: BTreeSet<GateId>,
}

impl<M> Review<'_, M> {
    /// `served` has the queues with waiting events, and their handlers.
    ///
    /// A handler with `per` has enough tenants if one of them waits only for a worker, and most events in memory are
    /// for handlers without `per`. What is in the way then is a plain backlog, and not that of a tenant.
    fn demand(&mut self, schedule: &Schedule<'_, M>, served: &[(&Queue, GateId)]) -> Demand {
        let has_per = |id| self.gates.get(id).is_some_and(|gate| gate.quota().is_per_tenant);
        let mut with_per: Vec<_> = served.iter().copied().filter(|(_, id)| has_per(*id)).collect();
        let lanes: usize = with_per.iter().map(|(queue, _)| schedule.ready_lanes_in(queue)).sum();
        let is_minority = 2 * lanes < schedule.ready_lanes();
        with_per.retain(|&(queue, id)| {
            is_minority && schedule.tenants_in(queue).any(|of| self.is_open(id, queue, of, self.now))
        });
        let handlers = |queues: &[(&Queue, GateId)]| queues.iter().map(|(_, id)| *id).collect();
        Demand { busy: handlers(served), have_enough_tenants: handlers(&with_per) }
    }

    /// Returns whether an event of a tenant could start by this time, if a worker has room.
    fn is_open(&mut self, id: GateId, queue: &Queue, tenant: &Tenant, by: Time) -> bool {
        self.visits += 1;
        let attempt = Attempt::of(queue);
        let waits = self.gates.get(id).is_some_and(|gate| gate.is_down_for(tenant) && gate.outage_holds_back(attempt));
        !waits && self.gates.earliest_start(id, attempt, Some(tenant), self.now) <= by
    }

    /// Returns who processes a type. `None` if nobody does, or if it is paused.
    fn route(&self, kind: &Arc<str>) -> Option<Arc<Route>> {
        self.workers.route(kind).filter(|_| !self.gates.is_paused(kind))
    }

    /// Returns whether an event of this type and tenant would start soon, if it was in memory.
    fn would_start_soon(
        &mut self,
        schedule: &Schedule<'_, M>,
        kind: &Arc<str>,
        tenant: &Tenant,
        demand: &Demand,
    ) -> bool {
        let Some(gate) = self.route(kind).and_then(|route| self.gates.get(route.gate)) else { return false };
        let id = gate.id();
        let is_idle = || !demand.busy.contains(&id);
        if let Some(outage) = gate.outage_for(tenant).filter(|_| gate.outage_holds_back(Attempt::First)) {
            // A trial takes the newest event, so that bad events do not hide a good one.
            return outage.is_lasting() || is_idle();
        }
        let wants_tenants = gate.quota().is_per_tenant && !demand.have_enough_tenants.contains(&id);
        // The retries that wait for the end of an outage do not keep their handler busy.
        let is_first = if self.declared.is_fair() || wants_tenants || gate.is_down_for(tenant) {
            !schedule.is_waiting(&Queue { kind: kind.clone(), is_retry: false }, tenant)
        } else {
            is_idle()
        };
        is_first && opens_soon(self.gates, id, Attempt::First, Some(tenant), self.now)
    }

    /// Brings those events of a queue into memory that belong there. It shares the memory with `queues` in all.
    fn load(&mut self, schedule: &mut Schedule<'_, M>, queue: &Queue, route: Option<&Route>, queues: usize) {
        let gate = route.map(|route| route.gate);
        let positions = self.positions_to_load(schedule, queue, gate, queues);
        let wanted = positions.len();
        let missing = schedule.prepare(queue, positions, route.is_some_and(|route| route.must_store));
        self.runs_low |= missing > 0 && missing * LOW >= wanted;
    }

    fn positions_to_load(
        &mut self,
        schedule: &Schedule<'_, M>,
        queue: &Queue,
        gate: Option<GateId>,
        queues: usize,
    ) -> Vec<QueuePosition> {
        let Some(gate) = gate.and_then(|id| self.gates.get(id)) else {
            let stays_paused = self.gates.is_paused(&queue.kind) && self.declared.includes(&queue.kind);
            // Otherwise its type was dropped, or has no handler. That is decided for events in memory.
            return if stays_paused { Vec::new() } else { schedule.next_positions(queue, queues, |_| true) };
        };
        let (id, mut positions) = (gate.id(), gate.trial_lanes(queue).cloned().collect::<Vec<_>>());
        let attempt = Attempt::of(queue);
        if !(gate.is_down() && gate.outage_holds_back(attempt)) && opens_soon(self.gates, id, attempt, None, self.now) {
            positions.extend(
                schedule.next_positions(queue, queues, |tenant| self.is_open(id, queue, tenant, self.now + SOON)),
            );
        }
        positions
    }
}

/// Returns whether a gate opens soon for a tenant, or with `None` for any.
fn opens_soon(gates: &mut Gates, gate: GateId, attempt: Attempt, tenant: Option<&Tenant>, now: Time) -> bool {
    gates.earliest_start(gate, attempt, tenant, now) <= now + SOON
}

#[cfg(test)]
mod tests {
    use super::super::request::Request;
    use super::*;
    use waljet_engine::rules::{Limits, Opened, Retries};

    fn flow() -> Flow<()> {
        Flow::new(Opened::default(), Limits::new(usize::MAX, Retries::default()))
    }

    /// Returns after how many beats with a blocked reader the scout starts.
    fn beats_until_scout(progress: Progress) -> Option<Beat> {
        let mut workers = Workers::default();
        let mut prefetch = Prefetch::new(usize::MAX);
        (1..10).find(|&beat| {
            workers.hear(&"worker".into(), &Request::idle(1, &[]), Clock { now: Time::ZERO, beat });
            prefetch.note_blocked_reading();
            let progress = Progress { succeeded: progress.succeeded * beat, ..progress };
            prefetch.watch_progress(&flow(), progress, &workers, Clock { now: Time::ZERO, beat });
            prefetch.scout_after(&flow(), beat).is_some()
        })
    }

    #[test]
    fn the_scout_starts_only_if_the_flow_is_slow_and_an_event_could_start() {
        let slow = Progress { succeeded: 0, unavailable_in_a_row: 0, is_held_back_by_gates: false, is_fair: false };
        assert_eq!(beats_until_scout(slow), Some(3));
        assert_eq!(beats_until_scout(Progress { is_held_back_by_gates: true, ..slow }), Some(1));
        assert_eq!(beats_until_scout(Progress { succeeded: 5_000, ..slow }), None, "a plain backlog");
        assert_eq!(beats_until_scout(Progress { unavailable_in_a_row: 3, ..slow }), None, "the database is away");
    }

    #[test]
    fn a_review_is_made_on_request_but_not_twice_in_a_moment() {
        let mut flow = flow();
        let declared = Declared::new(&mut flow, &waljet_engine::database::Declaration::default());
        let mut review = |prefetch: &mut Prefetch, now| {
            prefetch.review(&mut flow.schedule(), &mut Gates::default(), &Workers::default(), &declared, now)
        };
        let mut prefetch = Prefetch::new(usize::MAX);
        assert!(!review(&mut prefetch, Time::ZERO));
        prefetch.request_review();
        assert!(review(&mut prefetch, Time::ZERO));
        prefetch.request_review();
        assert!(!review(&mut prefetch, SHORTEST_REST / 2));
        assert!(review(&mut prefetch, SHORTEST_REST));
    }
}

//! The consumer's declaration as the dispatcher applies it: which events the consumer gets, and with which retry and
//! fairness options.
//!
//! The event types come from the declaration in the database, as does the number of attempts for workers that do not
//! specify one. Whether tenants are served round-robin comes from the running workers. This is the only component that
//! lets an event leave the keyed scheduler (`lanes`, the events in memory) without taking effect.
//!
//! The declaration is reread periodically, with `begin_refresh` and `finish_refresh`. Each read updates the type
//! filter, the backfills (which deliver earlier events of a type), the shelf (backfilled events that are set aside
//! while they have no handler), and the skips (events that an operator discards).

mod backfills;
mod checks;
mod shelf;
mod skips;
mod type_filter;

use std::collections::BTreeSet;
use std::sync::Arc;

use waljet_engine::database::{CoverageChange, Declaration, Subscription};
use waljet_engine::rules::{KeyedScheduler, QueueId};

pub(crate) use self::backfills::Backfills;
use self::shelf::Shelf;
use self::skips::Skips;
use self::type_filter::TypeFilter;
use super::clock::{Clock, Tick};
use super::handler::HandlerSpec;
use super::workers::Workers;

/// The minimum number of ticks between two reads of the declaration while no event waits or runs.
const IDLE_REFRESH_TICKS: Tick = 3;

/// What the workers of a consumer have asked for.
#[derive(Debug)]
pub(super) struct DeclarationState<M> {
    pub(super) type_filter: TypeFilter<M>,
    pub(super) shelf: Shelf,
    skips: Skips,
    pub(super) backfills: Backfills<M>,
    /// The types already reported as declared later than some of their events, so that each is reported only once.
    reported_late_types: BTreeSet<String>,
    /// Whether a worker whose types are all declared has sent a request. Until then, no event is filtered out.
    has_seen_declared_worker: bool,
    /// Whether a worker has asked for `fair`.
    is_fair: bool,
    /// Whether tenants are served round-robin, because of `fair` or a per-tenant limit.
    is_by_tenant: bool,
}

/// Which events the consumer gets.
impl<M> DeclarationState<M> {
    pub(super) fn new(lanes: &mut KeyedScheduler<M>, Declaration { subscription, attempts, .. }: &Declaration) -> Self {
        lanes.limits.retries.attempts = *attempts;
        let mut type_filter = TypeFilter::new(subscription.clone(), Vec::new(), lanes.done_to().sequence);
        let mut backfills = Backfills::new();
        let barriers = backfills.follow(lanes, &type_filter, subscription, 0);
        type_filter.apply_subscription(lanes, subscription.clone(), barriers);
        Self {
            type_filter,
            backfills,
            shelf: Shelf::inherit(lanes, subscription),
            skips: Skips::new(subscription.skips.clone()),
            reported_late_types: BTreeSet::new(),
            has_seen_declared_worker: false,
            is_fair: false,
            is_by_tenant: false,
        }
    }

    pub(super) fn subscription(&self) -> &Arc<Subscription> {
        self.type_filter.subscription()
    }

    /// Returns the declared types and patterns.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &String> {
        self.subscription().patterns()
    }

    /// Returns whether the consumer gets new events of this type.
    pub(super) fn includes(&self, kind: &str) -> bool {
        self.type_filter.has_type_for(kind)
    }

    /// Returns whether all types of these handlers are declared.
    pub(super) fn has_declared(&self, handlers: &[HandlerSpec]) -> bool {
        handlers.iter().flat_map(|handler| &handler.types).all(|pattern| self.has_pattern(pattern))
    }

    /// Returns whether a pattern with exactly this text is declared.
    pub(super) fn has_pattern(&self, pattern: &str) -> bool {
        self.type_filter.has_pattern(pattern)
    }

    /// Records that a worker with these handlers has sent a request.
    pub(super) fn note_worker(&mut self, handlers: &[HandlerSpec]) {
        self.has_seen_declared_worker = self.has_seen_declared_worker || self.has_declared(handlers);
    }

    /// Notices which backfills have lost their handlers, or have them again.
    pub(super) fn review_shelf(&mut self, lanes: &KeyedScheduler<M>, workers: &Workers, tick: Tick) {
        self.shelf.review(lanes, self.type_filter.subscription(), workers, tick);
    }

    /// Returns the next database change for the backfills. Afterwards, call [`DeclarationState::finish_refresh`].
    pub(super) fn next_change(&mut self, lanes: &KeyedScheduler<M>, tick: Tick) -> Option<CoverageChange<M>> {
        let shelving = self.shelf.begin(self.type_filter.subscription(), tick).map(CoverageChange::Shelve);
        shelving.or_else(|| self.backfills.next_change(lanes, &self.shelf.unserved, tick))
    }

    /// Acknowledges the last skip if no write of events is pending, which lets `waljet consumers skip` proceed.
    pub(super) fn confirm_skips(&mut self, lanes: &KeyedScheduler<M>) {
        self.skips.confirm(lanes);
    }

    /// Returns the id of the last skip for which `waljet consumers skip` can proceed, or 0.
    pub(super) fn last_skip(&self) -> i64 {
        self.skips.followed()
    }

    /// Returns whether the declaration has to be read now. If so, pass it to [`DeclarationState::finish_refresh`].
    ///
    /// `may_have_changed` says whether the supervisor has seen a change since the last read. That notification lags
    /// slightly, so only an idle consumer relies on it.
    pub(super) fn begin_refresh(
        &mut self,
        lanes: &KeyedScheduler<M>,
        ticks_since: Tick,
        may_have_changed: bool,
    ) -> bool {
        // While events wait or run, an operator's pause and its end are noticed within a tick.
        let is_idle = self.type_filter.is_empty() && lanes.running() + lanes.ready_lanes() == 0;
        let is_urgent = self.has_seen_declared_worker && self.type_filter.is_urgent(lanes);
        let is_due = if is_idle { may_have_changed && ticks_since >= IDLE_REFRESH_TICKS } else { ticks_since >= 1 };
        let is_needed = is_urgent || is_due;
        // This read may filter out the events buffered so far, but only once a worker has made contact. Until then, a
        // restored database may still lack that worker's types.
        if is_needed && self.has_seen_declared_worker {
            self.type_filter.begin_refresh();
        }
        is_needed
    }

    /// Applies a freshly read declaration. Returns the types whose older events are skipped, each type only once.
    pub(super) fn finish_refresh(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        declaration: Declaration,
        clock: Clock,
    ) -> Vec<String> {
        let Declaration { subscription, attempts, moved_keys, .. } = declaration;
        lanes.limits.retries.attempts = attempts;
        // If an operator has dropped a type, wake the events that wait for a handler, so that its events are discarded.
        let is_dropped = |known| subscription.patterns().all(|pattern| pattern != known);
        if self.patterns().ne(subscription.patterns()) && self.patterns().any(is_dropped) {
            lanes.schedule().wake();
        }
        self.shelf.finish(lanes, &moved_keys, clock.tick);
        self.backfills.adopt(moved_keys);
        // The backfills go first: their barriers tell the type filter which events must wait for earlier ones.
        let barriers = self.backfills.follow(lanes, &self.type_filter, &subscription, clock.tick);
        self.backfills.update_lanes(lanes, clock);
        let late = self.type_filter.apply_subscription(lanes, subscription.clone(), barriers);
        self.skips.follow(lanes, subscription.skips.clone());
        self.skips.confirm(lanes);
        // `insert` returns false for a pattern that was already reported.
        late.into_iter().filter(|pattern| self.reported_late_types.insert(pattern.clone())).collect()
    }

    /// Discards the ready events of a queue if an operator has dropped its type.
    pub(super) fn discard_if_dropped(&self, lanes: &mut KeyedScheduler<M>, queue: &QueueId) {
        if self.includes(&queue.kind) {
            return;
        }
        let keys: Vec<_> = lanes.schedule().ready_lanes_of(queue, |_| true).cloned().collect();
        keys.iter().for_each(|key| lanes.discard_first(key));
    }

    /// Panics if the counters of the undecided events are wrong.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self) {
        self.type_filter.check_invariants();
    }
}

/// Fairness between tenants.
impl<M> DeclarationState<M> {
    pub(super) fn is_fair(&self) -> bool {
        self.is_fair
    }

    pub(super) fn is_by_tenant(&self) -> bool {
        self.is_by_tenant
    }

    /// Keeps the previous owner's round-robin between tenants until a worker reports its options.
    pub(super) fn inherit_tenant_fairness(&mut self) {
        self.is_by_tenant = true;
    }

    /// Combines the options of all running workers.
    pub(super) fn apply_worker_changes(&mut self, workers: &Workers, has_limit_per_tenant: bool) {
        // Without workers, keep the last options: the next worker most likely has the same ones.
        if !workers.any_runs() {
            return;
        }
        self.is_fair = workers.options().any(|options| options.is_fair);
        self.is_by_tenant = self.is_fair || has_limit_per_tenant;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backfill::EarlierEvent;
    use waljet_engine::database::{Backfill, TypeRange, TypeState};
    use waljet_engine::rules::{Arrived, Opened, Position, Retries, SchedulerLimits, Time};

    const START: Clock = Clock { now: Time::ZERO, tick: 0 };

    fn types(patterns: &[&str]) -> Declaration {
        Declaration { subscription: Subscription::of_types(patterns.iter().copied()).into(), ..Declaration::default() }
    }

    /// Returns a consumer of `order.*` that has read one event of the type `user.created`.
    fn with_undecided_event() -> (DeclarationState<()>, KeyedScheduler<()>) {
        let mut lanes = KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()));
        let mut declared = DeclarationState::new(&mut lanes, &types(&["order.*"]));
        let arrived = Arrived {
            position: Position::new(1, 0),
            id: "1".into(),
            key: "user".into(),
            short_key: None,
            kind: "user.created".into(),
            tenant: None,
            ignored: false,
            size: 1,
            message: Arc::new(()),
        };
        declared.type_filter.read(&mut lanes, arrived, 0.into());
        (declared, lanes)
    }

    /// The declaration is reread twice. Only the second read, after a worker's request, filters the event out.
    #[test]
    fn an_event_is_passed_over_only_after_a_worker_has_come() {
        let (mut declared, mut lanes) = with_undecided_event();
        for expected_position in [0, 1] {
            assert!(declared.begin_refresh(&lanes, 1, false));
            declared.finish_refresh(&mut lanes, types(&["order.*"]), START);
            assert_eq!(lanes.done_to().sequence, expected_position);
            declared.note_worker(&[]);
        }
    }

    /// The reread declaration has the event's type, so the event enters its lane, and the position stays before it.
    #[test]
    fn an_event_counts_if_its_type_is_declared_while_it_is_undecided() {
        let (mut declared, mut lanes) = with_undecided_event();
        declared.note_worker(&[]);
        assert!(declared.begin_refresh(&lanes, 1, false));
        declared.finish_refresh(&mut lanes, types(&["order.*", "user.*"]), START);
        assert_eq!((lanes.done_to().sequence, lanes.ready_lanes()), (0, 1));
    }

    /// The relay is behind, so the first event of `user.*` arrives after the check of that type. It and a newer event
    /// wait for another check, which is not repeated.
    #[test]
    fn an_event_that_the_check_has_missed_is_not_passed_over_without_another_one() {
        let declaration = |needs_check| {
            let mut subscription = Subscription::of_types(["order.*"]);
            subscription.types.push(TypeState { needs_check, may_backfill: true, ..TypeState::new("user.*", Some(2)) });
            Declaration { subscription: subscription.into(), ..Declaration::default() }
        };
        let mut lanes = KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()));
        let mut declared = DeclarationState::new(&mut lanes, &declaration(false));
        declared.note_worker(&[]);
        for EarlierEvent { arrived, time } in [1, 2].map(|at| EarlierEvent::of_kind("user.created", at)) {
            declared.type_filter.read(&mut lanes, arrived, time);
        }
        // Returns the position, the lanes with events, and whether another check is requested.
        let mut refresh = |needs_check| {
            declared.begin_refresh(&lanes, 1, true);
            declared.finish_refresh(&mut lanes, declaration(needs_check), START);
            let is_repeated = matches!(declared.next_change(&lanes, 0), Some(CoverageChange::CheckAgain(_)));
            (lanes.done_to().sequence, lanes.ready_lanes(), is_repeated)
        };
        assert_eq!(
            [false, true, false, false].map(&mut refresh),
            [(0, 0, true), (0, 0, false), (0, 0, false), (1, 1, false)]
        );
    }

    /// Event 1 is filtered out. Then its type appears, with a start time before the event. The backfill has to search
    /// up to sequence 1, and must not assume that the start time covered that event.
    #[test]
    fn a_backfill_includes_what_was_passed_over_between_the_time_of_a_declaration_and_its_commit() {
        let (mut declared, mut lanes) = with_undecided_event();
        declared.note_worker(&[]);
        declared.begin_refresh(&lanes, 1, false);
        declared.finish_refresh(&mut lanes, types(&["order.*"]), START);

        let backfill = Some(Backfill { wanted: TypeRange::new("user.*", None), ..Backfill::default() });
        let added = TypeState { backfill, ..TypeState::new("user.*", Some(-1)) };
        let subscription = Subscription { types: vec![added], ..Subscription::default() }.into();
        declared.finish_refresh(&mut lanes, Declaration { subscription, ..Declaration::default() }, START);
        let Some(CoverageChange::Backfills { new, .. }) = declared.next_change(&lanes, 0) else { panic!() };
        assert_eq!((new[0].after, new[0].to, new[0].except[0].known_after), (0, Some(1), Some(1)));
    }
}

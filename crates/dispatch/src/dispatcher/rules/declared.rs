//! Which events count for the consumer, and on what terms they are tried.
//!
//! The types come from the declaration in the database, and so do the attempts of workers that name none. Whether
//! tenants take turns comes from the running workers. This is the only part that lets an event leave the flow without
//! an effect.

mod backfills;
mod intake;
mod shelf;
mod skips;

use std::collections::BTreeSet;
use std::sync::Arc;

use waljet_engine::database::{CoverageChange, Declaration, Subscription};
use waljet_engine::rules::{Flow, Queue};

pub(crate) use self::backfills::Backfills;
use self::intake::Intake;
use self::shelf::Shelf;
use self::skips::Skips;
use super::clock::{Beat, Clock};
use super::handler::Handler;
use super::workers::Workers;

/// The fewest beats between two readings of the declaration while no event waits or runs.
const IDLE_BEATS: Beat = 3;

/// What the workers of a consumer have asked for.
#[derive(Debug)]
pub(super) struct Declared<M> {
    pub(super) intake: Intake<M>,
    pub(super) shelf: Shelf,
    skips: Skips,
    pub(super) backfills: Backfills<M>,
    /// The types that were reported as declared after some of their events.
    late_types: BTreeSet<String>,
    /// Whether a worker has asked whose types the database has. Until then, no event is passed over.
    has_met_worker: bool,
    /// Whether a worker has asked for `fair`.
    is_fair: bool,
    /// Whether tenants take turns, because of `fair` or of a limit for each tenant.
    is_by_tenant: bool,
}

/// Which events count.
impl<M> Declared<M> {
    pub(super) fn new(flow: &mut Flow<M>, Declaration { subscription, attempts, .. }: &Declaration) -> Self {
        flow.limits.retries.attempts = *attempts;
        let mut intake = Intake::new(subscription.clone(), Vec::new(), flow.done_to().sequence);
        let mut backfills = Backfills::new();
        let holds = backfills.follow(flow, &intake, subscription, 0);
        intake.decide(flow, subscription.clone(), holds);
        Self {
            intake,
            backfills,
            shelf: Shelf::inherit(flow, subscription),
            skips: Skips::new(subscription.skips.clone()),
            late_types: BTreeSet::new(),
            has_met_worker: false,
            is_fair: false,
            is_by_tenant: false,
        }
    }

    pub(super) fn subscription(&self) -> &Arc<Subscription> {
        self.intake.subscription()
    }

    /// Returns the declared types and patterns.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &String> {
        self.subscription().patterns()
    }

    /// Returns whether new events of this type count.
    pub(super) fn includes(&self, kind: &str) -> bool {
        self.intake.has_type_for(kind)
    }

    /// Returns whether all types of these handlers are declared.
    pub(super) fn knows(&self, handlers: &[Handler]) -> bool {
        handlers.iter().flat_map(|handler| &handler.types).all(|pattern| self.has_pattern(pattern))
    }

    /// Returns whether a pattern with exactly this text is declared.
    pub(super) fn has_pattern(&self, pattern: &str) -> bool {
        self.intake.has_pattern(pattern)
    }

    /// A worker with these handlers has sent a request.
    pub(super) fn meet_worker(&mut self, handlers: &[Handler]) {
        self.has_met_worker = self.has_met_worker || self.knows(handlers);
    }

    /// Notices which backfills have lost their handlers, or have them again.
    pub(super) fn review_shelf(&mut self, flow: &Flow<M>, workers: &Workers, beat: Beat) {
        self.shelf.review(flow, self.intake.subscription(), workers, beat);
    }

    /// Returns what the database has to do for the backfills. Answer with [`Declared::finish_reading`].
    pub(super) fn next_change(&mut self, flow: &Flow<M>, beat: Beat) -> Option<CoverageChange<M>> {
        let shelving = self.shelf.begin(self.intake.subscription(), beat).map(CoverageChange::Shelve);
        shelving.or_else(|| self.backfills.next_change(flow, &self.shelf.unserved, beat))
    }

    /// Notes whether the command that skips can go on.
    pub(super) fn confirm_skips(&mut self, flow: &Flow<M>) {
        self.skips.confirm(flow);
    }

    /// Returns the id of the last skip with which the command can go on, or 0.
    pub(super) fn last_skip(&self) -> i64 {
        self.skips.followed()
    }

    /// Returns whether the declaration has to be read now. If so, answer with [`Declared::finish_reading`].
    ///
    /// `may_have_changed` is what the supervisor has seen since the last reading. That news comes a moment late, so
    /// only an idle consumer relies on it.
    pub(super) fn begin_reading(&mut self, flow: &Flow<M>, beats_since: Beat, may_have_changed: bool) -> bool {
        // While events wait or run, an operator's pause and its end are noticed within a beat.
        let is_idle = self.intake.is_empty() && flow.running() + flow.ready_lanes() == 0;
        let is_urgent = self.has_met_worker && self.intake.is_urgent(flow);
        let is_due = if is_idle { may_have_changed && beats_since >= IDLE_BEATS } else { beats_since >= 1 };
        let is_needed = is_urgent || is_due;
        if is_needed && self.has_met_worker {
            self.intake.ask();
        }
        is_needed
    }

    /// Takes the declaration. Returns the types whose older events are skipped, each only once.
    pub(super) fn finish_reading(&mut self, flow: &mut Flow<M>, declaration: Declaration, clock: Clock) -> Vec<String> {
        let Declaration { subscription, attempts, moved_keys, .. } = declaration;
        flow.limits.retries.attempts = attempts;
        // Events of a dropped type must not wait for a worker any more.
        let is_dropped = |known| subscription.patterns().all(|pattern| pattern != known);
        if self.patterns().ne(subscription.patterns()) && self.patterns().any(is_dropped) {
            flow.schedule().wake();
        }
        self.shelf.finish(flow, &moved_keys, clock.beat);
        self.backfills.adopt(moved_keys);
        let holds = self.backfills.follow(flow, &self.intake, &subscription, clock.beat);
        self.backfills.update_flow(flow, clock);
        let late = self.intake.decide(flow, subscription.clone(), holds);
        self.skips.follow(flow, subscription.skips.clone());
        self.skips.confirm(flow);
        late.into_iter().filter(|pattern| self.late_types.insert(pattern.clone())).collect()
    }

    /// Gives up the ready events of a queue if an operator has dropped its type.
    pub(super) fn discard_if_dropped(&self, flow: &mut Flow<M>, queue: &Queue) {
        if self.includes(&queue.kind) {
            return;
        }
        let keys: Vec<_> = flow.schedule().ready_lanes_of(queue, |_| true).cloned().collect();
        keys.iter().for_each(|key| flow.discard_first(key));
    }

    /// Panics if the counters of the undecided events are wrong.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self) {
        self.intake.check_invariants();
    }
}

/// On what terms they are tried.
impl<M> Declared<M> {
    pub(super) fn is_fair(&self) -> bool {
        self.is_fair
    }

    pub(super) fn is_by_tenant(&self) -> bool {
        self.is_by_tenant
    }

    /// The last dispatcher has let tenants take turns. That holds until a worker says otherwise.
    pub(super) fn inherit_turns_by_tenant(&mut self) {
        self.is_by_tenant = true;
    }

    /// Takes what the running workers ask for together.
    pub(super) fn follow_workers(&mut self, workers: &Workers, has_limit_per_tenant: bool) {
        // Without a worker, the last terms stay, since the next one most likely has the same.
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
    use waljet_engine::database::{Backfill, TypeRange, TypeState};
    use waljet_engine::rules::{Arrived, Limits, Opened, Position, Retries, Time};

    const START: Clock = Clock { now: Time::ZERO, beat: 0 };

    fn types(patterns: &[&str]) -> Declaration {
        Declaration { subscription: Subscription::of_types(patterns.iter().copied()).into(), ..Declaration::default() }
    }

    /// Returns a consumer of `order.*` that has read one event of the type `user.created`.
    fn with_undecided_event() -> (Declared<()>, Flow<()>) {
        let mut flow = Flow::new(Opened::default(), Limits::new(usize::MAX, Retries::default()));
        let mut declared = Declared::new(&mut flow, &types(&["order.*"]));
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
        declared.intake.read(&mut flow, arrived, 0.into());
        (declared, flow)
    }

    #[test]
    fn an_event_is_passed_over_only_after_a_worker_has_come() {
        let (mut declared, mut flow) = with_undecided_event();
        for expected_position in [0, 1] {
            assert!(declared.begin_reading(&flow, 1, false));
            declared.finish_reading(&mut flow, types(&["order.*"]), START);
            assert_eq!(flow.done_to().sequence, expected_position);
            declared.meet_worker(&[]);
        }
    }

    #[test]
    fn an_event_counts_if_its_type_is_declared_while_it_is_undecided() {
        let (mut declared, mut flow) = with_undecided_event();
        declared.meet_worker(&[]);
        assert!(declared.begin_reading(&flow, 1, false));
        declared.finish_reading(&mut flow, types(&["order.*", "user.*"]), START);
        assert_eq!((flow.done_to().sequence, flow.ready_lanes()), (0, 1));
    }

    #[test]
    fn a_backfill_includes_what_was_passed_over_between_the_time_of_a_declaration_and_its_commit() {
        let (mut declared, mut flow) = with_undecided_event();
        declared.meet_worker(&[]);
        declared.begin_reading(&flow, 1, false);
        declared.finish_reading(&mut flow, types(&["order.*"]), START);

        let backfill = Some(Backfill { wanted: TypeRange::new("user.*", None), ..Backfill::default() });
        let added = TypeState { backfill, ..TypeState::new("user.*", Some(-1)) };
        let subscription = Subscription { types: vec![added], ..Subscription::default() }.into();
        declared.finish_reading(&mut flow, Declaration { subscription, ..Declaration::default() }, START);
        let Some(CoverageChange::Backfills { new, .. }) = declared.next_change(&flow, 0) else { panic!() };
        assert_eq!((new[0].after, new[0].to, new[0].except[0].known_after), (0, Some(1), Some(1)));
    }
}

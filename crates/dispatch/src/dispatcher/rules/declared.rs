//! Which events count for the consumer, and on what terms they are tried.
//!
//! The types come from the declaration in the database, and so do the attempts of workers that name none. Whether
//! tenants take turns comes from the running workers. This is the only part that lets an event leave the flow without
//! an effect.

mod backfills;
mod intake;
mod skips;

use std::collections::BTreeSet;

use waljet_engine::database::{Coverage, DeclaredType, Skip};
use waljet_engine::rules::{Arrived, Flow, Queue, Read};

pub(crate) use self::backfills::Backfills;
use self::intake::Intake;
use self::skips::Skips;
use super::clock::{Beat, Clock};
use super::handler::Handler;
use super::workers::Workers;

/// The fewest beats between two readings of the declaration while no event waits or runs.
const IDLE_BEATS: Beat = 3;

/// The declared types, and what they cover.
type Types = (Vec<DeclaredType>, Option<Coverage>);

/// What the workers of a consumer have asked for.
#[derive(Debug)]
pub(super) struct Declared<M> {
    intake: Intake<M>,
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
    pub(super) fn new(flow: &mut Flow<M>, (types, coverage): Types, attempts: u32) -> Self {
        flow.limits.retries.attempts = attempts;
        let mut intake = Intake::new(types.clone(), Vec::new(), flow.done_to().sequence);
        let mut backfills = Backfills::new();
        let holds = backfills.follow((flow, &intake), (&types, coverage), 0);
        intake.decide(flow, types, holds);
        Self {
            intake,
            backfills,
            skips: Skips::new(Vec::new()),
            late_types: BTreeSet::new(),
            has_met_worker: false,
            is_fair: false,
            is_by_tenant: false,
        }
    }

    /// Adds what operators have skipped before this owner has read anything.
    pub(super) fn with_skips(self, skips: Vec<Skip>) -> Self {
        Self { skips: Skips::new(skips), ..self }
    }

    pub(super) fn types(&self) -> &[DeclaredType] {
        self.intake.types()
    }

    /// Returns the declared types and patterns.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &String> {
        self.intake.types().iter().map(|declared| &declared.pattern)
    }

    /// Returns whether an event of this type counts if it was committed at this time.
    pub(super) fn wants(&self, kind: &str, committed: i64) -> bool {
        self.intake.is_wanted(kind, committed)
    }

    /// Returns whether new events of this type count.
    pub(super) fn includes(&self, kind: &str) -> bool {
        self.wants(kind, i64::MAX)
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

    /// Returns whether so many events are undecided that no further one should be read.
    pub(super) fn is_full(&self) -> bool {
        self.intake.is_full()
    }

    /// Takes a message from the stream, with the time of its event's commit.
    pub(super) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: i64) -> Read {
        let Arrived { position, kind, tenant, .. } = &arrived;
        let skipped = self.skips.history_of(position.sequence, kind, tenant.as_deref(), committed);
        let Some(history) = skipped.filter(|_| self.wants(kind, committed)) else {
            return self.intake.read(flow, arrived, committed);
        };
        let read = flow.admit(&arrived);
        if read == Read::New {
            flow.skip(arrived, history);
        }
        read
    }

    /// Takes what operators have skipped.
    pub(super) fn follow_skips(&mut self, flow: &mut Flow<M>, skips: Vec<Skip>) {
        self.skips.follow(flow, skips);
        self.confirm_skips(flow);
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
    pub(super) fn finish_reading(
        &mut self,
        flow: &mut Flow<M>,
        (types, coverage): Types,
        attempts: u32,
        clock: Clock,
    ) -> Vec<String> {
        flow.limits.retries.attempts = attempts;
        // Events of a dropped type must not wait for a worker any more.
        if self.types() != types && self.types().iter().any(|known| !types.contains(known)) {
            flow.schedule().wake();
        }
        let holds = self.backfills.follow((flow, &self.intake), (&types, coverage), clock.beat);
        self.backfills.update_flow(flow, clock);
        let late = self.intake.decide(flow, types, holds);
        late.into_iter().filter(|pattern| self.late_types.insert(pattern.clone())).collect()
    }

    /// Returns a type that may or may not count for an event that was read.
    pub(super) fn unsure_type(&self) -> Option<&DeclaredType> {
        self.intake.unsure_type()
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
    use std::sync::Arc;

    use super::*;
    use waljet_engine::database::{Backfill, CoverageChange, TypeRange, TypeState};
    use waljet_engine::rules::{Limits, Opened, Position, Retries, Time};

    const START: Clock = Clock { now: Time::ZERO, beat: 0 };

    fn types(patterns: &[&str]) -> Types {
        (patterns.iter().map(|pattern| DeclaredType::new(*pattern, None)).collect(), None)
    }

    /// Returns a consumer of `order.*` that has read one event of the type `user.created`.
    fn with_undecided_event() -> (Declared<()>, Flow<()>) {
        let mut flow = Flow::new(Opened::default(), Limits::new(usize::MAX, Retries::default()));
        let mut declared = Declared::new(&mut flow, types(&["order.*"]), 3);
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
        declared.read(&mut flow, arrived, 0);
        (declared, flow)
    }

    #[test]
    fn an_event_is_passed_over_only_after_a_worker_has_come() {
        let (mut declared, mut flow) = with_undecided_event();
        for expected_position in [0, 1] {
            assert!(declared.begin_reading(&flow, 1, false));
            declared.finish_reading(&mut flow, types(&["order.*"]), 3, START);
            assert_eq!(flow.done_to().sequence, expected_position);
            declared.meet_worker(&[]);
        }
    }

    #[test]
    fn an_event_counts_if_its_type_is_declared_while_it_is_undecided() {
        let (mut declared, mut flow) = with_undecided_event();
        declared.meet_worker(&[]);
        assert!(declared.begin_reading(&flow, 1, false));
        declared.finish_reading(&mut flow, types(&["order.*", "user.*"]), 3, START);
        assert_eq!((flow.done_to().sequence, flow.ready_lanes()), (0, 1));
    }

    #[test]
    fn a_backfill_includes_what_was_passed_over_between_the_time_of_a_declaration_and_its_commit() {
        let (mut declared, mut flow) = with_undecided_event();
        declared.meet_worker(&[]);
        declared.begin_reading(&flow, 1, false);
        declared.finish_reading(&mut flow, types(&["order.*"]), 3, START);

        let backfill = Some(Backfill { wanted: TypeRange::new("user.*", None), ..Backfill::default() });
        let added = TypeState { range: TypeRange::new("user.*", Some(-1)), backfill, needs_check: true };
        let coverage = Coverage { types: vec![added], ..Coverage::default() };
        declared.finish_reading(&mut flow, (vec![DeclaredType::new("user.*", Some(-1))], Some(coverage)), 3, START);
        let Some(CoverageChange::Backfills { new, .. }) = declared.backfills.next_change(&flow, 0) else { panic!() };
        assert_eq!((new[0].after, new[0].to, new[0].except[0].known_after), (0, Some(1), Some(1)));
    }
}

//! Detects skipped events: those that a release published with a new type before any worker declared that type.
//!
//! The check scans the hour before each new declaration for events that the consumer has filtered out, or would. It
//! then ignores the types that also have older events: a handler for a long-existing type skips events too, but its
//! author expects that.
//!
//! The events of a new type get a backfill, unless they may have taken effect already. That is so if another consumer
//! knows their type, because the handler may have moved. An operator then decides, with `waljet consumers backfill`.

use std::collections::BTreeMap;
use std::sync::Arc;

use waljet_engine::database::{Backfill, CheckedType, SkippedEvents, Subscription, TypeRange, TypeState};
use waljet_fault::Fault;
use waljet_stream::reader::Stream;

use super::scan::Scan;
use super::search::EarlierEvent;

/// The maximum number of types that are tracked. There can be many, because a type may contain an id.
const MAX_TYPES: usize = 1_000;

/// The check of all types that need one. It does no I/O, so the simulation can run it.
pub(crate) struct SkippedCheck<'a> {
    subscription: &'a Subscription,
    patterns: Vec<PatternCheck<'a>>,
}

struct PatternCheck<'a> {
    declared: &'a TypeState,
    /// The events from shortly before the declaration on.
    recent: Option<TypeRange>,
    /// The event types that have skipped events, and no older ones that were filtered out.
    kinds: BTreeMap<Arc<str>, SkippedKind>,
    /// The commit time of the last skipped event whose type another consumer knows.
    last_shared: Option<i64>,
}

struct SkippedKind {
    /// The commit time of its first skipped event.
    first: i64,
    /// Whether it has no older events at all. It has some if the consumer got it before, and has dropped it.
    is_new: bool,
}

impl<'a> SkippedCheck<'a> {
    pub(crate) fn new(subscription: &'a Subscription) -> Self {
        let unchecked = subscription.types.iter().filter(|own| own.needs_check && own.backfill.is_none());
        let check = |declared: &'a TypeState| PatternCheck {
            declared,
            recent: subscription.recent_window(&declared.range),
            kinds: BTreeMap::new(),
            last_shared: None,
        };
        Self { subscription, patterns: unchecked.map(check).collect() }
    }

    /// Examines an event in the first pass, which finds the skipped events.
    pub(crate) fn read_recent<M>(&mut self, event: &EarlierEvent<M>) {
        if !event.is_too_old_for(self.subscription) {
            return;
        }
        let (kind, at) = (&event.arrived.kind, event.time.at);
        for check in self.patterns.iter_mut().filter(|check| check.is_recent(event)) {
            if self.subscription.is_shared(kind) {
                check.last_shared = check.last_shared.max(Some(at));
            }
            if check.kinds.len() < MAX_TYPES {
                let known = check.kinds.entry(kind.clone()).or_insert(SkippedKind { first: at, is_new: true });
                known.first = known.first.min(at);
            }
        }
    }

    /// Examines an event in the second pass, which finds the types that are not new.
    pub(crate) fn read_older<M>(&mut self, event: &EarlierEvent<M>) {
        let kind = &event.arrived.kind;
        for check in self.patterns.iter_mut().filter(|check| !event.arrived.ignored && !check.is_recent(event)) {
            let Some(known) = check.kinds.get_mut(kind) else { continue };
            known.is_new = false;
            if event.is_too_old_for(self.subscription) {
                check.kinds.remove(kind);
            }
        }
    }

    /// Returns the result for each pattern.
    pub(crate) fn finish(self) -> Vec<CheckedType> {
        self.patterns.iter().map(|check| check.result(self.subscription.recorded_since)).collect()
    }

    /// Returns the patterns that still seem to have skipped events.
    fn with_skipped_events(&self) -> impl Iterator<Item = &String> {
        self.patterns.iter().filter(|check| !check.kinds.is_empty()).map(|check| &check.declared.range.pattern)
    }
}

impl PatternCheck<'_> {
    fn is_recent<M>(&self, event: &EarlierEvent<M>) -> bool {
        self.recent.as_ref().is_some_and(|range| range.covers(&event.facts()))
    }

    fn result(&self, recorded_since: Option<i64>) -> CheckedType {
        let pattern = &self.declared.range.pattern;
        let mut result = CheckedType { pattern: pattern.clone(), ..CheckedType::default() };
        let Some(since) = self.kinds.values().map(|kind| kind.first).min() else { return result };
        // Dropped types are recorded only from `recorded_since`. One of them may have covered an earlier event.
        let is_in_doubt = recorded_since > Some(since);
        // A backfill delivers all events of the pattern from that time on, so none of them may be shared.
        let is_safe = !is_in_doubt && self.last_shared < Some(since) && self.kinds.values().all(|kind| kind.is_new);
        if is_safe && self.declared.may_backfill {
            let wanted = TypeRange::new(pattern, Some(since));
            result.backfill =
                Some(Backfill { wanted, holds_new_events: true, is_automatic: true, ..Backfill::default() });
        } else {
            result.skipped = Some(SkippedEvents { since, is_in_doubt });
        }
        result
    }
}

/// Checks the declared patterns that need it.
pub(crate) async fn find_skipped(stream: &Stream, subscription: &Subscription) -> Result<Vec<CheckedType>, Fault> {
    let mut check = SkippedCheck::new(subscription);
    let recent: Vec<_> = check.patterns.iter().filter_map(|check| check.recent.clone()).collect();
    if recent.is_empty() {
        return Ok(check.finish());
    }
    let sequences = 0..stream.last().await?.sequence;
    let mut scan = Scan::open(stream, subscription, &recent, sequences.clone()).await?;
    while let Some(events) = scan.next().await? {
        events.iter().for_each(|event| check.read_recent(event));
    }
    // Ruling out old types reads the whole stream, so do it only if something was skipped. A release that deploys its
    // workers before its publishers never gets here.
    let all_times: Vec<_> = check.with_skipped_events().map(|pattern| TypeRange::new(pattern, None)).collect();
    if !all_times.is_empty() {
        let mut scan = Scan::open(stream, subscription, &all_times, sequences).await?;
        while check.with_skipped_events().count() > 0
            && let Some(events) = scan.next().await?
        {
            events.iter().for_each(|event| check.read_older(event));
        }
    }
    Ok(check.finish())
}

#[cfg(test)]
mod tests {
    use waljet_engine::database::RECENT_MICROS;

    use super::*;

    const DECLARED: i64 = 10 * RECENT_MICROS;
    const OLD: i64 = DECLARED - RECENT_MICROS - 1;

    /// Returns what happens to `order.*`, which was added to a consumer that `change` describes further.
    fn outcome(events: &[(&str, i64)], change: impl FnOnce(&mut Subscription)) -> (&'static str, Option<i64>) {
        let added = TypeState { needs_check: true, may_backfill: true, ..TypeState::new("order.*", Some(DECLARED)) };
        let mut subscription = Subscription::of_types(["user.created"]);
        subscription.types.push(added);
        change(&mut subscription);
        let events: Vec<_> = events.iter().map(|(kind, at)| EarlierEvent::of_kind(kind, *at)).collect();
        let mut check = SkippedCheck::new(&subscription);
        events.iter().for_each(|event| check.read_recent(event));
        events.iter().for_each(|event| check.read_older(event));
        match check.finish().pop().unwrap() {
            CheckedType { backfill: Some(backfill), skipped: None, .. } => ("backfill", backfill.wanted.since),
            CheckedType { skipped: Some(skipped), .. } => ("ask", Some(skipped.since)),
            _ => ("nothing", None),
        }
    }

    #[test]
    fn only_a_new_type_that_no_handler_can_have_processed_is_backfilled() {
        let (earlier, first) = (DECLARED - 9, DECLARED - 5);
        let (backfill, ask, nothing) = (("backfill", Some(first)), ("ask", Some(first)), ("nothing", None));
        let new = [("order.paid", first), ("order.paid", DECLARED - 1)];
        let old = [("order.paid", OLD), ("order.paid", first)];
        let mixed = [("order.sent", OLD), ("order.sent", earlier), ("order.paid", first)];
        let shares = |pattern: &'static str| move |own: &mut Subscription| own.of_others.push(pattern.into());

        assert_eq!(outcome(&new, |_| {}), backfill);
        assert_eq!(outcome(&old, |_| {}), nothing);
        assert_eq!(outcome(&[("order.paid", DECLARED)], |_| {}), nothing);
        assert_eq!(outcome(&mixed, shares("order.sent")), backfill);
        assert_eq!(outcome(&[mixed[0], mixed[2], ("order.sent", first + 1)], shares("order.sent")), ask);
        assert_eq!(outcome(&new, shares("*.paid")), ask);
        assert_eq!(outcome(&new, |own| own.recorded_since = Some(first + 1)), ask);
        assert_eq!(outcome(&new, |own| own.types[1].may_backfill = false), ask);
        // The consumer began with `start="new"` between the two events.
        assert_eq!(outcome(&new, |own| own.types[0].range.since = Some(first + 1)), nothing);
        let dropped =
            TypeRange { dropped_at: Some(OLD), noticed: Some((OLD, 0)), ..TypeRange::new("order.paid", None) };
        assert_eq!(outcome(&old, |own| own.former_types.push(dropped)), ask);
    }
}

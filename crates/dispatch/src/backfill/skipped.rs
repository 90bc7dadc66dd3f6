//! Detects skipped events: those that a release published with a new type before any worker declared that type.
//!
//! The check scans the hour before each new declaration for events that the consumer filtered out. It then ignores the
//! types that also have older events: a handler for a long-existing type skips events too, but its author expects that.
//!
//! A type's *start time* is the time from which the consumer gets its events. The result lets an operator deliver the
//! skipped events with `waljet consumers backfill`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use waljet_engine::database::{SkippedEvents, Subscription, TypeRange};
use waljet_fault::Fault;
use waljet_stream::reader::Stream;

use super::scan::Scan;

/// An event counts as shortly before a declaration if it is at most this much older.
const RECENT_WINDOW_MICROS: i64 = 3_600_000_000;
/// The maximum number of types that are tracked. There can be many, because a type may contain an id.
const MAX_TYPES: usize = 1_000;

/// Maps an event type, and the index of a range in `recent` that covers it, to the commit time of its first skipped
/// event.
type FirstTimes = BTreeMap<(Arc<str>, usize), i64>;

/// Returns each declared pattern that has not been checked yet, with its skipped events, if it has any.
pub(crate) async fn find_skipped(
    stream: &Stream,
    subscription: &Subscription,
) -> Result<Vec<(String, Option<SkippedEvents>)>, Fault> {
    let unchecked = || subscription.types.iter().filter(|state| state.needs_check).map(|state| &state.range);
    let recent: Vec<_> = unchecked().filter_map(|range| recent_window(subscription, range)).collect();
    let mut first_skipped = FirstTimes::new();
    if !recent.is_empty() {
        first_skipped = first_times(stream, subscription, &recent).await?;
    }
    // Ruling out old types reads the whole stream, so do it only if something was skipped. A release that deploys its
    // workers before its publishers never gets here.
    if !first_skipped.is_empty() {
        remove_old_types(stream, subscription, &recent, &mut first_skipped).await?;
    }
    let skipped_of = |range: &TypeRange| {
        let of_pattern = first_skipped.iter().filter(|((_, index), _)| recent[*index].pattern == range.pattern);
        let since = of_pattern.map(|(_, time)| *time).min()?;
        // Dropped types are recorded only from `recorded_since`. One of them may have covered an earlier event.
        let is_in_doubt = subscription.recorded_since.is_some_and(|recorded_since| since < recorded_since);
        Some(SkippedEvents { since, is_in_doubt })
    };
    Ok(unchecked().map(|range| (range.pattern.clone(), skipped_of(range))).collect())
}

/// Returns the events of a declared type from shortly before its start time on, or `None` if none can be that early.
fn recent_window(subscription: &Subscription, declared: &TypeRange) -> Option<TypeRange> {
    let since = subscription.earliest(Some(declared.since?.saturating_sub(RECENT_WINDOW_MICROS)));
    (since < declared.since).then(|| TypeRange::new(&declared.pattern, since))
}

/// Scans the `recent` ranges, and returns when the first filtered-out event of each type was committed.
async fn first_times(stream: &Stream, subscription: &Subscription, recent: &[TypeRange]) -> Result<FirstTimes, Fault> {
    let mut scan = Scan::open(stream, subscription, recent, 0..stream.last().await?.sequence).await?;
    let mut first_skipped = FirstTimes::new();
    while first_skipped.len() < MAX_TYPES
        && let Some(events) = scan.next().await?
    {
        for event in events.iter().filter(|event| event.is_too_old_for(subscription)) {
            for (index, _) in recent.iter().enumerate().filter(|(_, range)| range.covers(&event.facts())) {
                let first = first_skipped.entry((event.arrived.kind.clone(), index)).or_insert(event.time.at);
                *first = event.time.at.min(*first);
            }
        }
    }
    Ok(first_skipped)
}

/// Removes the types of which the consumer has also filtered out earlier events.
async fn remove_old_types(
    stream: &Stream,
    subscription: &Subscription,
    recent: &[TypeRange],
    first_skipped: &mut FirstTimes,
) -> Result<(), Fault> {
    let indexes: BTreeSet<_> = first_skipped.keys().map(|(_, index)| *index).collect();
    let all_times: Vec<_> = indexes.into_iter().map(|index| TypeRange::new(&recent[index].pattern, None)).collect();
    let mut scan = Scan::open(stream, subscription, &all_times, 0..stream.last().await?.sequence).await?;
    while !first_skipped.is_empty()
        && let Some(events) = scan.next().await?
    {
        for event in events.iter().filter(|event| event.is_too_old_for(subscription)) {
            // An event from before the recent window shows that its type is not new.
            first_skipped
                .retain(|(kind, index), _| *kind != event.arrived.kind || recent[*index].covers(&event.facts()));
        }
    }
    Ok(())
}

//! Backfills: finds the events in a stream that a consumer has filtered out because their type was not declared yet.
//!
//! A consumer gets the events of a type only from that type's *start time*, normally when a worker first declared it. A
//! *backfill* delivers the earlier events that the stream still has.
//!
//! This file counts them for `waljet consumers backfill`, and builds that command for hints. `scan` reads the stream,
//! `search` selects the events to deliver, and `skipped` decides whether a new type needs a backfill.

mod scan;
mod search;
mod skipped;

use waljet_engine::database::{SkippedEvents, Subscription, TypeRange};
use waljet_engine::rules::Recent;
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, shell_word};
use waljet_job::Progress;
use waljet_stream::reader::Stream;

pub(crate) use self::scan::Scan;
pub(crate) use self::search::{BackfillBatch, BackfillSearch, EarlierEvent};
#[cfg(test)]
pub(crate) use self::skipped::SkippedCheck;
pub(crate) use self::skipped::find_skipped;

/// The number of events that a backfill would deliver.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    /// Events that the consumer has filtered out, or will filter out.
    pub passed_over: u64,
    /// Events from before [`Subscription::recorded_since`] that no known type covered. The consumer may have processed
    /// them.
    pub in_doubt: u64,
    /// Whether some messages had been removed from the stream before the count reached them.
    pub is_partial: bool,
}

/// Counts the events in the `wanted` ranges that neither a declared type nor a requested backfill covers.
pub async fn count(
    stream: &Stream,
    subscription: &Subscription,
    wanted: &[TypeRange],
    mut progress: Box<dyn Progress>,
) -> Result<Count, Fault> {
    let mut scan = Scan::open(stream, subscription, wanted, 0..stream.last().await?.sequence).await?;
    let (mut count, mut recent) = (Count::default(), Recent::default());
    while let Some(events) = scan.next().await? {
        // `recent` drops duplicates: `insert` returns false for an id that it has already seen.
        for event in events.iter().filter(|event| recent.insert(&event.arrived.id)) {
            if event.is_too_old_for(subscription) && wanted.iter().any(|range| range.covers(&event.facts())) {
                if subscription.recorded_since.is_some_and(|since| event.time.at < since) {
                    count.in_doubt += 1;
                } else {
                    count.passed_over += 1;
                }
            }
        }
        scan.report(&mut *progress);
    }
    Ok(Count { is_partial: scan.missed.is_some(), ..count })
}

/// Returns the command for a backfill. `flags` is empty, or begins with a space.
#[must_use]
pub fn backfill_command(consumer: &str, pattern: &str, flags: &str) -> Hint {
    let operands = format!("{} {}", shell_word(consumer), shell_word(pattern));
    if consumer.starts_with('-') || pattern.starts_with('-') {
        command(format!("consumers backfill{flags} -- {operands}"))
    } else {
        command(format!("consumers backfill {operands}{flags}"))
    }
}

/// Returns the command that delivers a consumer's skipped events. If the consumer may already have processed them, this
/// is the dry run, which warns about that.
#[must_use]
pub fn repair_command(consumer: &str, pattern: &str, skipped: SkippedEvents) -> Hint {
    let since = commit_time(Timestamp(skipped.since)).unwrap_or_default();
    let confirmation = if skipped.is_in_doubt { "" } else { " --yes" };
    backfill_command(consumer, pattern, &format!(" --since {since}{confirmation}"))
}

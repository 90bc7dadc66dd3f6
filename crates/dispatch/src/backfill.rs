//! Finds the events of a stream that a consumer has passed over.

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
#[cfg(test)]
pub(crate) use self::search::EarlierEvent;
pub(crate) use self::search::{Batch, Search};
pub(crate) use self::skipped::find_skipped;

/// The events that a backfill would give.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    /// Those that the consumer has passed over, or will pass over.
    pub passed_over: u64,
    /// Those from before [`Subscription::recorded_since`] that no known type has covered.
    pub in_doubt: u64,
    /// Whether messages were gone when the count came to them.
    pub is_partial: bool,
}

/// Counts the events of these ranges that neither a type nor a requested backfill covers.
pub async fn count(
    stream: &Stream,
    subscription: &Subscription,
    wanted: &[TypeRange],
    mut progress: Box<dyn Progress>,
) -> Result<Count, Fault> {
    let mut scan = Scan::open(stream, subscription, wanted, 0..stream.last().await?.sequence).await?;
    let (mut count, mut recent) = (Count::default(), Recent::default());
    while let Some(events) = scan.next().await? {
        for event in events.iter().filter(|event| recent.insert(&event.arrived.id)) {
            if event.is_too_old_for(subscription) && wanted.iter().any(|range| range.covers(&event.facts())) {
                let is_in_doubt = Some(event.time.at) < subscription.recorded_since;
                *(if is_in_doubt { &mut count.in_doubt } else { &mut count.passed_over }) += 1;
            }
        }
        scan.report(&mut *progress);
    }
    Ok(Count { is_partial: scan.missed.is_some(), ..count })
}

/// Returns the command for a backfill. `flags` is empty, or begins with a blank.
#[must_use]
pub fn backfill_command(consumer: &str, pattern: &str, flags: &str) -> Hint {
    let operands = format!("{} {}", shell_word(consumer), shell_word(pattern));
    if consumer.starts_with('-') || pattern.starts_with('-') {
        command(format!("consumers backfill{flags} -- {operands}"))
    } else {
        command(format!("consumers backfill {operands}{flags}"))
    }
}

/// Returns the command that gives a consumer its skipped events. If they are in doubt, it is the dry run, which says so.
#[must_use]
pub fn repair_command(consumer: &str, pattern: &str, skipped: SkippedEvents) -> Hint {
    let since = commit_time(Timestamp(skipped.since)).unwrap_or_default();
    backfill_command(consumer, pattern, &format!(" --since {since}{}", if skipped.is_in_doubt { "" } else { " --yes" }))
}

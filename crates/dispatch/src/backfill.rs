//! Finds the events of a stream that a consumer has passed over.

mod scan;
mod search;
mod skipped;

use waljet_engine::database::{Coverage, SkippedEvents, TypeRange};
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, shell_word};
use waljet_job::Progress;
use waljet_stream::reader::Stream;

pub(crate) use self::scan::Scan;
pub(crate) use self::search::{Batch, Originals, Search};
pub(crate) use self::skipped::find_skipped;

/// The events that a backfill would give.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    /// Those that the consumer has passed over, or will pass over.
    pub passed_over: u64,
    /// Those from before [`Coverage::recorded_since`] that no known type has covered.
    pub in_doubt: u64,
}

/// Counts the events of these ranges that neither a type nor a requested backfill covers.
pub async fn count(
    (stream, replays): (&Stream, &[String]),
    coverage: &Coverage,
    wanted: &[TypeRange],
    mut progress: Box<dyn Progress>,
) -> Result<Count, Fault> {
    let as_started = |range: &TypeRange| TypeRange { since: coverage.earliest(range.since), ..range.clone() };
    let requested: Vec<_> = coverage.backfills().map(|backfill| as_started(&backfill.wanted)).collect();
    let mut scan = Scan::open((stream, replays), wanted, 0..stream.last().await?.sequence).await?;
    let (mut count, mut originals) = (Count::default(), Originals::default());
    while let Some(events) = scan.next().await? {
        for event in events.iter().filter(|event| originals.admit(event) && !coverage.covers(event)) {
            let is_among = |ranges: &[TypeRange]| ranges.iter().any(|range| range.covers(event));
            if !is_among(wanted) || is_among(&requested) {
                continue;
            }
            let is_in_doubt = Some(event.time) < coverage.recorded_since;
            *(if is_in_doubt { &mut count.in_doubt } else { &mut count.passed_over }) += 1;
        }
        scan.report(&mut *progress);
    }
    Ok(count)
}

/// Counts the events that the unfinished backfills have yet to find. `is_meant` gets the type and the tenant of each.
pub async fn count_remaining(
    (stream, replays): (&Stream, &[String]),
    coverage: &Coverage,
    is_meant: &(dyn Fn(&str, Option<&str>) -> bool + Sync),
) -> Result<u64, Fault> {
    let (mut started, last) = (coverage.clone(), stream.last().await?.sequence);
    for request in coverage.backfills().filter(|backfill| backfill.to.is_none()) {
        started.start_backfill(request, last);
    }
    let wanted: Vec<_> = started.backfills().map(|backfill| backfill.wanted.clone()).collect();
    let mut search = Search::new(started.backfills().cloned().collect());
    let (mut scan, mut count) = (Scan::open((stream, replays), &wanted, search.positions()).await?, 0);
    while let Some(events) = scan.next().await? {
        events.into_iter().for_each(|event| search.read(event));
        let found = search.take_batch(scan.read_to()).events;
        count += found.iter().filter(|event| is_meant(&event.kind, event.tenant.as_deref())).count() as u64;
    }
    Ok(count)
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

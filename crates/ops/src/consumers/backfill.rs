//! `waljet consumers backfill`: gives a consumer the earlier events of a type that it skipped for lack of a handler.
//!
//! This operation only counts the events and stores a request. The dispatcher delivers them, even if it starts later.
//!
//! Workers declare the types that they handle, as names or patterns. The consumer's `Subscription` says since when each
//! type applies, and which types it had earlier but has dropped. Dropped types were not always recorded. So an event
//! from before that record began is "in doubt": the consumer may have processed it already.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::backfill::{Count, count};
use waljet_dispatch::store::WorkerSet;
use waljet_dispatch::{Backfill, Subscription, TypeRange};
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, check_pattern, matches_pattern};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::{Reporter, halt, now};

use super::Consumers;
use super::location::{Location, locate_unless, succeed_unchanged};
use super::polling::poll;
use super::state::report_of;
use crate::error::{CONSUMER, CONSUMER_IN_USE};
use crate::problem::events;
use crate::{Effect, Operation, OperationOutcome};

/// How long `drop-type` waits for the dispatcher.
const DISPATCHER_TIMEOUT: Duration = Duration::from_secs(10);

/// A request for earlier events of one type or pattern.
#[derive(Clone, Copy, Debug)]
pub struct BackfillRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// A type or pattern.
    pub pattern: &'a str,
    /// Limits the backfill to events committed since this time. Also includes the events in doubt (possibly processed).
    pub since: Option<Timestamp>,
}

/// The result of a backfill request.
#[derive(Debug, Default, Serialize)]
pub struct Backfilled {
    /// The consumer.
    pub name: String,
    /// The type or pattern.
    #[serde(rename = "type")]
    pub pattern: String,
    /// The number of events that the consumer gets.
    pub events: u64,
    /// Events from before dropped types were recorded, which may have been processed. `events` includes them only if a
    /// time was given.
    pub in_doubt: u64,
    /// `false` in a dry run.
    pub requested: bool,
}

/// A requested type or pattern, and the declared pattern that includes it.
struct BackfillPattern<'a> {
    pattern: &'a str,
    declared: &'a TypeRange,
}

impl Consumers {
    /// Counts the events that a consumer has skipped, and asks the dispatcher to deliver them.
    pub fn backfill<'a>(
        &'a self,
        request: BackfillRequest<'a>,
        effect: Effect,
        reporter: &'a dyn Reporter,
    ) -> Operation<'a, Backfilled> {
        Box::pin(async move {
            let BackfillRequest { name, pattern, since } = request;
            let since = since.map(|since| since.0);
            let unchanged = Backfilled { name: name.to_owned(), pattern: pattern.to_owned(), ..Backfilled::default() };
            let location = match locate_unless(&self.databases, name, BTreeSet::is_empty).await? {
                Ok(location) => location,
                Err(why) => return succeed_unchanged(why, effect, unchanged),
            };
            let name = &*location.name;
            let subscription = subscription_of(&location).await?;
            let patterns = resolve_patterns(name, pattern, &subscription)?;
            // If events can be in doubt, count them even without `--since`, so that the remark can mention them.
            let counted_since =
                if subscription.recorded_since.is_some() { since } else { subscription.earliest(since) };
            let wanted: Vec<_> = patterns.iter().map(|one| one.range(counted_since)).collect();
            // If each type was declared before the requested time, nothing was skipped. Do not open the stream then,
            // because it may not exist yet in a new environment.
            let Count { passed_over, in_doubt, is_partial } =
                if patterns.iter().all(|one| one.declared.since <= counted_since) {
                    Count::default()
                } else {
                    let stream = self.streams.events(self.stream_name(&location), ">").await?;
                    Box::pin(count(&stream, &subscription, &wanted, reporter.begin("reading the stream"))).await?
                };
            let event_count = passed_over + if since.is_some() { in_doubt } else { 0 };

            let mut remarks = Vec::from_iter(in_doubt_remark(&subscription, in_doubt, since).map(Hint::from));
            if is_partial {
                remarks
                    .push("some events of that time, of any type, were deleted; no backfill can deliver them".into());
            }
            // A narrower pattern becomes a new declared type, which is only worthwhile if it brings events.
            let is_useful = |one: &&BackfillPattern<'_>| !one.is_narrower() || event_count > 0;
            let requests: Vec<_> = patterns.iter().filter(is_useful).map(|one| one.request(since)).collect();
            if event_count > 0 && patterns.iter().any(BackfillPattern::is_narrower) {
                remarks.push(hint!("the backfill adds {pattern:?} to the consumer's declared types"));
            }
            let requested = effect.is_confirmed();
            if requested {
                // A request is not stored if its pattern still has an unfinished backfill.
                let stored_count = location.tables.request_backfills(name, &requests).await?;
                if stored_count < requests.len() && event_count > 0 {
                    // The dispatcher may have requested these very events during the count, so count again.
                    if subscription.backfills().next().is_none() {
                        return self.backfill(request, effect, reporter).await;
                    }
                    let what = format!("an earlier backfill of {pattern:?} for consumer {name:?} is not finished");
                    return Err(halt(CONSUMER_IN_USE, what)
                        .hint(hint!("wait for it to finish with {}, then repeat the command", command("wait")))
                        .into());
                }
            }
            if requested && event_count > 0 {
                remarks.push(hint!(
                    "the dispatcher sends these events to the workers; to wait for that: {}",
                    command("wait")
                ));
            }
            let what = format!("consumer {name:?} would get {} of {pattern:?}", events(event_count));
            let (name, pattern) = (name.to_owned(), pattern.to_owned());
            let report = Backfilled { name, pattern, events: event_count, in_doubt, requested };
            Ok(OperationOutcome::of(report).remarks(remarks).and(effect.confirm(&what)))
        })
    }
}

impl<'a> BackfillPattern<'a> {
    /// Returns whether the request covers only some of the types of the declared pattern.
    fn is_narrower(&self) -> bool {
        self.pattern != self.declared.pattern
    }

    fn range(&self, since: Option<i64>) -> TypeRange {
        TypeRange {
            oldest_transaction: self.declared.oldest_transaction.clone(),
            ..TypeRange::new(self.pattern, since)
        }
    }

    /// Returns the request to store, with the declared pattern under which it is stored.
    fn request(&self, since: Option<i64>) -> (&'a str, Backfill) {
        (&self.declared.pattern, Backfill { wanted: self.range(since), ..Backfill::default() })
    }
}

/// Reads which types the consumer gets, and since when. Fails if it has no workers.
async fn subscription_of(Location { name, tables, consumer, declaration }: &Location) -> Result<Subscription, Fault> {
    let Some(declaration) = declaration else {
        let what =
            format!("consumer {name:?} reads the stream itself, so waljet does not know which events it has skipped");
        let hint =
            "create a separate consumer for the new subject: a consumer with a new name starts at the first event";
        return Err(halt(CONSUMER, what).hint(hint));
    };
    let mut subscription = tables.subscription(name, consumer.as_ref()).await?;
    if declaration.crew.is_none() {
        // No dispatcher is running, so none has recorded the position at which types were dropped. Assume the
        // consumer's current position, which is what the next dispatcher will record. `noticed` is a time and a
        // sequence, and the time is still in the future.
        let noticed = Some((i64::MAX, consumer.as_ref().map_or(0, |row| row.position)));
        subscription.former_types.iter_mut().for_each(|range| range.noticed = range.noticed.or(noticed));
    }
    Ok(subscription)
}

/// Returns `pattern` itself if a declared pattern includes it, and otherwise the declared patterns that it includes.
fn resolve_patterns<'a>(
    name: &str,
    pattern: &'a str,
    subscription: &'a Subscription,
) -> Result<Vec<BackfillPattern<'a>>, Fault> {
    let declared = || subscription.types.iter().map(|state| &state.range);
    if let Some(declared) = declared().find(|range| range.pattern == pattern) {
        return Ok(vec![BackfillPattern { pattern, declared }]);
    }
    check_pattern(pattern).map_err(|why| halt(CONSUMER, format!("the type {pattern:?} {why}")).hint(why.hint()))?;
    if let Some(declared) = declared().find(|range| matches_pattern(&range.pattern, pattern)) {
        return Ok(vec![BackfillPattern { pattern, declared }]);
    }
    let included = declared().filter(|range| matches_pattern(pattern, &range.pattern));
    let patterns: Vec<_> = included.map(|declared| BackfillPattern { pattern: &declared.pattern, declared }).collect();
    if patterns.is_empty() {
        let known: Vec<_> = declared().map(|range| &range.pattern).collect();
        let what = format!("consumer {name:?} has no handler for {pattern:?}; it has declared {known:?}");
        return Err(halt(CONSUMER, what).hint("specify one of these types, or start a worker with that handler"));
    }
    Ok(patterns)
}

/// Returns the remark about the events in doubt, if there are any.
fn in_doubt_remark(subscription: &Subscription, in_doubt: u64, since: Option<i64>) -> Option<String> {
    if in_doubt == 0 {
        return None;
    }
    let recorded_since = commit_time(Timestamp(subscription.recorded_since?.min(now().0)))?;
    let result = if since.is_some() { "--since includes them" } else { "to include them, add --since TIME" };
    Some(format!(
        "in doubt: {} from before {recorded_since}. The consumer may have processed them already, under a \
         type that was dropped before the upgrade or without a dispatcher, and then their effects would \
         repeat; {result}",
        events(in_doubt)
    ))
}

/// Fails if dropping a pattern would end a backfill whose events another type of the consumer wants.
pub(super) fn ensure_drop_spares_backfills(
    name: &str,
    subscription: &Subscription,
    pattern: &str,
) -> Result<(), Fault> {
    let Some(other) = subscription.sharer_of_backfill(pattern) else { return Ok(()) };
    let what = format!(
        "the backfill of {pattern:?} for consumer {name:?} is not finished, and {other:?} would miss its events"
    );
    let hint =
        hint!("keep a worker running, and repeat the command when {} shows no backfill", command("consumers --json"));
    Err(halt(CONSUMER_IN_USE, what).hint(hint))
}

/// Waits until the dispatcher has noticed a dropped type. A later backfill covers only events read after that point.
pub(super) async fn wait_for_drop(at: &Location, crew: Option<&WorkerSet>) -> Result<(), Fault> {
    if crew.and_then(report_of).is_some_and(|report| report.runs_backfills) {
        poll(DISPATCHER_TIMEOUT, || at.subscription(), |read| read.unnoticed_drops().is_empty()).await?;
    }
    Ok(())
}

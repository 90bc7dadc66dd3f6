//! `waljet consumers skip`: discards the events of one type that are waiting for a consumer of workers.
//!
//! The dispatcher discards the events in the stream as it reaches them. This operation discards the events in the
//! database, after the dispatcher has confirmed that it will not store any more of them there.
//!
//! A stored `Skip` covers the matching events up to the stream's current end, so later events are not affected. The
//! dispatcher confirms it in its status report, the `crew` of the consumer's declaration row.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::Skip;
use waljet_dispatch::store::{ConsumerTables, DeclarationRow};
use waljet_event::{check_pattern, patterns_overlap};
use waljet_fault::Remedy::StartDispatcher;
use waljet_fault::hint::command;
use waljet_fault::{Fault, counted, hint, shell_operand};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::{halt, now};
use waljet_stream::{Event, JournalEnd};

use super::Consumers;
use super::location::{locate_unless, succeed_unchanged};
use super::polling::poll_declaration;
use super::state::report_of;
use crate::error::{CONSUMER, NOT_CONFIRMED};
use crate::history::{SKIP, history_entry};
use crate::{Caller, Effect, Operation, OperationOutcome};

/// How long to wait for the dispatcher's confirmation.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Selects the events to skip.
#[derive(Clone, Debug)]
pub struct SkipRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// A type or pattern.
    pub pattern: &'a str,
    /// Set if only the events of one tenant are meant.
    pub tenant: Option<&'a str>,
    /// Who skips the events, and why.
    pub caller: Caller,
}

/// The result of a skip.
#[derive(Debug, Serialize)]
pub struct Skipped {
    /// The consumer.
    pub name: String,
    /// The type or pattern.
    #[serde(rename = "type")]
    pub pattern: String,
    /// The tenant, if one was named.
    pub tenant: Option<String>,
    /// The number of skipped events.
    pub events: u64,
    /// The timers of this type and tenant that wait, if they can be read. Their events are not skipped.
    pub timers: Option<u64>,
    /// `false` in a dry run.
    pub skipped: bool,
}

impl Consumers {
    /// Gives up the events of a type that wait now, in the stream and in the database. Dead letters stay.
    pub fn skip<'a>(&'a self, request: SkipRequest<'a>, effect: Effect) -> Operation<'a, Skipped> {
        Box::pin(async move {
            let SkipRequest { name, pattern, tenant, caller } = request;
            let report = |name: &str, events, timers, skipped| {
                let (name, pattern, tenant) = (name.to_owned(), pattern.to_owned(), tenant.map(str::to_owned));
                Skipped { name, pattern, tenant, events, timers, skipped }
            };
            let at = match locate_unless(&self.databases, name, BTreeSet::is_empty).await? {
                Ok(location) => location,
                Err(why) => return succeed_unchanged(why, effect, report(name, 0, None, false)),
            };
            let (tables, name) = (&at.tables, &*at.name);
            let declaration = at.declared()?;
            let declared = &declaration.types;
            // A malformed pattern is accepted only if the consumer has declared exactly that pattern.
            if let Some(why) = check_pattern(pattern).err().filter(|_| declared.iter().all(|known| known != pattern)) {
                return Err(halt(CONSUMER, format!("the type {pattern:?} {why}")).hint(why.hint()).into());
            }
            if !declared.iter().any(|known| patterns_overlap(known, pattern)) {
                let what = format!("consumer {name:?} gets no events of {pattern:?}; it has declared {declared:?}");
                let why = halt(CONSUMER, what).hint("specify one of these types");
                return succeed_unchanged(why, effect, report(name, 0, None, false));
            }
            let Some(consumer) = &at.consumer else {
                let what = format!("no dispatcher has served consumer {name:?} yet, so it has no position in a stream");
                let why = halt(CONSUMER, what).hint(hint!("start one: {}", StartDispatcher));
                // Without a position, nothing can be skipped. That is harmless only if the stream is missing or empty.
                let end = self.streams.end(self.stream_name(&at)).await;
                let is_stream_empty = end.map_or_else(|fault| fault.code == STREAM_MISSING, |last| last == 0);
                return if is_stream_empty {
                    succeed_unchanged(why, effect, report(name, 0, None, false))
                } else {
                    Err(why.into())
                };
            };
            let subscription = at.subscription().await?;
            let is_confirmed = effect.is_confirmed();
            // Only a dry run also counts the events of unfinished backfills. The real skip does not, so that it still
            // works if a backfill is stuck because the stream cannot be searched.
            let unread = self.unread(&at, &subscription).await?;
            let mut unread = if is_confirmed { unread } else { unread.with_backfills() };
            let unfinished =
                subscription.backfills().find(|one| is_confirmed && patterns_overlap(&one.wanted.pattern, pattern));
            let backfill_remark = unfinished.map(|backfill| &backfill.wanted.pattern).map(|own| {
                format!("the backfill of {own:?} is not finished; the count lacks the events that it has yet to find")
            });
            let mut skip = Skip {
                skip_id: now().unix_micros(),
                pattern: pattern.to_owned(),
                tenant: tenant.map(str::to_owned),
                to: unread.rest.end - 1,
                // The scan below raises this to the latest commit time of a skipped event.
                committed_by: i64::MIN,
                history: history_entry(caller, SKIP).to_json() + "\n",
                is_finished: false,
            };
            let in_stream = unread.all(|event, position| {
                let is_selected = skip.includes_event(position.sequence, event);
                if is_selected {
                    skip.committed_by = skip.committed_by.max(event.commit_time().unwrap_or(position.stored_at));
                }
                is_selected
            });
            let in_stream = in_stream.await?;
            // The dispatcher may have moved events from the stream into the database since the scan. Count each once.
            let is_selected =
                |sequence, event: &Event| skip.includes_event(sequence, event) && !in_stream.contains(sequence);
            let in_database = tables.count_waiting(consumer, &is_selected).await?;
            let events = in_stream.count() + in_database;
            if is_confirmed {
                // The relay's journal (its index of published events) must have reached the end of the skip first.
                JournalEnd::wait_for(skip.to, || tables.journal_end(&consumer.stream)).await?;
                tables.write_skip(consumer, &skip).await?;
                wait_for_confirmation(tables, name, &skip).await?;
                tables.discard_skipped(consumer, &skip).await?;
                tables.write_skip(consumer, &Skip { is_finished: true, ..skip }).await?;
            }
            let timers = self.waiting_timers(&[pattern], tenant).await;
            let timers_remark = timers.filter(|count| *count > 0).map(|_| {
                hint!(
                    "the timers still fire; to see them: {}",
                    command(format!("timers list --type {}", shell_operand(pattern)))
                )
            });
            let what = format!("consumer {name:?} would never process {} of {pattern:?}", counted(events, "event"));
            Ok(OperationOutcome::of(report(name, events, timers, is_confirmed))
                .remarks(backfill_remark)
                .remarks(timers_remark)
                .and(effect.confirm_with("--yes --reason TEXT", &what)))
        })
    }
}

/// Waits until the running dispatcher has applied a skip. A dispatcher that starts later applies it immediately.
async fn wait_for_confirmation(tables: &ConsumerTables, name: &str, skip: &Skip) -> Result<(), Fault> {
    let is_applied = |row: &DeclarationRow| {
        let last_skip = |crew| report_of(crew).and_then(|report| report.last_skip);
        row.crew.as_ref().is_none_or(|crew| last_skip(crew) >= Some(skip.skip_id))
    };
    if poll_declaration((tables, name), CONFIRMATION_TIMEOUT, is_applied).await?.as_ref().is_none_or(is_applied) {
        return Ok(());
    }
    let what = format!(
        "the skip is stored, but the dispatcher of consumer {name:?} has not confirmed it within {} s, so the \
         events in the database still wait",
        CONFIRMATION_TIMEOUT.as_secs()
    );
    Err(halt(NOT_CONFIRMED, what).hint("repeat the command; the dispatcher's log shows what it is waiting for"))
}

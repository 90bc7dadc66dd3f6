//! Gives up the events of one type that wait for a consumer of workers.
//!
//! The dispatcher discards those of the stream as it comes to them, and this operation those of the database. It begins
//! with these when the dispatcher has confirmed that it stores no further ones.

use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::Skip;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow};
use waljet_event::{check_pattern, patterns_overlap};
use waljet_fault::Remedy::StartDispatcher;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_job::{halt, now};
use waljet_stream::{Event, JournalEnd};

use super::Consumers;
use super::dry_run::DryRun;
use super::polling::poll_declaration;
use super::reading::report_of;
use super::unread::{Sequences, Unread};
use super::workers::with_first_report;
use crate::error::{CONSUMER, NOT_CONFIRMED};
use crate::history::{SKIP, history_entry};
use crate::{Caller, Effect, Operation, Outcome};

/// How long the dispatcher may be silent.
const PATIENCE: Duration = Duration::from_secs(30);

/// Which events are given up.
#[derive(Clone, Debug)]
pub struct SkipRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// A type or pattern.
    pub pattern: &'a str,
    /// Set if only the events of one tenant are meant.
    pub tenant: Option<&'a str>,
    /// Who does it, and why.
    pub caller: Caller,
}

/// The events that a consumer gives up.
#[derive(Debug, Serialize)]
pub struct Skipped {
    /// The consumer.
    pub name: String,
    /// The type or pattern.
    #[serde(rename = "type")]
    pub pattern: String,
    /// The tenant, if one was named.
    pub tenant: Option<String>,
    /// Their number.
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
            let (tables, declaration, consumer) = self.declared(name).await?;
            let declaration = with_first_report(&tables, declaration).await?;
            let name = &*declaration.name;
            check_type(name, pattern, &declaration.types)?;
            let before =
                DryRun { consumers: self, tables: &tables, row: consumer.as_ref(), declaration: Some(&declaration) };
            let has_tenant = |_: &str, own: Option<&str>| tenant.is_none() || own == tenant;
            let (earlier, uncounted) = before.in_backfills(effect, pattern, &has_tenant).await;
            let Some(consumer) = consumer else {
                let what = format!("no dispatcher has served consumer {name:?} yet, so it has no place in a stream");
                return Err(halt(CONSUMER, what).hint(hint!("start one: {}", StartDispatcher)).into());
            };
            if declaration.crew.is_some_and(|crew| report_of(&crew).is_none_or(|report| report.last_skip.is_none())) {
                let what = format!("the dispatcher of consumer {name:?} cannot skip events, expected waljet 0.4.0");
                let hint =
                    hint!("upgrade all dispatchers, and as the owner of schema waljet: {}", command("init --consumer"));
                return Err(halt(CONSUMER, what).hint(hint).into());
            }
            let mut skip = Skip {
                skip_id: now().unix_micros(),
                pattern: pattern.to_owned(),
                tenant: tenant.map(str::to_owned),
                to: 0,
                committed_by: i64::MIN,
                history: history_entry(caller, SKIP).to_json() + "\n",
                is_finished: false,
            };
            let in_stream = self.find_in_stream(&tables, &consumer, &mut skip).await?;
            // The dispatcher may have moved some of these into the database since they were counted.
            let is_meant =
                |sequence, event: &Event| skip.includes_event(sequence, event) && !in_stream.contains(sequence);
            let in_database = tables.count_waiting(&consumer, &is_meant).await?;
            let events = earlier + in_stream.count() + in_database;
            let skipped = effect.is_confirmed();
            if skipped {
                JournalEnd::wait_for(skip.to, || tables.journal_end(&consumer.stream)).await?;
                tables.write_skip(&consumer, &skip).await?;
                confirmation(&tables, name, &skip).await?;
                tables.discard_skipped(&consumer, &skip).await?;
                tables.write_skip(&consumer, &Skip { is_finished: true, ..skip }).await?;
            }
            let timers = self.waiting_timers(&[pattern], tenant).await;
            let later = timers.filter(|count| *count > 0).map(|_| {
                hint!(
                    "the timers still fire; to see them: {}",
                    command(format!("timers list --type {}", shell_operand(pattern)))
                )
            });
            let (name, pattern, tenant) = (name.to_owned(), pattern.to_owned(), tenant.map(str::to_owned));
            let what = format!("consumer {name:?} would never process {events} events of {pattern:?}");
            let report = Skipped { name, pattern, tenant, events, timers, skipped };
            Ok(Outcome::of(report)
                .remarks(uncounted)
                .remarks(later)
                .and(effect.confirm_with("--yes --reason TEXT", &what)))
        })
    }

    /// Returns the events that wait in the stream, and notes in `skip` where they end.
    async fn find_in_stream(
        &self,
        tables: &ConsumerTables,
        consumer: &ConsumerRow,
        skip: &mut Skip,
    ) -> Result<Sequences, Fault> {
        let unread = Unread::open(&self.streams, tables, Some(consumer), &consumer.stream).await?;
        let mut unread = unread.of_workers(&consumer.name).await?;
        skip.to = unread.rest.end - 1;
        let found = unread.all(|event, position| {
            let is_meant = skip.includes_event(position.sequence, event);
            if is_meant {
                skip.committed_by = skip.committed_by.max(event.commit_time().unwrap_or(position.stored_at));
            }
            is_meant
        });
        found.await
    }
}

fn check_type(name: &str, pattern: &str, declared: &[String]) -> Result<(), Fault> {
    if let Some(why) = check_pattern(pattern).err().filter(|_| declared.iter().all(|known| known != pattern)) {
        return Err(halt(CONSUMER, format!("the type {pattern:?} {why}")).hint(why.hint()));
    }
    if !declared.iter().any(|known| patterns_overlap(known, pattern)) {
        let what = format!("consumer {name:?} gets no events of {pattern:?}; it has declared {declared:?}");
        return Err(halt(CONSUMER, what).hint("name one of these"));
    }
    Ok(())
}

/// Waits until the running dispatcher follows a skip. The next dispatcher does so from its start.
async fn confirmation(tables: &ConsumerTables, name: &str, skip: &Skip) -> Result<(), Fault> {
    let is_followed = |row: &DeclarationRow| {
        let last_skip = |crew| report_of(crew).and_then(|report| report.last_skip);
        row.crew.as_ref().is_none_or(|crew| last_skip(crew) >= Some(skip.skip_id))
    };
    if poll_declaration((tables, name), PATIENCE, is_followed).await?.as_ref().is_none_or(is_followed) {
        return Ok(());
    }
    let what = format!(
        "the skip is stored, but the dispatcher of consumer {name:?} has not confirmed it within {} s, so the \
         events in the database still wait",
        PATIENCE.as_secs()
    );
    Err(halt(NOT_CONFIRMED, what).hint("repeat the command; the log of the dispatcher says what it waits for"))
}

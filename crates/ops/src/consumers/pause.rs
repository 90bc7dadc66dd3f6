//! Pauses and resumes a consumer of workers, or some of its types.
//!
//! The operations only change the consumer's declaration, the row that lists its event types and pauses. The dispatcher
//! reads it, and confirms the change in its status report (the row's `crew`), for which the operations wait.

use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::store::{ConsumerTables, DeclarationRow, Pauses};
use waljet_dispatch::{PAUSED_WITHOUT_START, start_hint};
use waljet_event::{check_pattern, matches_pattern, patterns_overlap};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_option};
use waljet_job::{Failure, halt};

use super::Consumers;
use super::causes::{ALL_TYPES, resume_command};
use super::location::{Location, locate};
use super::polling::poll_declaration;
use super::state::report_of;
use crate::error::{CONSUMER, NOT_CONFIRMED};
use crate::history::pause_note;
use crate::{Caller, Operation, OperationOutcome};

/// The limits for the length of a pattern and the number of pauses. The same limits apply to declared types.
const MAX_PATTERN_BYTES: usize = 255;
const MAX_PAUSES: usize = 1000;

/// What is paused or resumed.
#[derive(Clone, Copy, Debug)]
pub struct PauseRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// A type or pattern; `None` for all.
    pub pattern: Option<&'a str>,
    /// How long to wait for the dispatcher's confirmation.
    pub patience: Duration,
}

/// The pauses of a consumer after a change.
#[derive(Debug, Serialize)]
pub struct PauseChange {
    /// The consumer.
    pub name: String,
    /// The type or pattern that was paused or resumed. `*` is the whole consumer.
    #[serde(rename = "type")]
    pub pattern: String,
    /// All types and patterns that are paused now.
    pub paused_types: Vec<String>,
    /// Whether a running dispatcher has applied the change.
    pub confirmed: bool,
}

impl Consumers {
    /// Pauses the events of a consumer or type until they are resumed. Events that are being processed finish.
    /// The `caller` is shown with the pause.
    pub fn pause<'a>(&'a self, request: PauseRequest<'a>, caller: Option<&'a Caller>) -> Operation<'a, PauseChange> {
        Box::pin(async move {
            let (tables, name, Pauses { types: paused, .. }) = self.validate_pause(request).await?;
            let request = PauseRequest { name: &name, ..request };
            let (name, pattern) = (request.name, request.pattern());
            if paused.len() >= MAX_PAUSES && pattern != ALL_TYPES {
                let what = format!("consumer {name:?} already has {MAX_PAUSES} pauses, which is the maximum");
                return Err(halt(CONSUMER, what).hint("pause a pattern such as 'order.*' instead").into());
            }
            tables.pause(name, pattern, caller.map(pause_note).as_deref()).await?;
            let outcome = wait_for_confirmation(&tables, request).await?;
            let resume_hint = hint!("the events wait until you run: {}", resume_command(name, pattern)).escaped();
            let resume_hint = outcome.faults.is_empty().then_some(resume_hint);
            Ok(outcome.remarks(resume_hint))
        })
    }

    /// Ends all pauses within a pattern, including those requested by handlers, and retries its failed events now.
    pub fn resume<'a>(&'a self, request: PauseRequest<'a>) -> Operation<'a, PauseChange> {
        Box::pin(async move {
            let (tables, name, Pauses { types: paused, awaits_start, .. }) = self.validate_pause(request).await?;
            if awaits_start {
                let what = format!("cannot resume the consumer: {name:?} {PAUSED_WITHOUT_START}");
                return Err(halt(CONSUMER, what).hint(start_hint(&name)).into());
            }
            let request = PauseRequest { name: &name, ..request };
            let (name, pattern) = (request.name, request.pattern());
            let (ended, others): (Vec<_>, Vec<_>) = paused.iter().partition(|pause| matches_pattern(pattern, pause));
            tables.resume(name, pattern, &ended).await?;
            let remaining_pauses = others.into_iter().filter(|pause| patterns_overlap(pause, pattern)).map(|pause| {
                let whole = if pause == ALL_TYPES { "the whole consumer" } else { pause };
                let command = resume_command(name, pause);
                hint!("events of {pattern} still wait, because {whole} is paused; to resume it: {}", command).escaped()
            });
            Ok(wait_for_confirmation(&tables, request).await?.remarks(remaining_pauses))
        })
    }

    /// Validates a request. Returns the tables, the consumer's current name, and its pauses.
    async fn validate_pause(&self, request: PauseRequest<'_>) -> Result<(ConsumerTables, String, Pauses), Fault> {
        let (name, pattern) = (request.name, request.pattern());
        if !(1..=MAX_PATTERN_BYTES).contains(&pattern.len()) {
            let what = format!("the type has {} bytes, expected 1 to {MAX_PATTERN_BYTES}", pattern.len());
            return Err(halt(CONSUMER, what).hint("omit the type to apply the command to the whole consumer"));
        }
        let Location { name: current_name, tables, declaration, .. } = locate(&self.databases, name).await?;
        let Some(DeclarationRow { types, pauses, .. }) = declaration else {
            let what = format!("no worker has declared consumer {name:?}, and only consumers of workers can be paused");
            let retry = command(format!("dead-letters retry --all --yes {}", shell_option("--consumer", name)));
            let hint = hint!(
                "to pause a service that uses the waljet-consumer crate, stop it; to retry its failed events now: {}",
                retry
            );
            return Err(halt(CONSUMER, what).hint(hint));
        };
        // A pause can outlive its type, and it must still be possible to end it.
        let is_paused = pauses.types.iter().any(|pause| pause == pattern);
        let is_known = is_paused || types.iter().any(|declared| declared == pattern);
        if let Some(why) = check_pattern(pattern).err().filter(|why| why.is_refused() && !is_known) {
            return Err(halt(CONSUMER, format!("the type {pattern:?} {why}")).hint(why.hint()));
        }
        if pattern != ALL_TYPES && !is_paused && !types.iter().any(|declared| patterns_overlap(declared, pattern)) {
            let what = format!("consumer {name:?} gets no events of {pattern:?}; it has declared {types:?}");
            return Err(
                halt(CONSUMER, what).hint("specify one of these types, or omit the type for the whole consumer")
            );
        }
        Ok((tables, current_name, pauses))
    }
}

impl<'a> PauseRequest<'a> {
    fn pattern(self) -> &'a str {
        self.pattern.unwrap_or(ALL_TYPES)
    }
}

/// Waits until the running dispatcher has applied the declaration. Returns at once if no dispatcher is running.
async fn wait_for_confirmation(
    tables: &ConsumerTables,
    request: PauseRequest<'_>,
) -> Result<OperationOutcome<PauseChange>, Failure> {
    let name = request.name;
    let is_settled = |row: &DeclarationRow| row.crew.is_none() || is_applied(row);
    let declaration = poll_declaration((tables, name), request.patience, is_settled).await?;
    let confirmed = declaration.as_ref().is_some_and(is_applied);
    let Some(DeclarationRow { crew, pauses, .. }) = declaration else {
        return Err(halt(CONSUMER, format!("consumer {name:?} was removed in the meantime")).into());
    };
    let (name, pattern) = (name.to_owned(), request.pattern().to_owned());
    let outcome = OperationOutcome::of(PauseChange { name, pattern, paused_types: pauses.types, confirmed });
    Ok(match crew {
        None => outcome.remark(
            "no dispatcher serves the consumer at the moment, which is normal just after a rewind or a restart; the \
             next one will apply the change",
        ),
        Some(_) if confirmed => outcome,
        Some(crew) => outcome.missing(vec![not_confirmed(request, report_of(&crew).is_some())]),
    })
}

/// Returns whether the dispatcher reports the same pauses and the same count of resumes as the declaration has.
fn is_applied(DeclarationRow { crew, pauses, .. }: &DeclarationRow) -> bool {
    let Some(report) = crew.as_ref().and_then(report_of) else { return false };
    let has_all = |these: &[String], those: &[String]| those.iter().all(|pause| these.contains(pause));
    let (applied, wanted) = (&report.paused_types, &pauses.types);
    report.resumes == pauses.resumes && has_all(applied, wanted) && has_all(wanted, applied)
}

/// Returns the fault for a change that the dispatcher has not applied in time. `has_report` is `false` if the
/// dispatcher has written no status report at all.
fn not_confirmed(PauseRequest { name, patience, .. }: PauseRequest<'_>, has_report: bool) -> Fault {
    let dispatcher = format!("the change is stored, but the dispatcher of consumer {name:?}");
    if has_report {
        let what = format!("{dispatcher} has not confirmed it within {} s", patience.as_secs());
        halt(NOT_CONFIRMED, what).hint("repeat the command; the dispatcher's log shows what it is waiting for")
    } else {
        let what = format!("{dispatcher} is still waiting for its stream");
        let hint = "the dispatcher applies the change before it sends any event; its log names the stream";
        halt(NOT_CONFIRMED, what).hint(hint)
    }
}

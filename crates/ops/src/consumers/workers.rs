//! The `accept-gap` and `drop-type` operations, which apply only to consumers that workers have declared.
//!
//! A declaration is the row with the event types that a consumer's workers handle. The dispatcher that owns the
//! consumer adds its report (`crew`) to it, and the id of a gap (events may be missing) at which it has stopped.
//!
//! A consumer also stops at a type that seems new after a possible restore of its database, because the restore may
//! have lost an earlier declaration. `accept-gap` then decides whether the type's earlier events are processed.

use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::UNSURE_TYPE_GAP;
use waljet_dispatch::store::{ConsumerTables, DeclarationRow};
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, patterns_overlap};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_job::{Job, halt};

use super::Consumers;
use super::backfill::{ensure_drop_spares_backfills, wait_for_drop};
use super::causes::ALL_TYPES;
use super::gap::{GapAcceptance, GapDecision};
use super::location::{Location, locate, locate_unless, succeed_unchanged};
use super::polling::poll_declaration;
use super::state::report_of;
use crate::error::{CONSUMER, CONSUMER_IN_USE, NO_GAP};
use crate::loss::LostEventCount;
use crate::problem::explain_read_failure;
use crate::{Effect, Operation, OperationOutcome};

/// How long to wait for a gap to appear. A dispatcher that has just started needs a moment to detect one.
const GAP_DETECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for a change of the owning dispatcher, which takes at most one lease period.
const OWNER_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of dropping a type from a consumer.
#[derive(Debug, Default, Serialize)]
pub struct TypeRemoval {
    /// The consumer.
    pub name: String,
    /// The type or pattern.
    #[serde(rename = "type")]
    pub pattern: String,
    /// The remaining types and patterns.
    pub types: Vec<String>,
    /// The waiting events that are skipped, if a dry run could count them.
    pub events: Option<u64>,
    /// The timers of that type that wait, if they can be read. Their events are skipped, too.
    pub timers: Option<u64>,
    /// `false` in a dry run.
    pub dropped: bool,
}

impl Consumers {
    /// Lets a consumer continue after the gap at which its dispatcher has stopped.
    pub fn accept_gap<'a>(
        &'a self,
        decision: GapDecision<'a>,
        effect: Effect,
    ) -> Job<'a, OperationOutcome<GapAcceptance>> {
        Box::pin(async move {
            let at = locate(&self.databases, decision.name).await?;
            let (tables, name, declaration) = (&at.tables, &*at.name, at.declared()?);
            let decision = GapDecision { name, ..decision };
            let with_gap = poll_declaration((tables, name), GAP_DETECTION_TIMEOUT, |row| row.gap.is_some()).await?;
            let declaration = with_gap.unwrap_or(declaration);
            let Some(gap) = declaration.gap.clone() else {
                let what =
                    format!("there is no gap to accept: no dispatcher has stopped at a gap of consumer {name:?}");
                let hint =
                    "if the list of consumers shows a gap, start the dispatcher and a worker, then repeat the command";
                return Err(halt(NO_GAP, what).hint(hint).into());
            };
            if gap.starts_with(UNSURE_TYPE_GAP) {
                return Ok(decide_about_types(self, &at, decision, gap, effect).await?);
            }
            if decision.was_restored {
                let what = format!(
                    "--restored does not apply: consumer {name:?} has stopped because its stream \
                     has lost events, not at a new type"
                );
                return Err(halt(CONSUMER, what).hint("omit --restored").into());
            }
            Ok(super::gap::accept(self, (tables, at.consumer.as_ref()), decision, gap, effect).await?)
        })
    }

    /// Removes a declared type. Its waiting events are skipped, its backfill is cancelled, and its pauses end.
    pub fn drop_type<'a>(&'a self, name: &'a str, pattern: &'a str, effect: Effect) -> Operation<'a, TypeRemoval> {
        Box::pin(async move {
            let unchanged = |types| TypeRemoval {
                name: name.to_owned(),
                pattern: pattern.to_owned(),
                types,
                ..TypeRemoval::default()
            };
            let at = match locate_unless(&self.databases, name, |_| true).await? {
                Ok(location) => location,
                Err(why) => return succeed_unchanged(why, effect, unchanged(Vec::new())),
            };
            let DeclarationRow { name, mut types, crew, pauses, .. } =
                with_known_workers(&at.tables, at.declared()?).await?;
            let Some(index) = types.iter().position(|declared| declared == pattern) else {
                let why = halt(CONSUMER, format!("consumer {name:?} has no type {pattern:?}; found {types:?}"));
                return succeed_unchanged(
                    why.hint("specify the type exactly as it was declared"),
                    effect,
                    unchanged(types),
                );
            };
            let (pattern, subscription) = (types.remove(index), at.subscription().await?);
            ensure_drop_spares_backfills(&name, &subscription, &pattern)?;
            let has_handler =
                crew.as_ref().is_some_and(|crew| crew.workers > 0 && !crew.unserved_types.contains(&pattern));
            if has_handler {
                let what =
                    format!("cannot drop the event type: a worker of consumer {name:?} has a handler for {pattern:?}");
                return Err(halt(CONSUMER_IN_USE, what).hint("deploy the workers without this handler first").into());
            }
            let loss = LostEventCount::count(effect, Box::pin(self.count_only_of(&at, &pattern))).await;
            let dropped = effect.is_confirmed();
            let mut remark = loss.remark();
            if dropped {
                // A backfill (the delivery of events from before the type was declared) may still have unread events.
                // Record them with the drop, so that a later backfill delivers them. If the stream cannot be read, drop
                // the type anyway, and warn that a later backfill may miss them.
                let unread = Box::pin(self.backfilled_ahead(&at, &subscription, &pattern)).await;
                remark = unread.as_ref().err().map(|fault| {
                    hint!(
                        "a later backfill may lack the events that wait in the stream: {}",
                        explain_read_failure(fault)
                    )
                });
                at.tables.drop_type((&name, &subscription), &pattern, &unread.unwrap_or_default()).await?;
                // End the pauses that no longer apply to any remaining type.
                for pause in &pauses.types {
                    if pause != ALL_TYPES && !types.iter().any(|other| patterns_overlap(other, pause)) {
                        at.tables.remove_pause(&name, pause).await?;
                    }
                }
                wait_for_drop(&at, crew.as_ref()).await?;
            }
            let what = format!(
                "consumer {name:?} would skip {loss} of {pattern:?} now, and all later ones that no other type matches"
            );
            let timers = self.waiting_timers(&[&pattern], None).await;
            let own = subscription.types.iter().find(|own| own.range.pattern == pattern);
            let declared_at = own.and_then(|own| own.backfilled_until()).map(Timestamp).and_then(commit_time);
            let backfill_remark = declared_at.map(|time| {
                format!(
                    "a later backfill delivers the unprocessed events from before {time}; newer events that are \
                    waiting now are lost"
                )
            });
            let report = TypeRemoval { name, pattern, types, events: loss.events(), timers, dropped };
            Ok(OperationOutcome::of(report).remarks(remark).remarks(backfill_remark).and(effect.confirm(&what)))
        })
    }
}

/// Polls a declaration while its owner is changing, because running workers appear to be missing during that time.
pub(super) async fn with_known_workers(tables: &ConsumerTables, row: DeclarationRow) -> Result<DeclarationRow, Fault> {
    let are_known = |row: &DeclarationRow| {
        let awaits_workers = row.crew.as_ref().and_then(report_of).is_some_and(|report| report.awaits_workers);
        has_current_report(row) && !row.is_between_owners && !awaits_workers
    };
    Ok(poll_declaration((tables, &row.name), OWNER_CHANGE_TIMEOUT, are_known).await?.unwrap_or(row))
}

/// Returns `false` while a new dispatcher has taken over, but has not written its first report. Until then, the row
/// still shows the workers that the previous dispatcher knew.
fn has_current_report(row: &DeclarationRow) -> bool {
    row.crew.as_ref().is_none_or(|crew| report_of(crew).is_some())
}

/// Resumes a consumer that stopped at a seemingly new type, whose earlier declaration a restore may have lost.
async fn decide_about_types(
    consumers: &Consumers,
    at: &Location,
    GapDecision { name, replays, was_restored }: GapDecision<'_>,
    gap: String,
    effect: Effect,
) -> Result<OperationOutcome<GapAcceptance>, Fault> {
    let tables = &at.tables;
    let earlier_events = LostEventCount::count(effect, Box::pin(consumers.count_before_declaration(at))).await;
    let accepted = effect.is_confirmed();
    if accepted {
        tables.decide_unsure_types(name, was_restored).await?;
        tables.accept_gap(name, &gap, replays).await?;
    }
    let accept = |flag| command(format!("consumers accept-gap {flag}--yes {}", shell_operand(name)));
    let choice = (!accepted).then(|| {
        hint!(
            "if the database was restored from a snapshot that lacked the type, let its events take effect:\n  {}\n\
             if the type is really new, skip its earlier events:\n  {}",
            accept("--restored "),
            accept("")
        )
    });
    let verb = if was_restored { "process" } else { "skip" };
    let what = format!("consumer {name:?} would {verb} {earlier_events} from before the declaration of its new types");
    let replays = replays.to_vec();
    let report = GapAcceptance {
        name: name.to_owned(),
        gap,
        replays,
        missed: earlier_events.events().filter(|_| !was_restored),
        repeated: None,
        accepted,
    };
    Ok(OperationOutcome::of(report).remarks(earlier_events.remark()).remarks(choice).and(effect.confirm(&what)))
}

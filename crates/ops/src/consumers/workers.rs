//! What only applies to consumers that workers have declared.

use std::time::Duration;

use serde::Serialize;
use waljet_dispatch::UNSURE_TYPE_GAP;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, DeclarationRow};
use waljet_event::matches_pattern;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_job::{Job, halt};

use super::Consumers;
use super::backfill::{check_drop, wait_for_drop};
use super::dry_run::DryRun;
use super::location::{Location, locate};
use super::polling::poll_declaration;
use super::reading::report_of;
use crate::error::{CONSUMER, CONSUMER_IN_USE, NO_GAP};
use crate::loss::Loss;
use crate::{Effect, Operation, Outcome};

/// A dispatcher that has just started needs a moment to find a gap.
const GAP_WAIT: Duration = Duration::from_secs(3);

/// A change of the owner takes at most a lease.
const OWNER_WAIT: Duration = Duration::from_secs(10);

/// What an operator says about a gap.
#[derive(Clone, Copy, Debug)]
pub struct GapDecision<'a> {
    /// The consumer.
    pub name: &'a str,
    /// The runs of `waljet replay` that fill the gap.
    pub replays: &'a [String],
    /// For a consumer that has stopped at a new type: whether its database was restored to before that type.
    pub was_restored: bool,
}

/// The gap after which a consumer continues.
#[derive(Debug, Serialize)]
pub struct GapAcceptance {
    /// The consumer.
    pub name: String,
    /// The id of the gap.
    pub gap: String,
    /// The runs of `waljet replay` whose copies it gets from now on.
    pub replays: Vec<String>,
    /// The most events that it misses if it continues like this; `None` if that is not known.
    pub missed: Option<u64>,
    /// The most events that may take effect twice; `None` if that is not known.
    pub repeated: Option<u64>,
    /// `false` in a dry run.
    pub accepted: bool,
}

/// A type that a consumer does not get any more.
#[derive(Debug, Serialize)]
pub struct TypeRemoval {
    /// The consumer.
    pub name: String,
    /// The type or pattern.
    #[serde(rename = "type")]
    pub pattern: String,
    /// Those that stay.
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
    pub fn accept_gap<'a>(&'a self, decision: GapDecision<'a>, effect: Effect) -> Job<'a, Outcome<GapAcceptance>> {
        Box::pin(async move {
            let (tables, declaration, consumer) = self.declared(decision.name).await?;
            let name = &*declaration.name.clone();
            let decision = GapDecision { name, ..decision };
            let with_gap = poll_declaration((&tables, name), GAP_WAIT, |row| row.gap.is_some()).await?;
            let declaration = with_gap.unwrap_or(declaration);
            let Some(gap) = declaration.gap.clone() else {
                let what = format!("no dispatcher has stopped at a gap of consumer {name:?}");
                let hint =
                    "if the list of consumers shows a gap, start the dispatcher and a worker, and repeat the command";
                return Err(halt(NO_GAP, what).hint(hint).into());
            };
            if gap.starts_with(UNSURE_TYPE_GAP) {
                let before = DryRun {
                    consumers: self,
                    tables: &tables,
                    row: consumer.as_ref(),
                    declaration: Some(&declaration),
                };
                return Ok(decide_about_types(before, decision, gap, effect).await?);
            }
            if decision.was_restored {
                let what =
                    format!("consumer {name:?} has stopped because its stream has lost events, not at a new type");
                return Err(halt(CONSUMER, what).hint("leave out --restored").into());
            }
            Ok(super::gap::accept(self, (&tables, consumer.as_ref()), decision, gap, effect).await?)
        })
    }

    /// Removes a declared type. Its waiting events are skipped.
    pub fn drop_type<'a>(&'a self, name: &'a str, pattern: &'a str, effect: Effect) -> Operation<'a, TypeRemoval> {
        Box::pin(async move {
            let (tables, declaration, consumer) = self.declared(name).await?;
            let declaration = with_known_workers(&tables, declaration).await?;
            let DeclarationRow { mut types, crew, .. } = declaration.clone();
            let name = &*declaration.name;
            let Some(index) = types.iter().position(|declared| declared == pattern) else {
                let what = format!("consumer {name:?} has no type {pattern:?}; found {types:?}");
                return Err(halt(CONSUMER, what).hint("name it exactly as it was declared").into());
            };
            let pattern = types.remove(index);
            check_drop(&declaration, &pattern)?;
            if crew.as_ref().is_some_and(|crew| crew.workers > 0 && !crew.unserved_types.contains(&pattern)) {
                let what = format!("a worker of consumer {name:?} has a handler for {pattern:?}");
                return Err(halt(CONSUMER_IN_USE, what).hint("deploy the workers without this handler first").into());
            }
            let before =
                DryRun { consumers: self, tables: &tables, row: consumer.as_ref(), declaration: Some(&declaration) };
            let is_lost = |kind: &str, _: Option<&str>| !types.iter().any(|other| matches_pattern(other, kind));
            let (earlier, uncounted) = before.in_backfills(effect, &pattern, &is_lost).await;
            let loss = Loss::count(effect, Box::pin(before.only_of(&pattern))).await.plus(earlier);
            let dropped = effect.is_confirmed();
            if dropped {
                let narrower: Vec<_> = types.iter().filter(|other| matches_pattern(&pattern, other)).collect();
                tables.drop_type(name, &pattern, &narrower).await?;
                wait_for_drop(&tables, name, crew.as_ref()).await?;
            }
            let what = format!(
                "consumer {name:?} would skip {loss} of {pattern:?} now, and all later ones that no other type matches"
            );
            let timers = self.waiting_timers(&[&pattern], None).await;
            Ok(Outcome::of(TypeRemoval {
                name: name.to_owned(),
                pattern,
                types,
                events: loss.events(),
                timers,
                dropped,
            })
            .remarks(uncounted)
            .remarks(loss.remark())
            .and(effect.confirm(&what)))
        })
    }

    /// Finds a consumer of workers. It has no row until a dispatcher has served it. The name may be an alias, so
    /// continue with that of the declaration.
    pub(super) async fn declared(
        &self,
        name: &str,
    ) -> Result<(ConsumerTables, DeclarationRow, Option<ConsumerRow>), Fault> {
        let Location { tables, consumer, declaration: Some(declaration), .. } = locate(&self.databases, name).await?
        else {
            let hint = "a service with the crate sets its subjects and accepts gaps in its code";
            return Err(halt(CONSUMER, format!("no worker has declared consumer {name:?}")).hint(hint));
        };
        Ok((tables, declaration, consumer))
    }
}

/// Reads a declaration again while its owner changes, since running workers seem to be missing then.
pub(super) async fn with_known_workers(tables: &ConsumerTables, row: DeclarationRow) -> Result<DeclarationRow, Fault> {
    let are_known = |row: &DeclarationRow| {
        let awaits_workers = row.crew.as_ref().and_then(report_of).is_some_and(|report| report.awaits_workers);
        is_up_to_date(row) && !row.is_between_owners && !awaits_workers
    };
    Ok(poll_declaration((tables, &row.name), OWNER_WAIT, are_known).await?.unwrap_or(row))
}

/// Reads a declaration again until it shows what a new owner can do.
pub(super) async fn with_first_report(tables: &ConsumerTables, row: DeclarationRow) -> Result<DeclarationRow, Fault> {
    Ok(poll_declaration((tables, &row.name), OWNER_WAIT, is_up_to_date).await?.unwrap_or(row))
}

/// Until a new owner has written its first report, the row shows the workers that the former one knew.
fn is_up_to_date(row: &DeclarationRow) -> bool {
    row.crew.as_ref().is_none_or(|crew| report_of(crew).is_some())
}

/// Lets a consumer continue that has stopped at a type which may be older than its declaration.
async fn decide_about_types(
    before: DryRun<'_>,
    GapDecision { name, replays, was_restored }: GapDecision<'_>,
    gap: String,
    effect: Effect,
) -> Result<Outcome<GapAcceptance>, Fault> {
    let (tables, earlier) = (before.tables, Loss::count(effect, Box::pin(before.before_declaration())).await);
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
    let what = format!("consumer {name:?} would {verb} {earlier} from before the declaration of its new types");
    let replays = replays.to_vec();
    let report = GapAcceptance {
        name: name.to_owned(),
        gap,
        replays,
        missed: earlier.events().filter(|_| !was_restored),
        repeated: None,
        accepted,
    };
    Ok(Outcome::of(report).remarks(earlier.remark()).remarks(choice).and(effect.confirm(&what)))
}

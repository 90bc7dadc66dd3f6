//! What only applies to consumers that workers have declared.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, matches_pattern};
use waljet_fault::{Fault, plain_text, shell_operand, shell_option};
use waljet_job::halt;
use waljet_postgres::consumers::{ConsumerRow, ConsumerTables, DeclarationRow};

use super::Consumers;
use super::reading::locate;
use crate::error::{CONSUMER, CONSUMER_IN_USE, NO_GAP};
use crate::{Effect, Operation, Outcome};

/// A dispatcher that has just started needs a moment to find a gap.
const GAP_WAIT: Duration = Duration::from_secs(3);
/// How long before its message an event may have been written, in microseconds.
const RELAY_DELAY: i64 = 60_000_000;

/// The gap after which a consumer continues.
#[derive(Debug, Serialize)]
pub struct GapAcceptance {
    /// The consumer.
    pub name: String,
    /// The id of the gap.
    pub gap: String,
    /// The runs of `waljet replay` whose copies it gets from now on.
    pub replays: Vec<String>,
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
    /// `false` in a dry run.
    pub dropped: bool,
}

impl Consumers {
    /// Lets a consumer continue after the gap at which its dispatcher has stopped.
    pub fn accept_gap<'a>(
        &'a self,
        name: &'a str,
        replays: &'a [String],
        effect: Effect,
    ) -> Operation<'a, GapAcceptance> {
        Box::pin(async move {
            let ((tables, mut declaration), deadline) = (self.declared(name).await?, Instant::now() + GAP_WAIT);
            let position = locate(&self.databases, name).await?.consumer;
            while declaration.gap.is_none() && Instant::now() < deadline {
                sleep(GAP_WAIT / 10).await;
                declaration =
                    tables.declarations().await?.into_iter().find(|row| row.name == name).unwrap_or(declaration);
            }
            let Some(gap) = declaration.gap else {
                let hint = "if the list of consumers shows a gap, start the dispatcher, and repeat the command";
                return Err(halt(NO_GAP, format!("no dispatcher has stopped at a gap of consumer {name:?}"))
                    .hint(hint)
                    .into());
            };
            let accepted = effect.is_confirmed();
            if accepted {
                tables.accept_gap(name, &gap, replays).await?;
            }
            let again = "copies take effect after later events of their aggregates. Unless the workers have the option \
                inbox, an event that has left the stream takes effect again if a replay or a catch-up brings it back";
            let filling = (!accepted && replays.is_empty()).then(|| how_to_fill(name, position.as_ref()));
            let later = replays.iter().map(|run| {
                format!(
                    "copies of run {run:?} also count if they come later: waljet replay {}",
                    shell_option("--run", run)
                )
            });
            let what = format!("consumer {name:?} would continue without the events that the stream has lost");
            let report = GapAcceptance { name: declaration.name, gap, replays: replays.to_vec(), accepted };
            Ok(Outcome::of(report).remarks(filling).remarks(later).remark(again).and(effect.confirm(&what)))
        })
    }

    /// Removes a declared type. Its waiting events are skipped.
    pub fn drop_type<'a>(&'a self, name: &'a str, pattern: &'a str, effect: Effect) -> Operation<'a, TypeRemoval> {
        Box::pin(async move {
            let (tables, DeclarationRow { mut types, crew, .. }) = self.declared(name).await?;
            let Some(index) = types.iter().position(|declared| declared == pattern) else {
                let what = format!("consumer {name:?} has no type {pattern:?}; found {types:?}");
                return Err(halt(CONSUMER, what).hint("name it exactly as it was declared").into());
            };
            let pattern = types.remove(index);
            if crew.is_some_and(|crew| crew.workers > 0 && !crew.unserved_types.contains(&pattern)) {
                let what = format!("a worker of consumer {name:?} has a handler for {pattern:?}");
                return Err(halt(CONSUMER_IN_USE, what).hint("deploy the workers without this handler first").into());
            }
            let dropped = effect.is_confirmed();
            if dropped {
                let narrower: Vec<_> = types.iter().filter(|other| matches_pattern(&pattern, other)).collect();
                tables.drop_type(name, &pattern, &narrower).await?;
            }
            let what = format!("consumer {name:?} would skip the events of {pattern:?} that no other type matches");
            Ok(Outcome::of(TypeRemoval { name: name.to_owned(), pattern, types, dropped }).and(effect.confirm(&what)))
        })
    }

    async fn declared(&self, name: &str) -> Result<(ConsumerTables, DeclarationRow), Fault> {
        let found = locate(&self.databases, name).await?;
        let Some(declaration) = found.declaration else {
            let hint = "a service with the crate sets its subjects and accepts gaps in its code";
            return Err(halt(CONSUMER, format!("no worker has declared consumer {name:?}")).hint(hint));
        };
        Ok((found.tables, declaration))
    }
}

/// Returns the two commands that bring the lost events back from the outbox.
fn how_to_fill(name: &str, consumer: Option<&ConsumerRow>) -> String {
    let (position, stored_at) = consumer.map_or((0, None), |row| (row.position, row.stored_at));
    let since = stored_at.filter(|_| position > 0).map_or(0, |time| time.0.saturating_sub(RELAY_DELAY));
    let (since, name) = (commit_time(Timestamp(since)).unwrap_or_default(), shell_operand(name));
    format!(
        "to fill the gap from the outbox instead (choose an earlier time if the relay was over a minute behind):\n  \
         waljet replay --since {since} --run gap{position} --yes\n  \
         waljet consumers accept-gap --replay gap{position} --yes {name}"
    )
}

/// Says what a consumer of workers waits for, if anything.
pub(super) fn remark(consumer: &super::ConsumerState) -> Option<String> {
    let (name, workers) = (plain_text(&shell_operand(&consumer.name)), consumer.of_workers.as_ref()?);
    if consumer.gap.is_some() {
        Some(format!("{name} stops at a gap; to see the ways to continue: waljet consumers accept-gap {name}"))
    } else if workers.workers.is_none() {
        Some(format!("no dispatcher serves {name}; start one: waljet dispatch"))
    } else if workers.workers == Some(0) {
        Some(format!("{name} has no worker, so its events wait"))
    } else {
        let types = plain_text(&workers.unserved_types.join(", "));
        let remedy = format!("start one, or: waljet consumers drop-type {name} TYPE");
        (!types.is_empty()).then(|| format!("no worker of {name} has a handler for {types}; {remedy}"))
    }
}

//! Determines, for `waljet trace`, the delivery state of events for each webhook target (endpoint).
//!
//! The state comes from the progress that the deliverer (the webhook sender) has saved in PostgreSQL. For each event, a
//! target gives one `Reaction`: it wants the event and has a state for it, or it "passes over" the event because of its
//! filters. When a single event is traced, the target's log of attempts adds when the endpoint accepted it.

use tokio::sync::OnceCell;
use waljet_config::Config;
use waljet_deliver::error::TABLES;
use waljet_deliver::{Mismatch, TargetRow, TargetStatus, TargetStore};
use waljet_fault::Remedy::StartDeliverer;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, shell_operand};
use waljet_postgres::consumers::EventProgress;

use super::consumers::only;
use super::step::{EffectStep, StepState, WaitReason};
use super::{MAX_PASSED_OVER_LISTED, Reaction, Reactions, TraceDepth};
use crate::Redaction;
use crate::overview::{SystemPart, of_target};
use crate::trace::finding::FoundEvent;
use crate::webhooks::attempts;

/// The maximum number of targets whose attempt log is read.
const MAX_ATTEMPT_LOGS: usize = 20;

/// What all targets have in common.
struct Deliverer<'a> {
    /// Whether a deliverer is running.
    is_running: bool,
    /// The runs of `waljet replay` whose copies are delivered.
    replays: &'a [String],
    redaction: Redaction,
}

/// Asks all targets.
pub(super) async fn all(config: &Config, events: &[FoundEvent], depth: TraceDepth) -> Result<Reactions, Fault> {
    let targets = TargetStore::new(&config.relay.source.connect);
    let options = &config.deliver.options;
    if !targets.is_installed().await? {
        return Ok(Vec::new());
    }
    let is_running = match targets.overview().await {
        Err(fault) if fault.code == TABLES => return Ok(Vec::new()),
        overview => overview?.owner.is_some(),
    };
    let deliverer = Deliverer { is_running, replays: &options.replays, redaction: Redaction::of(config) };
    let positions: Vec<_> = events
        .iter()
        .map(|found| found.stored().map_or((&found.event, None), |stored| (&stored.event, Some(stored.position))))
        .collect();
    let mut reactions = Reactions::new();
    // For each event, the number of targets that do not want it.
    let mut unwanted_counts = vec![0_usize; events.len()];
    // The index and the target of each reaction to which the attempt log adds details below.
    let mut with_logs = Vec::new();
    // Called once for each target, with one response for each event.
    let each = |target: TargetRow, status: TargetStatus, responses: Vec<Result<EventProgress, Mismatch>>| {
        for (index, (found, response)) in events.iter().zip(responses).enumerate() {
            let is_done = matches!(response, Ok(EventProgress::Done)) && deliverer.ignored_run(found).is_none();
            if is_done && depth == TraceDepth::OneEvent && with_logs.len() < MAX_ATTEMPT_LOGS {
                with_logs.push((reactions.len(), target.clone()));
            }
            let reaction = match response {
                Ok(progress) => deliverer.step(&status, found, progress).map(Reaction::Wants),
                Err(mismatch) => why_not(&target, mismatch).and_then(|why| {
                    unwanted_counts[index] += 1;
                    // There can be thousands of targets.
                    (unwanted_counts[index] <= MAX_PASSED_OVER_LISTED)
                        .then(|| Reaction::passes_over(SystemPart::Target, &target.name, why))
                }),
            };
            reactions.extend(reaction.map(|reaction| (index, reaction)));
        }
    };
    targets.progress(options, &positions, each).await?;
    for (index, count) in unwanted_counts.into_iter().enumerate() {
        reactions.push((index, Reaction::MorePassOver(count.saturating_sub(MAX_PASSED_OVER_LISTED))));
    }

    // If the last logged attempt of a finished event has no failure reason, report its time and number.
    let source = OnceCell::new();
    for (reaction_index, target) in with_logs {
        let (index, reaction) = &mut reactions[reaction_index];
        let log = attempts(config, (&targets, &source), &target).await.unwrap_or_default();
        let last = log.iter().rfind(|attempt| attempt.is_of(events[*index].event.original_id()));
        if let Some(last) = last.filter(|attempt| attempt.reason.is_none()) {
            let step = EffectStep::new(&target.name, StepState::Done, format!("accepted at {}", last.at));
            *reaction = Reaction::Wants(EffectStep { attempts: Some(last.attempt), ..step });
        }
    }
    Ok(reactions)
}

impl Deliverer<'_> {
    /// Returns the state of an event in one target; `None` if neither the stream nor the target's rows have the event.
    fn step(&self, target: &TargetStatus, found: &FoundEvent, progress: EventProgress) -> Option<EffectStep> {
        let name = &target.name;
        let step = match (progress, self.ignored_run(found)) {
            // The target has a row for the event, which is waiting, in flight or failed.
            (EventProgress::Open(row), _) => {
                // Unless the target is paused, its problem would only repeat the error of a failed event.
                let has_failed = row.attempts > 0 && target.state != "paused";
                let step = EffectStep::open(
                    name,
                    row,
                    "--target",
                    wait_reason(target).filter(|_| !has_failed),
                    &self.redaction,
                );
                // Offer to resume the whole target (`*`), because that also makes it retry its failed events at once.
                if step.state == StepState::Retry { EffectStep { resume: Some("*".to_owned()), ..step } } else { step }
            }
            _ if found.stored().is_none() => return None,
            (_, Some(run)) => EffectStep::ignores_copy(name, &run),
            (EventProgress::Ahead, None) => {
                EffectStep { attempts: Some(0), ..EffectStep::waiting(name, wait_reason(target)) }
            }
            (EventProgress::Done, None) if target.expired > 0 => {
                EffectStep::new(name, StepState::Unknown, "accepted, or among those that expired")
            }
            (EventProgress::Done, None) => EffectStep::new(name, StepState::Done, "accepted"),
        };
        let step = EffectStep { paused: step.resume.is_some() && target.state == "paused", ..step };
        // If no deliverer runs, that is the real reason why an event waits, or seems to be in flight.
        if self.is_running || !matches!(step.state, StepState::Waiting | StepState::Sending) {
            return Some(step);
        }
        let (what, hint) = ("no deliverer runs".to_owned(), Some(Hint::from(StartDeliverer)));
        Some(EffectStep { state: StepState::Waiting, what, hint, ..step })
    }

    /// Returns the name of the replay, if the stream has only a copy that is not delivered.
    fn ignored_run(&self, found: &FoundEvent) -> Option<String> {
        let run = found.stored()?.event.replay()?.into_owned();
        (!self.replays.contains(&run)).then_some(run)
    }
}

fn wait_reason(target: &TargetStatus) -> Option<WaitReason> {
    let resume = ["paused", "unhealthy"].contains(&&*target.state).then(|| "*".to_owned());
    // Report an operator's pause first, because it delays every event. `of_target` would prefer dead letters.
    if target.state == "paused" && target.pause_cause.is_none() {
        let hint = Some(command(format!("targets resume {}", shell_operand(&target.name))));
        return Some(WaitReason { what: "it is paused".to_owned(), hint, resume });
    }
    of_target(target).map(|problem| WaitReason { resume, ..problem.into() })
}

/// Explains why a target does not get an event. Other tenants' targets are omitted: there may be thousands of them.
fn why_not(target: &TargetRow, mismatch: Mismatch) -> Option<String> {
    match mismatch {
        Mismatch::Tenant => {
            target.options.tenant_id.is_none().then(|| "it takes only events without a tenant".to_owned())
        }
        Mismatch::Private => Some("the type is not in waljet.public_event_type".to_owned()),
        Mismatch::Type => Some(only("takes", &target.options.events)),
        Mismatch::Version => Some("it takes only other schema versions".to_owned()),
        Mismatch::Age => Some(format!("it was created at {}, and gets no older events", target.created_at)),
    }
}

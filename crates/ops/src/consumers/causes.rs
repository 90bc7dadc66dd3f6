//! Diagnoses why a consumer's events are waiting. The commands, the status page and the metrics all use these rules.
//!
//! `of` derives the causes from a `ConsumerState`, without I/O. First comes what stops the whole consumer, such as a
//! gap (the stream may have lost events) or a missing dispatcher. Pauses, workers, backfills and failed events follow.
//!
//! A consumer either has workers, to which a dispatcher hands its events, or is a service that reads the stream itself.
//! `of_workers` is `None` for such a service. The `owner` is the process that currently runs the consumer.

use waljet_dispatch::backfill::repair_command;
use waljet_dispatch::store::LateType;
use waljet_dispatch::{Backfill, PAUSED_WITHOUT_START, not_served_hint, start_hint};
use waljet_event::matches_pattern;
use waljet_fault::Remedy::{CatchUp, Init, StartDispatcher};
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint, shell_operand, shell_option, shell_word};

use super::handlers::{HandlerState, HandlerSummary};
use super::state::{ConsumerState, WaitCause, WorkersState};
use crate::problem::Condition::{self, Attention, Stuck};
use crate::problem::{dead_letters, events};

/// The error code for a consumer whose position is beyond the end of its stream.
pub(crate) const WENT_BACK: &str = "consumer-stream-went-back";

/// The names of the two causes that stand for events whose handler has returned an error.
pub(crate) const DEAD_LETTERS: &str = "dead letters";
pub(crate) const RETRYING: &str = "retrying";

/// The pattern that stands for the whole consumer.
pub(super) const ALL_TYPES: &str = "*";
/// The code of a consumer that has stopped because a restore may have lost the declaration of a type.
pub(super) const TYPE_UNSURE: &str = "consumer-type-unsure";

/// The name of the cause for events that were skipped before their handler existed. It delays no event.
const SKIPPED: &str = "skipped events";

impl WaitCause {
    fn normal(cause: &'static str, what: impl Into<String>) -> Self {
        Self { cause, what: what.into(), hint: None, condition: None, has_events: false, types: Vec::new() }
    }

    fn problem(condition: Condition, cause: &'static str, what: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self { condition: Some(condition), hint: Some(hint.into()), ..Self::normal(cause, what) }
    }

    fn of_types(self, types: &[String]) -> Self {
        Self { types: types.to_vec(), ..self }
    }

    /// Returns whether this cause delays all events of a type, and not only individual events that have failed.
    pub(crate) fn delays_type(&self, event_type: &str) -> bool {
        let matches = |pattern: &String| matches_pattern(pattern, event_type);
        !self.has_events && self.cause != SKIPPED && (self.types.is_empty() || self.types.iter().any(matches))
    }

    /// Returns the type or pattern that an operator can resume to clear this cause for `event_type`.
    pub(crate) fn resumed_by(&self, event_type: &str) -> Option<&str> {
        let resumable = [HandlerState::Paused, HandlerState::PausedByHandler, HandlerState::Down].map(<&str>::from);
        let own = self.types.iter().find(|pattern| matches_pattern(pattern, event_type))?;
        resumable.contains(&self.cause).then_some(own.as_str())
    }
}

/// Returns all causes for a consumer, starting with those that block the most events.
pub(crate) fn of(consumer: &ConsumerState) -> Vec<WaitCause> {
    let stop_cause = stop_cause(consumer);
    let is_running = stop_cause.is_none();
    let mut causes = Vec::from_iter(stop_cause);
    if let Some(workers) = &consumer.of_workers {
        causes.extend(workers.paused_types.iter().map(|pattern| pause(&consumer.name, pattern, workers)));
        causes.extend(workers.rival_stream.as_ref().map(|rival| unnamed_stream(consumer, rival)));
        if is_running {
            causes.extend(of_workers(&consumer.name, workers));
        }
        causes.extend(workers.late_types.iter().filter_map(|late| late_type_cause(&consumer.name, late, workers)));
    }
    causes.extend(failures(consumer));
    causes
}

/// Returns the cause that stops the whole consumer, if there is one.
fn stop_cause(consumer: &ConsumerState) -> Option<WaitCause> {
    let (cause, what, hint) = match (&consumer.of_workers, consumer.gap) {
        (workers, Some(code)) => {
            let accept = command(format!("consumers accept-gap {}", shell_operand(&consumer.name)));
            let way_to_continue = if workers.is_some() {
                accept
            } else {
                "start the service, whose error explains how to continue".into()
            };
            let (what, hint) = if code == TYPE_UNSURE {
                ("a restore may have lost the declaration of a type", way_to_continue)
            } else {
                let repair = if code == WENT_BACK { CatchUp.into() } else { command("repair") };
                (
                    "events may be missing in the stream",
                    hint!("first run {}; if events are still missing: {}", repair, way_to_continue),
                )
            };
            return Some(WaitCause::problem(Stuck, "gap", format!("{what} [{code}]"), hint));
        }
        (Some(WorkersState { awaits_start: true, .. }), _) => {
            let what = format!("it {PAUSED_WITHOUT_START}");
            return Some(WaitCause::problem(Stuck, "no start", what, start_hint(&consumer.name)));
        }
        // Only a dispatcher counts the workers, so `workers: None` means that no dispatcher serves the consumer.
        (Some(WorkersState { workers: None, named_stream: Some(stream), lacks_stream, is_in_copy, .. }), _) => {
            return Some(unserved_stream(&consumer.name, stream, *lacks_stream, *is_in_copy));
        }
        (Some(WorkersState { workers: None, .. }), _) => {
            return Some(WaitCause::problem(
                Stuck,
                "no dispatcher",
                "no dispatcher serves it",
                Hint::from(StartDispatcher),
            ));
        }
        (Some(WorkersState { obstacle: Some(why), .. }), _) => {
            let owner = consumer.owner.as_deref().unwrap_or_default();
            let what = format!("its dispatcher {owner} cannot send events to the workers: {why}");
            let hint = "check the log of that dispatcher; if a standby dispatcher can reach NATS, stop this \
                dispatcher so that the standby takes over";
            return Some(WaitCause::problem(Stuck, "stalled", what, hint));
        }
        (Some(WorkersState { workers: Some(0), .. }), _) => ("no worker", "it has no worker", "start a worker"),
        (None, _) if consumer.owner.is_none() => ("not running", "its service is not running", "start the service"),
        _ => return None,
    };
    Some(WaitCause::problem(Stuck, cause, what, hint))
}

/// Returns the cause for a consumer whose configured stream does not exist, or has no dispatcher.
fn unserved_stream(consumer: &str, stream: &str, is_missing: bool, is_in_copy: bool) -> WaitCause {
    if is_missing {
        let hint = hint!(
            "run {} for the service that publishes to this stream; if the name is wrong, correct it in the workers, \
             and run: {}",
            Init,
            command(format!("consumers move --stream STREAM {}", shell_operand(consumer)))
        );
        WaitCause::problem(
            Stuck,
            "no stream",
            format!("it is configured for stream {stream:?}, which does not exist"),
            hint,
        )
    } else {
        let hint = hint!(
            "{}; if the configuration has the stream, start a dispatcher: {}",
            not_served_hint(consumer, is_in_copy),
            StartDispatcher
        );
        WaitCause::problem(Stuck, "no dispatcher", format!("no dispatcher serves it with its stream {stream:?}"), hint)
    }
}

/// Returns the cause for a consumer that names no stream, while two dispatchers would assign it different ones.
fn unnamed_stream(ConsumerState { name, stream, .. }: &ConsumerState, rival: &str) -> WaitCause {
    let what = format!(
        "its workers name no stream; it reads {stream:?} only because the dispatcher of that stream saw it \
         first, while another dispatcher reads {rival:?}"
    );
    let hint = hint!(
        "specify the correct stream in its workers, and run: {}",
        command(format!("consumers move --stream STREAM {}", shell_operand(name)))
    );
    WaitCause::problem(Attention, "unnamed stream", what, hint)
}

fn pause(consumer: &str, pattern: &String, workers: &WorkersState) -> WaitCause {
    let paused = if pattern == ALL_TYPES { "it" } else { pattern };
    let is_ignored = workers.workers.is_some() && !workers.confirmed_pauses.contains(pattern);
    let ignored = if is_ignored { ", but its dispatcher has not confirmed that" } else { "" };
    // A command leaves no note, and `waljet copy` pauses all.
    let note = workers.pause_notes.get(pattern).map(|note| format!(" ({note})")).unwrap_or_default();
    let who = if workers.is_in_copy && pattern == ALL_TYPES { "waljet copy or an operator" } else { "an operator" };
    let what = format!("{who} has paused {paused}{note}{ignored}");
    WaitCause::problem(Attention, "paused", what, resume_command(consumer, pattern))
        .of_types(std::slice::from_ref(pattern))
}

/// Returns the causes that a running dispatcher reports about the workers and their handlers.
fn of_workers(consumer: &str, workers: &WorkersState) -> Vec<WaitCause> {
    let mut causes = Vec::new();
    if let Some(reason) = &workers.returning {
        let what = format!("its workers return their tasks unprocessed: {reason}");
        causes.push(WaitCause::problem(Stuck, "tasks returned", what, "check the log of the workers"));
    }
    if !workers.unserved_types.is_empty() {
        let what = format!("no worker has a handler for {}", workers.unserved_types.join(", "));
        let pattern = match &workers.unserved_types[..] {
            [only] if !only.starts_with('-') => shell_word(only),
            _ => "TYPE".to_owned(),
        };
        let drop = command(format!("consumers drop-type {} {pattern}", shell_operand(consumer)));
        let hint = hint!("start a worker with this handler, or drop the type: {}", drop);
        causes.push(WaitCause::problem(Stuck, "no handler", what, hint).of_types(&workers.unserved_types));
    }
    causes.extend(workers.handlers.iter().filter_map(|handler| handler_cause(consumer, handler)));
    if workers.is_move_limit_reached {
        let what = "its database has reached the limit for waiting events, so they delay other events in the stream";
        let hint = "let the workers process the waiting events, or raise dispatch.max_moved_events";
        causes.push(WaitCause::problem(Attention, "move limit", what, hint));
    }
    causes
}

/// Returns the cause for a type whose handler came after its first events: a backfill, or the need for one.
fn late_type_cause(consumer: &str, late: &LateType, workers: &WorkersState) -> Option<WaitCause> {
    let pattern = &late.pattern;
    let cause = match &late.backfill {
        Some(backfill) if workers.is_search_stalled && backfill.is_searching() => {
            let what = format!("the backfill of {pattern} cannot read the stream after message {}", backfill.after);
            WaitCause::problem(Stuck, "backfill", what, "check the log of the dispatcher, which keeps retrying")
        }
        Some(Backfill { after, to: Some(to), .. }) => {
            WaitCause::normal("backfill", format!("the backfill of {pattern} is at message {} of {to}", after.min(to)))
        }
        Some(_) => WaitCause::normal("backfill", format!("the backfill of {pattern} has not started yet")),
        None if late.is_unchecked && workers.is_search_stalled => {
            let what = format!("the search for earlier events of {pattern} cannot read the stream");
            WaitCause::problem(Stuck, "backfill", what, "check the log of the dispatcher, which keeps retrying")
        }
        None if late.is_unchecked => {
            WaitCause::normal("backfill", format!("the dispatcher is searching for earlier events of {pattern}"))
        }
        None => {
            let what = format!("the first events of {pattern} came before its handler, and were skipped");
            WaitCause::problem(Attention, SKIPPED, what, repair_command(consumer, pattern, late.skipped?))
        }
    };
    Some(cause.of_types(std::slice::from_ref(pattern)))
}

fn handler_cause(consumer: &str, handler: &HandlerSummary) -> Option<WaitCause> {
    let (state, name) = (handler.state.into(), format!("the handler for {}", handler.name()));
    let cause = match (handler.state, &handler.limits) {
        (HandlerState::Working | HandlerState::Retrying | HandlerState::Paused, _) => return None,
        (HandlerState::Down, _) if handler.down_tenants > 0 => {
            let count = handler.down_tenants;
            let what = format!("{name} is down for {count} of its tenants: their circuit breakers are open");
            WaitCause::problem(Stuck, state, what, list_command(consumer))
        }
        (HandlerState::Down, _) => {
            let what = format!("{name} is down: it fails for every aggregate, so its circuit breaker is open");
            WaitCause::problem(Stuck, state, what, list_command(consumer))
        }
        (HandlerState::PausedByHandler, _) => {
            WaitCause::normal(state, format!("{name} has asked for a pause{}", handler.until()))
        }
        (HandlerState::Conflicts, _) => {
            WaitCause::normal(state, format!("the transactions of {name} conflict, so fewer run at once"))
        }
        (HandlerState::Limited, Some(limits)) => WaitCause::normal(state, format!("{name} is limited to {limits}")),
        (HandlerState::Limited, None) => WaitCause::normal(state, format!("{name} is limited")),
    };
    Some(cause.of_types(&handler.types))
}

/// Returns the causes that concern single events: dead letters, retries and postponed events.
fn failures(consumer: &ConsumerState) -> impl Iterator<Item = WaitCause> {
    let ConsumerState { dead_letters: dead, behind_dead_letters, failing, postponed, .. } = *consumer;
    let list = list_command(&consumer.name);
    // `passed` counts the dead letters that later events have passed instead of waiting for them. Only the others make
    // the consumer stuck. Passed ones need attention for a day; then they count as `passed_long_ago`, and
    // `problems::remark` mentions them instead.
    let condition = if dead > consumer.passed { Stuck } else { Attention };
    let causes = [
        (dead > consumer.passed_long_ago).then(|| {
            WaitCause::problem(condition, DEAD_LETTERS, dead_letters(dead, behind_dead_letters), list.clone())
        }),
        (failing > 0).then(|| {
            WaitCause::problem(
                Attention,
                RETRYING,
                format!("{} failed; more attempts follow", events(failing)),
                list.clone(),
            )
        }),
        (postponed > 0).then(|| WaitCause {
            hint: Some(list.clone()),
            ..WaitCause::normal("postponed", format!("a handler has postponed {}", events(postponed)))
        }),
    ];
    causes.into_iter().flatten().map(|cause| WaitCause { has_events: true, ..cause })
}

/// Returns the command that ends a pause.
pub(super) fn resume_command(consumer: &str, pattern: &str) -> Hint {
    let pattern = match pattern {
        ALL_TYPES => String::new(),
        // A command can have only one `--`.
        _ if consumer.starts_with('-') => shell_word(pattern),
        _ => shell_operand(pattern),
    };
    command(format!("consumers resume {} {pattern}", shell_operand(consumer)))
}

fn list_command(consumer: &str) -> Hint {
    command(format!("dead-letters list {}", shell_option("--consumer", consumer)))
}

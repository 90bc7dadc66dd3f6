//! Why the events of a consumer wait. The commands, the page and the metrics all take it from here.

use serde::Serialize;
use waljet_dispatch::backfill::repair_command;
use waljet_dispatch::store::LateType;
use waljet_dispatch::{Backfill, not_served_hint};
use waljet_event::matches_pattern;
use waljet_fault::Remedy::{CatchUp, Init, StartDispatcher};
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint, shell_operand, shell_option, shell_word};

use super::handlers::{Handler, HandlerState};
use super::{ConsumerState, WorkersState};
use crate::problem::Condition::{self, Attention, Stuck};
use crate::problem::{dead_letters, events};

/// The code of a consumer that is ahead of its stream.
pub(crate) const WENT_BACK: &str = "consumer-stream-went-back";

/// The causes whose events have an error.
pub(crate) const DEAD_LETTERS: &str = "dead letters";
pub(crate) const RETRYING: &str = "retrying";

/// The pattern that stands for the whole consumer.
pub(super) const ALL_TYPES: &str = "*";
/// The code of a consumer that has stopped because a restore may have lost the declaration of a type.
pub(super) const TYPE_UNSURE: &str = "consumer-type-unsure";

/// The cause whose events do not wait, but were passed over.
const SKIPPED: &str = "skipped events";

/// One reason why events wait. It has no value of an event.
#[derive(Clone, Debug, Serialize)]
pub struct Cause {
    /// A word or two, such as `down`. Scripts and alerts rely on these.
    pub cause: &'static str,
    /// The same in a sentence.
    pub what: String,
    /// What helps.
    pub hint: Option<Hint>,
    /// How bad it is. `None` if it is normal for as long as no event is late.
    #[serde(skip)]
    pub(crate) condition: Option<Condition>,
    /// Whether `waljet dead-letters list` shows the events.
    #[serde(skip)]
    pub(crate) has_events: bool,
    /// The types and patterns whose events it holds back. Empty if it does not depend on the type.
    #[serde(skip)]
    types: Vec<String>,
}

impl Cause {
    fn normal(cause: &'static str, what: impl Into<String>) -> Self {
        Self { cause, what: what.into(), hint: None, condition: None, has_events: false, types: Vec::new() }
    }

    fn problem(condition: Condition, cause: &'static str, what: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self { condition: Some(condition), hint: Some(hint.into()), ..Self::normal(cause, what) }
    }

    fn of_types(self, types: &[String]) -> Self {
        Self { types: types.to_vec(), ..self }
    }

    /// Returns whether it holds back any event of a type, and not only certain ones that have failed.
    pub(crate) fn holds_back(&self, event_type: &str) -> bool {
        let matches = |pattern: &String| matches_pattern(pattern, event_type);
        !self.has_events && self.cause != SKIPPED && (self.types.is_empty() || self.types.iter().any(matches))
    }

    /// Returns the type or pattern that an operator can resume to end it for the events of a type.
    pub(crate) fn resumed_by(&self, event_type: &str) -> Option<&str> {
        let resumable = [HandlerState::Paused, HandlerState::PausedByHandler, HandlerState::Down].map(<&str>::from);
        let own = self.types.iter().find(|pattern| matches_pattern(pattern, event_type))?;
        resumable.contains(&self.cause).then_some(own.as_str())
    }
}

/// Finds all causes. Those that stop the most events come first.
pub(crate) fn of(consumer: &ConsumerState) -> Vec<Cause> {
    let standstill = standstill(consumer);
    let is_running = standstill.is_none();
    let mut causes = Vec::from_iter(standstill);
    if let Some(workers) = &consumer.of_workers {
        causes.extend(workers.paused_types.iter().map(|pattern| pause(&consumer.name, pattern, workers)));
        causes.extend(workers.rival_stream.as_ref().map(|rival| unnamed_stream(consumer, rival)));
        if is_running {
            causes.extend(of_workers(&consumer.name, workers));
        }
        causes.extend(workers.late_types.iter().filter_map(|late| of_late_type(&consumer.name, late, workers)));
    }
    causes.extend(failures(consumer));
    causes
}

fn standstill(consumer: &ConsumerState) -> Option<Cause> {
    let (cause, what, hint) = match (&consumer.of_workers, consumer.gap) {
        (workers, Some(code)) => {
            let accept = command(format!("consumers accept-gap {}", shell_operand(&consumer.name)));
            let then =
                if workers.is_some() { accept } else { "start the service: its error says how to continue".into() };
            let (what, hint) = if code == TYPE_UNSURE {
                ("a restore may have lost the declaration of a type", then)
            } else {
                let repair = if code == WENT_BACK { CatchUp.into() } else { command("repair") };
                ("events may be missing in the stream", hint!("first: {}; if the gap stays: {}", repair, then))
            };
            return Some(Cause::problem(Stuck, "gap", format!("{what} [{code}]"), hint));
        }
        (Some(WorkersState { workers: None, named_stream: Some(stream), lacks_stream, is_in_copy, .. }), _) => {
            return Some(unserved_stream(&consumer.name, stream, *lacks_stream, *is_in_copy));
        }
        (Some(WorkersState { workers: None, .. }), _) => {
            return Some(Cause::problem(
                Stuck,
                "no dispatcher",
                "no dispatcher serves it",
                Hint::from(StartDispatcher),
            ));
        }
        (Some(WorkersState { obstacle: Some(why), .. }), _) => {
            let owner = consumer.owner.as_deref().unwrap_or_default();
            let what = format!("its dispatcher {owner} gets no events to the workers: {why}");
            let hint = "read the log of that process; if a dispatcher that stands by reaches NATS, stop this one";
            return Some(Cause::problem(Stuck, "stalled", what, hint));
        }
        (Some(WorkersState { workers: Some(0), .. }), _) => ("no worker", "it has no worker", "start a worker"),
        (None, _) if consumer.owner.is_none() => ("not running", "its service is not running", "start the service"),
        _ => return None,
    };
    Some(Cause::problem(Stuck, cause, what, hint))
}

fn unserved_stream(consumer: &str, stream: &str, is_missing: bool, is_in_copy: bool) -> Cause {
    if is_missing {
        let hint = hint!(
            "run {} for the service that publishes there; if the name is wrong, correct it in the workers, and \
             run: {}",
            Init,
            command(format!("consumers move --stream STREAM {}", shell_operand(consumer)))
        );
        Cause::problem(Stuck, "no stream", format!("it names stream {stream:?}, which does not exist"), hint)
    } else {
        let hint = hint!(
            "{}; if the configuration has the stream, start a dispatcher: {}",
            not_served_hint(consumer, is_in_copy),
            StartDispatcher
        );
        Cause::problem(Stuck, "no dispatcher", format!("no dispatcher serves it with its stream {stream:?}"), hint)
    }
}

fn unnamed_stream(ConsumerState { name, stream, .. }: &ConsumerState, rival: &str) -> Cause {
    let what = format!(
        "its workers name no stream; it reads {stream:?} only because that dispatcher saw it first, and another one \
         has {rival:?}"
    );
    let hint = hint!(
        "name the right one in its workers, and with: {}",
        command(format!("consumers move --stream STREAM {}", shell_operand(name)))
    );
    Cause::problem(Attention, "unnamed stream", what, hint)
}

fn pause(consumer: &str, pattern: &String, workers: &WorkersState) -> Cause {
    let paused = if pattern == ALL_TYPES { "it" } else { pattern };
    let is_ignored = workers.workers.is_some() && !workers.confirmed_pauses.contains(pattern);
    let ignored = if is_ignored { ", but its dispatcher has not confirmed that" } else { "" };
    // The tables do not say who has paused a consumer, and `waljet copy` pauses all.
    let who = if workers.is_in_copy && pattern == ALL_TYPES { "waljet copy or an operator" } else { "an operator" };
    let what = format!("{who} has paused {paused}{ignored}");
    Cause::problem(Attention, "paused", what, resume_command(consumer, pattern)).of_types(std::slice::from_ref(pattern))
}

fn of_workers(consumer: &str, workers: &WorkersState) -> Vec<Cause> {
    let mut causes = Vec::new();
    if let Some(reason) = &workers.returning {
        let what = format!("its workers return their tasks: {reason}");
        causes.push(Cause::problem(Stuck, "tasks returned", what, "read the log of the workers"));
    }
    if !workers.unserved_types.is_empty() {
        let what = format!("no worker has a handler for {}", workers.unserved_types.join(", "));
        let pattern = match &workers.unserved_types[..] {
            [only] if !only.starts_with('-') => shell_word(only),
            _ => "TYPE".to_owned(),
        };
        let drop = command(format!("consumers drop-type {} {pattern}", shell_operand(consumer)));
        let hint = hint!("start one, or: {}", drop);
        causes.push(Cause::problem(Stuck, "no handler", what, hint).of_types(&workers.unserved_types));
    }
    causes.extend(workers.handlers.iter().filter_map(|handler| of_handler(consumer, handler)));
    if workers.is_move_limit_reached {
        let what = "its database holds as many waiting events as it may, so they hold back others in the stream";
        let hint = "let the waiting events take effect, or raise dispatch.max_moved_events";
        causes.push(Cause::problem(Attention, "move limit", what, hint));
    }
    causes
}

fn of_late_type(consumer: &str, late: &LateType, workers: &WorkersState) -> Option<Cause> {
    let pattern = &late.pattern;
    let cause = match &late.backfill {
        Some(_) if workers.workers > Some(0) && !workers.runs_backfills => {
            let what = format!("the backfill of {pattern} waits for a dispatcher of waljet 0.5.0 or later");
            Cause::problem(Attention, "backfill", what, "upgrade the dispatchers")
        }
        Some(backfill) if workers.is_search_stalled && backfill.is_searching() => {
            let what = format!("the backfill of {pattern} cannot read the stream after message {}", backfill.after);
            Cause::problem(Stuck, "backfill", what, "read the log of the dispatcher, which keeps trying")
        }
        Some(Backfill { after, to: Some(to), .. }) => {
            Cause::normal("backfill", format!("the backfill of {pattern} is at message {} of {to}", after.min(to)))
        }
        Some(_) => Cause::normal("backfill", format!("the backfill of {pattern} has not started yet")),
        None => {
            let what = format!("the first events of {pattern} came before its handler, and were skipped");
            Cause::problem(Attention, SKIPPED, what, repair_command(consumer, pattern, late.skipped?))
        }
    };
    Some(cause.of_types(std::slice::from_ref(pattern)))
}

fn of_handler(consumer: &str, handler: &Handler) -> Option<Cause> {
    let (state, name) = (handler.state.into(), format!("the handler for {}", handler.name()));
    let cause = match (handler.state, &handler.limits) {
        (HandlerState::Working | HandlerState::Retrying | HandlerState::Paused, _) => return None,
        (HandlerState::Down, _) if handler.down_tenants > 0 => {
            let count = handler.down_tenants;
            let what = format!("{name} is down for {count} of its tenants: their circuit breakers are open");
            Cause::problem(Stuck, state, what, list_command(consumer))
        }
        (HandlerState::Down, _) => {
            let what = format!("{name} is down: it fails for every aggregate, so its circuit breaker is open");
            Cause::problem(Stuck, state, what, list_command(consumer))
        }
        (HandlerState::PausedByHandler, _) => {
            Cause::normal(state, format!("{name} has asked for a pause{}", handler.until()))
        }
        (HandlerState::Conflicts, _) => {
            Cause::normal(state, format!("the transactions of {name} conflict, so fewer run at once"))
        }
        (HandlerState::Limited, Some(limits)) => Cause::normal(state, format!("{name} is limited to {limits}")),
        (HandlerState::Limited, None) => Cause::normal(state, format!("{name} is limited")),
    };
    Some(cause.of_types(&handler.types))
}

fn failures(consumer: &ConsumerState) -> impl Iterator<Item = Cause> {
    let ConsumerState { dead_letters: dead, behind_dead_letters, failing, postponed, .. } = *consumer;
    let list = list_command(&consumer.name);
    // Nothing waits for a passed dead letter, and jobs that fail for good are usual. After a day, it is only a remark.
    let condition = if dead > consumer.passed { Stuck } else { Attention };
    let causes = [
        (dead > consumer.passed_long_ago)
            .then(|| Cause::problem(condition, DEAD_LETTERS, dead_letters(dead, behind_dead_letters), list.clone())),
        (failing > 0).then(|| {
            Cause::problem(
                Attention,
                RETRYING,
                format!("{} failed; more attempts follow", events(failing)),
                list.clone(),
            )
        }),
        (postponed > 0).then(|| Cause {
            hint: Some(list.clone()),
            ..Cause::normal("postponed", format!("a handler has postponed {}", events(postponed)))
        }),
    ];
    causes.into_iter().flatten().map(|cause| Cause { has_events: true, ..cause })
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

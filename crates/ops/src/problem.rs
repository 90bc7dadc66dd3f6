//! A problem that needs an operator's attention, and shared helpers for describing problems.

use std::time::Duration;

use serde::Serialize;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, Remedy, counted, hint, plain_text};
use waljet_jetstream::error::{PERMISSION, TIMEOUT};
use waljet_job::units::format_duration;
use waljet_pipeline::error::{DEAD_LETTERS_UNAVAILABLE, JOURNAL};
use waljet_postgres::error::PRIVILEGE;

/// An event that has waited for this many seconds is late, even if nothing has failed.
pub(crate) const LATE: f64 = 60.0;

/// A kind of component that an event passes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the terms of the manual")]
pub enum SystemPart {
    Timers,
    Outbox,
    Relay,
    Stream,
    Consumer,
    #[serde(rename = "durable consumer")]
    DurableConsumer,
    Webhooks,
    Target,
}

impl SystemPart {
    /// Returns the name that JSON and the metrics have for the part.
    pub(crate) fn label(self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().to_owned()
    }

    /// Formats one line: the part and its name, what is wrong, and the hint.
    pub(crate) fn line(self, name: &str, what: &Hint, hint: Option<&Hint>) -> Hint {
        let owner = format!("{} {name}", self.label());
        let hint_suffix = hint.map(|hint| hint!("; {}", hint)).unwrap_or_default();
        hint!("{}: {}{}", plain_text(owner.trim_end()), what.escaped(), hint_suffix)
    }
}

/// The health of a part, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// Events wait until an operator acts.
    Stuck,
    /// Events are late, and may get through by themselves.
    Attention,
    /// The state of the part cannot be read from this process.
    Unknown,
    /// Events flow.
    Good,
}

/// Something that prevents events from being processed. It contains no event data, so viewing it needs no token.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// The affected part.
    pub part: SystemPart,
    /// The name of the consumer or the target.
    pub name: String,
    /// The database of a consumer.
    pub database: Option<String>,
    /// The severity.
    pub condition: Condition,
    /// What is wrong.
    pub what: Hint,
    /// A command that helps.
    pub hint: Option<Hint>,
    /// Whether `waljet dead-letters list` shows the events.
    pub has_events: bool,
    /// The condition in a word or two. The alert `WaljetProblem` selects problems by it.
    #[serde(skip)]
    pub(crate) state: &'static str,
}

impl Problem {
    /// Formats one line: the affected part, what is wrong, and the hint.
    pub fn line(&self) -> Hint {
        self.part.line(&self.name, &self.what, self.hint.as_ref())
    }

    pub(crate) fn new(
        part: SystemPart,
        name: &str,
        condition: Condition,
        state: &'static str,
        what: impl Into<Hint>,
    ) -> Self {
        let (name, what) = (name.to_owned(), what.into());
        Self { part, name, database: None, condition, what, hint: None, has_events: false, state }
    }

    pub(crate) fn hint(self, hint: impl Into<Hint>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Marks the problem as having events that `waljet dead-letters list` shows with `flag`, and hints at that command.
    pub(crate) fn with_events(self, flag: &str) -> Self {
        Self { has_events: true, ..self.hint(command(format!("dead-letters list {flag}"))) }
    }
}

/// Explains why something cannot be read. A permission error is permanent, so its hint with the grant is included.
/// That also applies to NATS timeouts, because NATS rejects a request by not replying.
pub(crate) fn explain_read_failure(fault: &Fault) -> Hint {
    let is_refusal = [PRIVILEGE, JOURNAL, DEAD_LETTERS_UNAVAILABLE, PERMISSION, TIMEOUT].contains(&fault.code);
    let hint =
        fault.advice.as_ref().filter(|_| is_refusal || fault.remedy == Remedy::Grant).map(|hint| hint!("; {}", hint));
    hint!("{}{}", fault.summary(), hint.unwrap_or_default())
}

/// Says for how long the oldest event has waited, if it is late.
pub(crate) fn late(lag_seconds: Option<f64>) -> Option<String> {
    late_after(LATE, lag_seconds?)
}

/// Like [`late`], with a custom threshold in seconds.
pub(crate) fn late_after(limit: f64, lag_seconds: f64) -> Option<String> {
    let seconds = Some(lag_seconds).filter(|seconds| *seconds >= limit)?;
    Some(format!("its oldest event has waited for {}", format_duration(Duration::from_secs(seconds as u64))))
}

pub(crate) fn events(count: u64) -> String {
    counted(count, "event")
}

pub(crate) fn dead_letters(dead: u64, waiting: u64) -> String {
    let more = if waiting > 0 { format!(", and {} waiting", events(waiting)) } else { String::new() };
    counted(dead, "dead letter") + &more
}

//! The state of one event in one consumer or webhook target, as `waljet trace` shows it, with a hint if it is not done.

use serde::Serialize;
use waljet_event::headers;
use waljet_fault::hint::command;
use waljet_fault::{Hint, shell_operand, shell_option};
use waljet_pipeline::dead_letter::HistoryEntry;
use waljet_postgres::consumers::OpenRow;

use crate::Redaction;
use crate::history::SKIP;
use crate::overview::Problem;

/// The state of an event in one consumer or target.
#[derive(Debug, Serialize)]
pub struct EffectStep {
    /// The name of the consumer or target.
    pub name: String,
    /// The database of a consumer.
    pub database: Option<String>,
    /// The state of the event.
    pub state: StepState,
    /// A description of the state, with the reason.
    pub what: String,
    /// A command that helps.
    pub hint: Option<Hint>,
    /// How often the event was tried, if that is known.
    pub attempts: Option<u32>,
    /// The number with which the failed event is retried or discarded.
    pub letter: Option<u64>,
    /// The id of the earlier event that blocks this one.
    pub behind: Option<String>,
    /// The type or pattern that has to be resumed so that the event is tried; `*` for the consumer or target itself.
    pub resume: Option<String>,
    /// Whether the target to resume is paused. Resuming any other target only makes it retry at once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
}

/// The processing state of an event in a consumer or target. Scripts rely on the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// The event has been processed or delivered.
    Done,
    /// The event has not been attempted yet.
    Waiting,
    /// A webhook request for the event is in flight.
    Sending,
    /// The event has failed, and will be retried.
    Retry,
    /// The event is no longer retried.
    Dead,
    /// There is no record of what happened to the event.
    Unknown,
}

/// Why a consumer or target is not processing an event.
#[derive(Clone)]
pub(super) struct WaitReason {
    pub(super) what: String,
    pub(super) hint: Option<Hint>,
    /// The type or pattern to resume, as in [`EffectStep`].
    pub(super) resume: Option<String>,
}

impl WaitReason {
    pub(super) fn plain(what: &str) -> Self {
        Self { what: what.to_owned(), hint: None, resume: None }
    }
}

impl From<Problem> for WaitReason {
    fn from(Problem { what, hint, .. }: Problem) -> Self {
        Self { what: what.plain(), hint, resume: None }
    }
}

impl EffectStep {
    pub(super) fn new(name: &str, state: StepState, what: impl Into<String>) -> Self {
        let (name, what) = (name.to_owned(), what.into());
        Self {
            name,
            database: None,
            state,
            what,
            hint: None,
            attempts: None,
            letter: None,
            behind: None,
            resume: None,
            paused: false,
        }
    }

    /// Describes an event that has not been attempted.
    pub(super) fn waiting(name: &str, wait_reason: Option<WaitReason>) -> Self {
        let WaitReason { what, hint, resume } = wait_reason.unwrap_or_else(|| WaitReason::plain("not reached yet"));
        Self { hint, resume, ..Self::new(name, StepState::Waiting, what) }
    }

    /// Describes an event that has a row in the database. `flag` is `--consumer` or `--target`, for the hint.
    pub(super) fn open(
        name: &str,
        row: OpenRow,
        flag: &str,
        wait_reason: Option<WaitReason>,
        redaction: &Redaction,
    ) -> Self {
        let error = row.error.map(|error| redaction.text(&error).into_owned());
        let with_letter = |state, what: String, verb| Self {
            hint: Some(command(format!("dead-letters {verb} {} {}", row.number, shell_option(flag, name)))),
            letter: (!row.is_discarded).then_some(row.number),
            ..Self::new(name, state, what)
        };
        let step = match (row.behind, error) {
            _ if row.is_discarded => with_letter(StepState::Dead, discarded(row.last_change, redaction), "show"),
            (_, error) if row.is_dead => with_letter(
                StepState::Dead,
                format!("dead letter {}: {}", row.number, error.unwrap_or_default()),
                "retry",
            ),
            (_, error) if row.is_being_sent => {
                let before = error.map(|error| format!("; attempt {} failed: {error}", row.attempts));
                Self::new(name, StepState::Sending, format!("a request is in flight{}", before.unwrap_or_default()))
            }
            (Some(earlier), _) => Self::behind(name, redaction.column("id", earlier)),
            (None, Some(error)) if row.is_postponed || row.attempts > 0 => {
                let result = match row.attempts {
                    _ if row.is_postponed => "the handler has postponed it".to_owned(),
                    attempts => format!("attempt {attempts} failed"),
                };
                let due = row
                    .due
                    .and_then(headers::commit_time)
                    .map_or_else(|| "as soon as possible".to_owned(), |due| format!("at {due}"));
                with_letter(StepState::Retry, format!("{result}: {error}; again {due}"), "show").delayed_by(wait_reason)
            }
            (None, reason) => {
                let own = || WaitReason::plain(reason.as_deref().unwrap_or("it waits for its turn"));
                Self::waiting(name, Some(wait_reason.unwrap_or_else(own)))
            }
        };
        Self { attempts: Some(row.attempts), ..step }
    }

    /// Describes a replayed copy, for a consumer or target that ignores the copies of that run.
    pub(super) fn ignores_copy(name: &str, run: &str) -> Self {
        let what = format!("it ignores the copies of replay {run}; it may have had the event itself");
        Self::new(name, StepState::Unknown, what)
    }

    /// Describes an event that waits for the `earlier` event of its aggregate.
    fn behind(name: &str, earlier: String) -> Self {
        let step = Self::new(name, StepState::Waiting, format!("behind event {earlier} of its aggregate"));
        Self { hint: Some(command(format!("trace {}", shell_operand(&earlier)))), behind: Some(earlier), ..step }
    }

    /// Adds the reason why the retry of a failed event may be delayed.
    fn delayed_by(self, wait_reason: Option<WaitReason>) -> Self {
        let Some(WaitReason { what, resume, .. }) = wait_reason else { return self };
        Self { what: format!("{}, or later: {what}", self.what), resume, ..self }
    }
}

/// Describes a discarded event, including who skipped it with `waljet consumers skip`.
fn discarded(last_change: Option<HistoryEntry>, redaction: &Redaction) -> String {
    match last_change.filter(|change| change.did == SKIP) {
        Some(HistoryEntry { by, at, reason, .. }) => {
            format!("{by} skipped it at {at}: {}", redaction.text(&reason.unwrap_or_default()))
        }
        None => "it was discarded".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::Timestamp;

    use super::*;

    #[test]
    fn a_failed_event_says_why_and_when_it_is_tried_again_without_redacted_values() {
        let redaction = Redaction::of(&waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n"));
        let step = |error: &str| {
            let row = OpenRow {
                number: 7,
                attempts: 2,
                error: Some(error.to_owned()),
                due: Some(Timestamp(0)),
                behind: None,
                is_dead: false,
                is_discarded: false,
                last_change: None,
                is_postponed: false,
                is_being_sent: false,
            };
            EffectStep::open("billing", row, "--consumer", None, &redaction)
        };
        let failed = step("no such order");
        assert_eq!((failed.state, failed.attempts, failed.letter), (StepState::Retry, Some(2), Some(7)));
        assert_eq!(failed.what, "attempt 2 failed: no such order; again at 2000-01-01T00:00:00.000000Z");
        assert_eq!(
            failed.hint.map(|hint| hint.plain()).as_deref(),
            Some("waljet dead-letters show 7 --consumer billing")
        );
        assert!(!step("wrong password=DE7").what.contains("DE7"));
    }
}

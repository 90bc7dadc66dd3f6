//! How far one consumer or target is with an event, and what helps.

use serde::Serialize;
use waljet_event::headers;
use waljet_fault::hint::command;
use waljet_fault::{Hint, shell_operand, shell_option};
use waljet_pipeline::dead_letter::HistoryEntry;
use waljet_postgres::consumers::OpenRow;

use crate::Redaction;
use crate::history::SKIP;
use crate::overview::Problem;

/// How far one consumer or target is with an event.
#[derive(Debug, Serialize)]
pub struct Step {
    /// Its name.
    pub name: String,
    /// The database of a consumer.
    pub database: Option<String>,
    /// How far it is.
    pub state: StepState,
    /// The same for a person, with the reason.
    pub what: String,
    /// A command that helps.
    pub hint: Option<Hint>,
    /// How often the event was tried, if that is known.
    pub attempts: Option<u32>,
    /// The number with which the failed event is retried or discarded.
    pub letter: Option<u64>,
    /// The id of the earlier event for which it waits.
    pub behind: Option<String>,
    /// The type or pattern that has to be resumed so that the event is tried; `*` for the consumer or target itself.
    pub resume: Option<String>,
}

/// How far a consumer or target is. Scripts rely on the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// It has had its effect.
    Done,
    /// It was not tried yet.
    Waiting,
    /// A request with it is in flight.
    Sending,
    /// It has failed, and is tried again.
    Retry,
    /// It is not tried any more.
    Dead,
    /// Nothing says what became of it.
    Unknown,
}

/// Why a consumer or target does not get to an event.
#[derive(Clone)]
pub(super) struct Obstacle {
    pub(super) what: String,
    pub(super) hint: Option<Hint>,
    /// As in a [`Step`].
    pub(super) resume: Option<String>,
}

impl Obstacle {
    pub(super) fn plain(what: &str) -> Self {
        Self { what: what.to_owned(), hint: None, resume: None }
    }
}

impl From<Problem> for Obstacle {
    fn from(Problem { what, hint, .. }: Problem) -> Self {
        Self { what: what.plain(), hint, resume: None }
    }
}

impl Step {
    pub(super) fn new(name: &str, state: StepState, what: impl Into<String>) -> Self {
        let (name, what) = (name.to_owned(), what.into());
        Self { name, database: None, state, what, hint: None, attempts: None, letter: None, behind: None, resume: None }
    }

    /// An event that was not tried.
    pub(super) fn waiting(name: &str, obstacle: Option<Obstacle>) -> Self {
        let Obstacle { what, hint, resume } = obstacle.unwrap_or_else(|| Obstacle::plain("not reached yet"));
        Self { hint, resume, ..Self::new(name, StepState::Waiting, what) }
    }

    /// An event that has a row. `flag` names the owner of the row in a command.
    pub(super) fn open(
        name: &str,
        row: OpenRow,
        flag: &str,
        obstacle: Option<Obstacle>,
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
                with_letter(StepState::Retry, format!("{result}: {error}; again {due}"), "show").unless(obstacle)
            }
            (None, reason) => {
                let own = || Obstacle::plain(reason.as_deref().unwrap_or("it waits for its turn"));
                Self::waiting(name, Some(obstacle.unwrap_or_else(own)))
            }
        };
        Self { attempts: Some(row.attempts), ..step }
    }

    /// The copy by a replay, for a consumer or target that passes over the copies of that run.
    pub(super) fn ignores_copy(name: &str, run: &str) -> Self {
        let what = format!("it ignores the copies of replay {run}; it may have had the event itself");
        Self::new(name, StepState::Unknown, what)
    }

    fn behind(name: &str, earlier: String) -> Self {
        let step = Self::new(name, StepState::Waiting, format!("behind event {earlier} of its aggregate"));
        Self { hint: Some(command(format!("trace {}", shell_operand(&earlier)))), behind: Some(earlier), ..step }
    }

    /// Adds what may keep a failed event from being tried at its time.
    fn unless(self, obstacle: Option<Obstacle>) -> Self {
        let Some(Obstacle { what, resume, .. }) = obstacle else { return self };
        Self { what: format!("{}, or later: {what}", self.what), resume, ..self }
    }
}

/// Says who has given an event up with `waljet consumers skip`.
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
            Step::open("billing", row, "--consumer", None, &redaction)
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

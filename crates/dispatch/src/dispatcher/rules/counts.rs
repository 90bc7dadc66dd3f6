//! How many tasks and events have succeeded and failed since this process became the owner.

use std::collections::BTreeMap;

use waljet_engine::database::{Failures, HandlerResults};
use waljet_engine::rules::Failure;

use super::clock::Beat;
use super::handler::GateId;
use super::request::Answer;
use super::tasks::{FailedEvent, Verdict};

/// For how many types failures are counted apart. Each is a series of the metrics.
const COUNTED_TYPES: usize = 200;
const OTHER_TYPES: &str = "other";
/// Workers count as returning their tasks if they have done only that for so many beats. They stop counting so if no
/// task has come back for longer than the pause of an event and a claim together.
const RETURNING_AFTER: Beat = 5;
const RETURNING_UNTIL: Beat = 25;
/// Each event that is done makes room below the limit of moved events. So the report shows it for so many beats.
const MOVE_LIMIT_SHOWN: Beat = 5;
/// The longest reason in a report, in characters.
const LONGEST_REASON: usize = 300;

/// What the verdicts have said so far.
#[derive(Debug, Default)]
pub(super) struct Counts {
    succeeded: u64,
    failed_tasks: u64,
    failures: BTreeMap<String, Failures>,
    pub(super) results: BTreeMap<GateId, HandlerResults>,
    /// How many tasks in a row have failed because of a server or a worker.
    unavailable_in_a_row: u32,
    returns: Option<Returns>,
    /// When the database last held as many events as it may.
    move_limit_met: Option<Beat>,
}

/// Tasks that came back without having run, with no other answer between them.
#[derive(Debug)]
struct Returns {
    first: Beat,
    last: Beat,
    reason: String,
}

impl Counts {
    pub(super) fn add_verdict(&mut self, verdict: &Verdict, beat: Beat) {
        let answer = verdict.answer();
        self.succeeded += verdict.done_events() as u64;
        self.results.entry(verdict.task().pass.gate).or_default().finished += verdict.done_events() as u64;
        self.failed_tasks += u64::from(verdict.is_failure());
        let is_unavailable =
            !verdict.is_done() && matches!(answer, Answer::Failed(Failure::Server | Failure::Worker, _));
        self.unavailable_in_a_row = if is_unavailable { self.unavailable_in_a_row.saturating_add(1) } else { 0 };
        self.note_return(answer, beat);
    }

    pub(super) fn add_failed_event(&mut self, gate: GateId, event: &FailedEvent) {
        if !event.is_dead && !event.has_handler_failed {
            return;
        }
        self.results.entry(gate).or_default().failed += 1;
        let has_room = self.failures.len() < COUNTED_TYPES || self.failures.contains_key(&*event.kind);
        let kind = if has_room { &event.kind } else { OTHER_TYPES };
        let failures = self.failures.entry(kind.to_owned()).or_default();
        failures.failed += 1;
        failures.dead_letters += u64::from(event.is_dead);
    }

    pub(super) fn note_move_limit(&mut self, beat: Beat) {
        self.move_limit_met = Some(beat);
    }

    /// Returns how many events have had their effect.
    pub(super) fn succeeded(&self) -> u64 {
        self.succeeded
    }

    pub(super) fn failed_tasks(&self) -> u64 {
        self.failed_tasks
    }

    /// Returns the failures of each type.
    pub(super) fn failures(&self) -> &BTreeMap<String, Failures> {
        &self.failures
    }

    pub(super) fn unavailable_in_a_row(&self) -> u32 {
        self.unavailable_in_a_row
    }

    /// Returns the last reason, if the workers return their tasks instead of running them.
    pub(super) fn returning(&self, beat: Beat) -> Option<&str> {
        let returns = self.returns.as_ref()?;
        (returns.goes_on(beat) && returns.last - returns.first >= RETURNING_AFTER).then_some(&returns.reason)
    }

    pub(super) fn has_met_move_limit(&self, beat: Beat) -> bool {
        self.move_limit_met.is_some_and(|at| beat - at <= MOVE_LIMIT_SHOWN)
    }

    fn note_return(&mut self, answer: &Answer, beat: Beat) {
        let reason = match answer {
            Answer::Returned => "the task has waited for too long in its worker's queue",
            Answer::Lost => "the task was lost on its way to the worker, or its answer was lost",
            Answer::Failed(Failure::Worker, reason) => reason,
            _ => return self.returns = None,
        };
        let first = self.returns.as_ref().filter(|returns| returns.goes_on(beat)).map_or(beat, |returns| returns.first);
        // A database that is not in UTF-8 may lack the other characters.
        let plain = |c: char| if c.is_ascii() && !c.is_ascii_control() { c } else { '?' };
        self.returns =
            Some(Returns { first, last: beat, reason: reason.chars().take(LONGEST_REASON).map(plain).collect() });
    }
}

impl Returns {
    fn goes_on(&self, beat: Beat) -> bool {
        beat - self.last <= RETURNING_UNTIL
    }
}

//! What a dispatcher counts for operators.

use std::collections::BTreeMap;

use waljet_event::matches_pattern;

use super::{Answer, Beat, Dispatch};
use crate::dispatcher::{Failures, Report};
use crate::owner::database::Census;
use crate::owner::rules::Failure;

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

/// What has gone wrong.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) failed_tasks: u64,
    /// When the database last held as many events as it may.
    pub(super) move_limit_met: Option<Beat>,
    failures: BTreeMap<String, Failures>,
    returns: Option<Returns>,
}

/// Tasks that came back without having run, with no other answer between them.
#[derive(Debug)]
struct Returns {
    first: Beat,
    last: Beat,
    reason: String,
}

impl Tally {
    pub(super) fn failures_of(&mut self, kind: &str) -> &mut Failures {
        let has_room = self.failures.len() < COUNTED_TYPES || self.failures.contains_key(kind);
        self.failures.entry(if has_room { kind } else { OTHER_TYPES }.to_owned()).or_default()
    }

    pub(super) fn note(&mut self, answer: &Answer, beat: Beat) {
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

impl<M> Dispatch<M> {
    pub(crate) fn census(&self) -> Census {
        // A pattern covers another one if it matches its text.
        let is_served = |declared: &str| self.workers.patterns().any(|pattern| matches_pattern(pattern, declared));
        let declared = || self.intake.types.iter().map(|declared| &declared.pattern);
        // A declared pattern comes from the database, so it can be stored there again.
        let is_declared = |pattern: &str| declared().any(|declared| declared == pattern);
        let gates = self.gates.values().filter(|gate| gate.has_workers);
        let mut handlers: Vec<_> = gates.map(|gate| gate.report(is_declared, self.now)).collect();
        handlers.sort_unstable_by(|one, other| one.types.cmp(&other.types));
        let returns = self.tally.returns.as_ref();
        let returns =
            returns.filter(|returns| returns.goes_on(self.beat) && returns.last - returns.first >= RETURNING_AFTER);
        Census {
            workers: self.workers.running().count(),
            idle_workers: self.workers.running().filter(|(_, worker)| worker.tasks + worker.other_tasks == 0).count(),
            tasks: self.tasks.len(),
            unserved_types: declared().filter(|pattern| !is_served(pattern)).cloned().collect(),
            succeeded: self.succeeded,
            failed: self.tally.failed_tasks,
            failures: self.tally.failures.clone(),
            report: Report {
                handlers,
                fair: self.is_fair,
                paused_types: self.paused_types.clone(),
                resumes: self.resumes,
                returning: returns.map(|returns| returns.reason.clone()),
                is_move_limit_reached: self.tally.move_limit_met.is_some_and(|at| self.beat - at <= MOVE_LIMIT_SHOWN),
                ..Report::default()
            },
        }
    }
}

//! Counts how many tasks and events have succeeded and failed since this process took over the consumer, and detects
//! workers that keep returning their tasks unprocessed. Times are in ticks of about one second.

use std::collections::BTreeMap;

use waljet_engine::database::{Failures, HandlerResults};
use waljet_engine::rules::FailureKind;

use super::clock::Tick;
use super::handler::HandlerId;
use super::request::TaskResponse;
use super::tasks::{FailedEvent, TaskOutcome};

/// The maximum number of event types with their own failure counters. Each one is a time series in the metrics.
const COUNTED_TYPES: usize = 200;
/// The name under which all further types are counted.
const OTHER_TYPES: &str = "other";
/// Workers are reported as returning their tasks unprocessed once they have done nothing else for `RETURNING_AFTER`
/// ticks. The report ends when no task has come back for `RETURNING_UNTIL` ticks, which is longer than an event's retry
/// delay and a worker's wait for its claim (the database lock on the event) together.
const RETURNING_AFTER: Tick = 5;
const RETURNING_UNTIL: Tick = 25;
/// How many ticks the status keeps showing that `max_moved_events` was reached. Each finished event brings the count
/// below the limit for a moment.
const MOVE_LIMIT_SHOWN_TICKS: Tick = 5;
/// The maximum length of a reason in a report, in characters.
const MAX_REASON_CHARS: usize = 300;

/// Counters of task outcomes, for the status and the metrics.
#[derive(Debug, Default)]
pub(super) struct OutcomeCounts {
    succeeded: u64,
    failed_tasks: u64,
    /// The failures by event type.
    failures: BTreeMap<String, Failures>,
    pub(super) results: BTreeMap<HandlerId, HandlerResults>,
    /// How many tasks in a row have failed because of a server or a worker.
    unavailable_in_a_row: u32,
    /// Set if the latest task came back without having run.
    returns: Option<Returns>,
    /// When the database last held `max_moved_events` events.
    move_limit_reached_at: Option<Tick>,
}

/// An unbroken sequence of tasks that came back without having run.
#[derive(Debug)]
struct Returns {
    first: Tick,
    last: Tick,
    reason: String,
}

impl OutcomeCounts {
    pub(super) fn add_outcome(&mut self, outcome: &TaskOutcome, tick: Tick) {
        let response = outcome.response();
        self.succeeded += outcome.done_events() as u64;
        self.results.entry(outcome.task().permit.handler_id).or_default().finished += outcome.done_events() as u64;
        self.failed_tasks += u64::from(outcome.is_failure());
        let is_unavailable = !outcome.is_done()
            && matches!(response, TaskResponse::Failed(FailureKind::Server | FailureKind::Worker, _));
        self.unavailable_in_a_row = if is_unavailable { self.unavailable_in_a_row.saturating_add(1) } else { 0 };
        self.note_return(response, tick);
    }

    /// Counts a failed event, if its handler has failed or it has become a dead letter.
    pub(super) fn add_failed_event(&mut self, handler_id: HandlerId, event: &FailedEvent) {
        if !event.is_dead && !event.has_handler_failed {
            return;
        }
        self.results.entry(handler_id).or_default().failed += 1;
        let has_capacity = self.failures.len() < COUNTED_TYPES || self.failures.contains_key(&*event.kind);
        let kind = if has_capacity { &event.kind } else { OTHER_TYPES };
        let failures = self.failures.entry(kind.to_owned()).or_default();
        failures.failed += 1;
        failures.dead_letters += u64::from(event.is_dead);
    }

    pub(super) fn note_move_limit(&mut self, tick: Tick) {
        self.move_limit_reached_at = Some(tick);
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
    pub(super) fn returning(&self, tick: Tick) -> Option<&str> {
        let returns = self.returns.as_ref()?;
        (returns.is_ongoing(tick) && returns.last - returns.first >= RETURNING_AFTER).then_some(&returns.reason)
    }

    pub(super) fn has_met_move_limit(&self, tick: Tick) -> bool {
        self.move_limit_reached_at.is_some_and(|at| tick - at <= MOVE_LIMIT_SHOWN_TICKS)
    }

    /// Extends the sequence of returned tasks, or ends it if this task has run.
    fn note_return(&mut self, response: &TaskResponse, tick: Tick) {
        let reason = match response {
            TaskResponse::Returned => "the task has waited for too long in its worker's queue",
            TaskResponse::Lost => "the task was lost on its way to the worker, or its response was lost",
            TaskResponse::Failed(FailureKind::Worker, reason) => reason,
            _ => return self.returns = None,
        };
        let first =
            self.returns.as_ref().filter(|returns| returns.is_ongoing(tick)).map_or(tick, |returns| returns.first);
        // The reason is stored in the database, whose encoding may not be UTF-8. So keep only printable ASCII.
        let to_ascii = |c: char| if c.is_ascii() && !c.is_ascii_control() { c } else { '?' };
        self.returns =
            Some(Returns { first, last: tick, reason: reason.chars().take(MAX_REASON_CHARS).map(to_ascii).collect() });
    }
}

impl Returns {
    /// Returns whether the last return is recent enough for the sequence to continue.
    fn is_ongoing(&self, tick: Tick) -> bool {
        tick - self.last <= RETURNING_UNTIL
    }
}

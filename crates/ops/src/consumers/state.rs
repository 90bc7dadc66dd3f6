//! The state of a consumer, as the commands, the metrics and the status page show it. `reader` reads it, `unprocessed`
//! counts its events, and `causes` explains why they wait.

use std::collections::BTreeMap;

use serde::Serialize;
use waljet_dispatch::OwnerReport;
use waljet_dispatch::store::{DeclarationRow, LateType, Settings, WorkerSet};
use waljet_event::matches_pattern;
use waljet_fault::Hint;
use waljet_jetstream::DurableConsumer;

use super::handlers::HandlerSummary;
use crate::problem::Condition;

/// The state of a consumer, for `waljet consumers`, the metrics and the status page. Scripts rely on the member names.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerState {
    /// The name of the consumer.
    pub name: String,
    /// The database that stores the consumer's position.
    pub database: String,
    /// The stream that the consumer reads.
    pub stream: String,
    /// The subjects that the consumer reads.
    pub subjects: Vec<String>,
    /// The host and process id of the process that currently owns the consumer.
    pub owner: Option<String>,
    /// All messages up to this sequence are processed, or wait in the database.
    pub position: u64,
    /// Events that wait in the database.
    pub waiting: u64,
    /// Waiting events that have failed.
    pub failing: u64,
    /// The types of the failed events.
    #[serde(skip)]
    pub(crate) failing_types: Vec<String>,
    /// Waiting events that a handler has postponed.
    pub postponed: u64,
    /// Waiting events whose aggregate has a dead letter; 0 if the role may not read aggregates.
    pub behind_dead_letters: u64,
    /// Failed events that are no longer retried.
    pub dead_letters: u64,
    /// Dead letters that do not block later events; 0 if the role may not read aggregates.
    #[serde(skip)]
    pub(crate) passed: u64,
    /// The dead letters in `passed` that are older than a day.
    #[serde(skip)]
    pub(crate) passed_long_ago: u64,
    /// The number of messages from the consumer's next message to the end of the stream, including other subjects.
    pub lag_messages: Option<u64>,
    /// The age of the oldest unprocessed event, in the stream or in the database. Dead letters do not count.
    pub lag_seconds: Option<f64>,
    /// Whether events are waiting in the database, but the role may not read their age.
    #[serde(skip)]
    pub(crate) is_age_hidden: bool,
    /// Whether the stream or the workers could not be read. The fault reported for the database gives the reason.
    #[serde(skip)]
    pub(crate) is_partly_read: bool,
    /// Whether its dispatcher has reported a gap.
    #[serde(skip)]
    pub(crate) has_stopped_at_gap: bool,
    /// Why its events wait, as far as that is known.
    pub causes: Vec<WaitCause>,
    /// The error code with which the `waljet-consumer` crate reports that events may be missing.
    pub gap: Option<&'static str>,
    /// Set for a durable consumer of NATS, which has no database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durable: Option<DurableConsumer>,
    /// Set if workers have declared the consumer.
    #[serde(flatten)]
    pub of_workers: Option<WorkersState>,
}

/// The additional state of a consumer that uses workers.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WorkersState {
    /// The declared types and patterns.
    pub types: Vec<String>,
    /// The number of workers that are requesting tasks; `None` without a dispatcher.
    pub workers: Option<u32>,
    /// The declared types for which no worker has a handler.
    pub unserved_types: Vec<String>,
    /// The handlers of the running workers.
    pub handlers: Vec<HandlerSummary>,
    /// The waiting events, in the stream and in the database; `None` if they were not counted.
    pub unprocessed: Option<Unprocessed>,
    /// Whether tenants are scheduled fairly.
    pub fair: bool,
    /// The types and patterns that operators have paused. `*` is the whole consumer.
    pub paused_types: Vec<String>,
    /// For those of `paused_types` that were paused over HTTP: by whom, when and why.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pause_notes: BTreeMap<String, String>,
    /// Whether the dispatcher has paused the new consumer until its workers choose a start.
    #[serde(skip)]
    pub(crate) awaits_start: bool,
    /// The stream that the workers or an operator have specified.
    pub named_stream: Option<String>,
    /// If set, only this role and its members may run workers for the consumer.
    pub bound_role: Option<String>,
    /// If no stream is specified: the other stream that a second running dispatcher would have assigned.
    #[serde(skip)]
    pub(crate) rival_stream: Option<String>,
    /// The types that have an unfinished backfill, or may need one.
    #[serde(skip)]
    pub(crate) late_types: Vec<LateType>,
    /// Whether the stream search of a backfill is making no progress.
    #[serde(skip)]
    pub(crate) is_search_stalled: bool,
    /// Why the dispatcher cannot send events to the workers.
    #[serde(skip)]
    pub(crate) obstacle: Option<String>,
    /// Whether the named stream does not exist.
    #[serde(skip)]
    pub(crate) lacks_stream: bool,
    /// Whether `waljet copy` was run in its database.
    #[serde(skip)]
    pub(crate) is_in_copy: bool,
    /// The pauses that the dispatcher has applied.
    #[serde(skip)]
    pub(crate) confirmed_pauses: Vec<String>,
    /// Why the workers are currently returning their tasks unprocessed.
    #[serde(skip)]
    pub(crate) returning: Option<String>,
    /// Whether the database holds `dispatch.max_moved_events`.
    #[serde(skip)]
    pub(crate) is_move_limit_reached: bool,
}

impl From<DeclarationRow> for WorkersState {
    fn from(row: DeclarationRow) -> Self {
        let DeclarationRow { types, mut late_types, crew, pauses, settings, is_in_copy, is_just_declared, .. } = row;
        // Only an owner checks a type, and a consumer without workers may never get one.
        late_types.retain(|late| !late.is_unchecked || late.backfill.is_some() || crew.is_some() || is_just_declared);
        let Settings { stream, rival_stream, bound_role } = settings;
        let report = crew.as_ref().and_then(report_of).unwrap_or_default();
        let (workers, unserved_types) = crew.map(|crew| (crew.workers, crew.unserved_types)).unzip();
        Self {
            types,
            workers,
            unserved_types: unserved_types.unwrap_or_default(),
            handlers: HandlerSummary::all(&report),
            unprocessed: None,
            fair: report.fair,
            paused_types: pauses.types,
            pause_notes: pauses.notes,
            awaits_start: pauses.awaits_start,
            named_stream: stream,
            bound_role,
            rival_stream,
            late_types,
            is_search_stalled: report.is_search_stalled,
            obstacle: report.obstacle,
            lacks_stream: false,
            is_in_copy,
            confirmed_pauses: report.paused_types,
            returning: report.returning,
            is_move_limit_reached: report.is_move_limit_reached,
        }
    }
}

impl WorkersState {
    pub(super) fn set_unprocessed(&mut self, unprocessed: Unprocessed) {
        for handler in &mut self.handlers {
            handler.waiting = Some(unprocessed.of_types(&handler.types));
        }
        self.unprocessed = Some(unprocessed);
    }

    /// Returns the number of waiting events by handler name. A type without a running handler is listed by itself.
    pub(super) fn waiting_by_handler(&self) -> BTreeMap<String, u64> {
        let Some(unprocessed) = &self.unprocessed else { return BTreeMap::new() };
        let mut all = unprocessed.by_type.clone();
        all.retain(|pattern, _| self.handlers.iter().all(|handler| !handler.types.contains(pattern)));
        all.extend(self.handlers.iter().map(|handler| (handler.name(), unprocessed.of_types(&handler.types))));
        all
    }
}

/// Returns what the running dispatcher has reported.
pub(super) fn report_of(crew: &WorkerSet) -> Option<OwnerReport> {
    serde_json::from_str(crew.report.as_ref()?).ok()
}

impl ConsumerState {
    /// Returns its events that wait in the stream and in the database, if they were counted.
    #[must_use]
    pub fn unprocessed(&self) -> Option<&Unprocessed> {
        self.of_workers.as_ref()?.unprocessed.as_ref()
    }

    /// Returns whether the consumer has an unfinished backfill, or may be about to get one.
    pub(crate) fn has_backfill(&self) -> bool {
        self.of_workers
            .iter()
            .flat_map(|workers| &workers.late_types)
            .any(|late| late.backfill.is_some() || late.is_unchecked)
    }
}

/// One reason why events are waiting. It never contains event data.
#[derive(Clone, Debug, Serialize)]
pub struct WaitCause {
    /// A word or two, such as `down`. Scripts and alerts rely on these.
    pub cause: &'static str,
    /// A sentence that describes the cause.
    pub what: String,
    /// What the operator can do.
    pub hint: Option<Hint>,
    /// The severity. `None` if the cause is normal as long as no event is late.
    #[serde(skip)]
    pub(crate) condition: Option<Condition>,
    /// Whether `waljet dead-letters list` shows the events.
    #[serde(skip)]
    pub(crate) has_events: bool,
    /// The types and patterns whose events are delayed. Empty if the cause applies to all types.
    #[serde(skip)]
    pub(super) types: Vec<String>,
}

/// The counts of a consumer's unprocessed events, excluding dead letters. Scripts rely on the field names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Unprocessed {
    /// The total number of events.
    pub events: u64,
    /// The number of events for each declared type or pattern.
    pub by_type: BTreeMap<String, u64>,
    /// `false` if there may be more, because a long backlog was not read to its end.
    pub is_complete: bool,
}

impl Unprocessed {
    pub(super) fn none(declared: &[String]) -> Self {
        Self { events: 0, by_type: declared.iter().map(|pattern| (pattern.clone(), 0)).collect(), is_complete: true }
    }

    /// Adds events to the most specific pattern that matches their type. Returns whether any pattern matches.
    pub(super) fn add(&mut self, event_type: &str, events: u64) -> bool {
        let matching = self.by_type.iter_mut().filter(|(pattern, _)| matches_pattern(pattern, event_type));
        let Some((_, count)) = matching.max_by_key(|(pattern, _)| (!pattern.contains('*'), pattern.len())) else {
            return false;
        };
        *count += events;
        self.events += events;
        true
    }

    /// Returns the events of some declared types together.
    #[must_use]
    pub fn of_types(&self, patterns: &[String]) -> u64 {
        patterns.iter().filter_map(|pattern| self.by_type.get(pattern)).sum()
    }

    /// Formats a count, as a lower bound if counting is incomplete.
    #[must_use]
    pub fn text(&self, events: u64) -> String {
        if self.is_complete { events.to_string() } else { format!("at least {events}") }
    }
}

//! Reasons for not being ready that the pipeline cannot see itself: a catch-up (missing events are read from the outbox
//! table), a refill (messages that NATS has lost are stored again), standby, a pause, or a stalled source. Each one
//! overrides part of the pipeline's status.

use std::time::{Duration, Instant};

use waljet_event::{Timestamp, headers};
use waljet_fault::{Code, Fault, Hint};
use waljet_job::units::human_bytes;
use waljet_pipeline::error::REFILL;
use waljet_pipeline::restore::RefillProgress;
use waljet_pipeline::{Paused, PipelineStatus};
use waljet_postgres::error::{CATCH_UP, SILENT};
use waljet_postgres::{InvisibleTransaction, PublicationState, SlotState, SourceState};

use crate::fault_summary::FaultSummary;

/// The lag during a catch-up, which publishes missing events from the outbox table. Only the commit time of the first
/// missing event is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatchingUp {
    /// The preparation step that is running, while no event is being published yet.
    pub first: Option<&'static str>,
    /// The amount of WAL between the last stored event and the last missing one.
    pub bytes: Option<u64>,
    /// The last time at which all events were stored.
    pub since: Option<Timestamp>,
}

impl CatchingUp {
    /// Writes the lag and the current step into `status`.
    pub(super) fn apply_to(self, status: &mut PipelineStatus, now: Timestamp) {
        status.lag_bytes = self.bytes;
        status.lag_seconds = self.since.map(|since| now.0.saturating_sub(since.0).max(0) as f64 / 1e6);
        if let Some(first) = self.first {
            (status.ready, status.code, status.hint) = (false, Some(CATCH_UP.to_string()), None);
            status.reason = Some(format!("source: {first}"));
        }
    }
}

/// The state of a refill.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refilling {
    pub(crate) progress: RefillProgress,
    /// The fault that ended the last attempt. The refill will be retried.
    pub(crate) last_fault: Option<(Code, String)>,
    /// How to fix the fault in `last_fault`.
    pub(crate) hint: Option<Hint>,
}

impl Refilling {
    /// Writes the refill's progress into `status`.
    pub(super) fn apply_to(self, status: &mut PipelineStatus) {
        let state = match (self.last_fault, self.progress) {
            (Some((_, fault)), _) => format!("the refill of lost messages is waiting to retry: {fault}"),
            (None, RefillProgress { total: 0, .. }) => "comparing the stream with the journal".to_owned(),
            (None, RefillProgress { done, total }) => {
                format!("refilling the stream: {done} of {total} lost messages are processed")
            }
        };
        (status.ready, status.code, status.hint) = (false, Some(REFILL.to_string()), self.hint);
        status.reason = Some(format!("sink: {state} [{REFILL}]"));
    }
}

/// Why the relay is not publishing although its process is running.
#[derive(Clone, Debug)]
pub enum Idle {
    /// The relay is filling its standby stream, so that it can take over later.
    Filling(RefillProgress),
    /// The relay can take over at any time. This counts as ready, because a rolling deployment stops the old process
    /// only when the new one is ready.
    StandingBy,
    /// The relay cannot start.
    Stopped {
        /// The code of the fault.
        code: Code,
        /// What is wrong.
        reason: String,
        /// What fixes it.
        hint: Option<Hint>,
    },
}

impl From<&Fault> for Idle {
    fn from(fault: &Fault) -> Self {
        Self::Stopped { code: fault.code, reason: fault.summary(), hint: fault.advice.clone() }
    }
}

impl Idle {
    /// Writes the reason for being idle into `status`.
    pub(super) fn apply_to(self, status: &mut PipelineStatus) {
        match self {
            Self::Filling(progress) => Refilling { progress, ..Refilling::default() }.apply_to(status),
            Self::StandingBy => (status.ready, status.code, status.reason, status.hint) = (true, None, None, None),
            Self::Stopped { code, reason, hint } => {
                (status.ready, status.code, status.hint) = (false, Some(code.to_string()), hint);
                status.reason = Some(format!("relay: {reason} [{code}]"));
            }
        }
    }
}

/// Describes who paused the relay, what has accumulated, and how to resume. `backlog` is in bytes of WAL. It is `None`
/// with polling, because a paused relay does not look at the table.
pub(super) fn pause_reason(paused: &Paused, backlog: Option<u64>) -> (Option<String>, Option<Hint>) {
    // Show the time without its fraction of a second.
    let since = headers::commit_time(paused.at)
        .map(|at| format!(" since {}Z", at.split('.').next().unwrap_or(&at)))
        .unwrap_or_default();
    let why = paused.reason.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let waiting = match backlog {
        Some(bytes) => format!("{} of WAL is waiting", human_bytes(bytes)),
        None => "new events wait in the outbox table".to_owned(),
    };
    let hint = "resume it on the status page (admin.listen), or restart the relay";
    let reason = format!("relay: paused by {}{since}{why}; {waiting}", paused.by);
    (Some(reason), Some(hint.into()))
}

/// The database is queried about once a second, and counts as unresponsive after this long without a response. The
/// readiness probe must report an unresponsive database within 10 s.
const UNRESPONSIVE_THRESHOLD: Duration = Duration::from_secs(8);

/// Explains why a connected source delivers no events, and how to fix it.
pub(super) fn source_stall(source: &SourceState, now: Instant, database: &str) -> Option<FaultSummary> {
    // The publication does not send the outbox rows, so the relay sees no events and must not advance its position.
    if let PublicationState::Fault { code, message, hint } = source.publication.clone() {
        return Some(FaultSummary { code, message, hint });
    }
    let invisible = || source.invisible_transaction.map(InvisibleTransaction::fault);
    if let Some(fault) = source.slot.as_ref().and_then(SlotState::held_up).or_else(invisible) {
        return Some(FaultSummary { code: fault.code.to_string(), message: fault.message, hint: fault.advice });
    }
    let silence = now.saturating_duration_since(source.refreshed?);
    (silence >= UNRESPONSIVE_THRESHOLD).then(|| {
        let why = source.control_fault.as_ref().map(|fault| format!(": {fault}")).unwrap_or_default();
        let message = format!("the database at {database} has not responded for {} s{why}", silence.as_secs());
        FaultSummary { code: SILENT.to_string(), message, hint: None }
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_database_that_does_not_answer_or_skips_rows_is_a_reason() {
        let read = Instant::now();
        let watch = SourceState { refreshed: Some(read), ..SourceState::default() };
        let why = |source: &SourceState, seconds| {
            let stall = source_stall(source, read + Duration::from_secs(seconds), "b:5432")?;
            Some((stall.code, stall.message, stall.hint))
        };
        assert_eq!(why(&watch, 7), None);
        let silent = SourceState { control_fault: Some("connection closed".to_owned()), ..watch.clone() };
        let what = "the database at b:5432 has not responded for 8 s: connection closed".to_owned();
        assert_eq!(why(&silent, 8), Some(("postgres-silent".to_owned(), what, None)));
        let publication =
            PublicationState::Fault { code: "c".to_owned(), message: "m".to_owned(), hint: Some("h".into()) };
        let skips = SourceState { publication, ..watch };
        assert_eq!(why(&skips, 0), Some(("c".to_owned(), "m".to_owned(), Some("h".into()))));
    }
}

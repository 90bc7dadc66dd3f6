//! Decides whether `waljet status` may exit with 0, which tells a script that committed events reach the stream and the
//! workers.

use super::{StatusReport, StatusResponse};
use crate::consumers::causes::DEAD_LETTERS;
use crate::problem::{Condition, Problem, SystemPart};
use crate::targets::exposure::NO_PUBLIC_TYPES;

impl StatusReport {
    /// Returns whether no relay is publishing, or whether the relay or a consumer has dead letters or has stopped.
    pub(super) fn has_stuck_events(&self) -> bool {
        let is_publishing = match &self.answer {
            // A standby waits because another relay is active.
            StatusResponse::Relay(relay) => relay.ready || relay.is_standby(),
            StatusResponse::Polled { .. } | StatusResponse::Replicated { .. } => self.ready != Some(false),
        };
        !is_publishing || self.problems.iter().any(counts)
    }

    /// Returns whether a dispatcher has a problem for which its readiness probe fails.
    #[must_use]
    pub fn has_failing_dispatcher(&self) -> bool {
        let mut of_consumers = self.problems.iter().filter(|problem| problem.part == SystemPart::Consumer);
        of_consumers.any(|problem| ["stopped", "gap", "stalled"].contains(&problem.state))
    }
}

/// Webhook endpoints and durable consumers belong to others, so they must not fail the operator's script. The list of
/// public event types is the operator's own.
fn counts(Problem { part, condition, state, .. }: &Problem) -> bool {
    matches!(part, SystemPart::Outbox | SystemPart::Relay | SystemPart::Consumer)
        && (*condition == Condition::Stuck || *state == DEAD_LETTERS)
        || *state == NO_PUBLIC_TYPES
}

//! Decides when a relay starts a *catch-up* (publishing missed events from the outbox tables), and when it retries one.
//! A catch-up closes a *gap*, a fault that says that events may be missing from the stream.

use waljet_fault::{Action, Fault};

use super::Policy;
use crate::diagnosis::Cause;
use crate::error::{CATCH_UP, OTHER_CLUSTER, SLOT_ACTIVE};

/// Returns whether a recovery closes all of these gaps under a policy.
fn closes(faults: &[Fault], policy: Policy) -> bool {
    let closable = |fault| match Cause::of(fault) {
        None | Some(Cause::OtherCluster | Cause::Other) => false,
        Some(Cause::PublicationChanged | Cause::UnfinishedCatchUp { keeps_slot: true, .. }) => true,
        Some(_) => policy == Policy::Any,
    };
    !faults.is_empty() && faults.iter().all(closable)
}

/// Returns whether the only gap is that the stream has lost messages.
fn is_loss_of_stream(faults: &[Fault]) -> bool {
    !faults.is_empty() && faults.iter().all(|fault| Cause::of(fault) == Some(Cause::StreamWentBack))
}

/// Tracks the catch-ups of one process, so that an unsuccessful one is not repeated forever.
#[derive(Debug)]
pub struct CatchUps {
    policy: Policy,
    accepts_copy: bool,
    /// The fault messages of the gap for which the last catch-up began. Empty if another relay ran that catch-up.
    last_gap: Vec<String>,
}

/// What follows a catch-up that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The catch-up starts again.
    Repeat,
    /// Another relay catches up, or has done so. This one starts as usual.
    StandBy,
    /// Only an operator can close the gap.
    GiveUp,
}

impl CatchUps {
    /// Creates the state of a process that has not run a catch-up yet.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self { policy, accepts_copy: false, last_gap: Vec::new() }
    }

    /// Allows catching up a database that was copied to another cluster. An operator must request this each time,
    /// because a test copy must never publish to the original's stream automatically.
    #[must_use]
    pub fn accepting_copy(self) -> Self {
        Self { accepts_copy: true, ..self }
    }

    /// Returns whether to begin a catch-up after the relay has ended with these faults, and remembers them. It does not
    /// begin if the last one was for the same gap: that one has not helped, and more would be an endless loop.
    pub fn begins(&mut self, faults: &[Fault]) -> bool {
        let before = std::mem::replace(&mut self.last_gap, faults.iter().map(Fault::summary).collect());
        self.may_close(faults) && before != self.last_gap
    }

    fn may_close(&self, faults: &[Fault]) -> bool {
        closes(faults, self.policy) || self.accepts_copy && faults.iter().any(|fault| fault.code == OTHER_CLUSTER)
    }

    /// Returns whether a relay tries a refill (restoring lost messages from its journal) after it has ended with these
    /// faults. A catch-up also needs a refill first, so that the stream has all events that the journal can restore.
    #[must_use]
    pub fn needs_refill(&self, faults: &[Fault]) -> bool {
        is_loss_of_stream(faults) || self.may_close(faults)
    }

    /// Returns whether a finished refill has closed this gap, so that no catch-up is needed.
    #[must_use]
    pub fn is_closed_by_refill(faults: &[Fault]) -> bool {
        is_loss_of_stream(faults)
    }

    /// Decides about a catch-up that has ended with these faults.
    pub fn failed(&mut self, faults: &[Fault]) -> NextStep {
        if faults.iter().any(|fault| fault.code == SLOT_ACTIVE) {
            self.last_gap.clear();
            return NextStep::StandBy;
        }
        let is_transient =
            |fault: &Fault| fault.action == Action::Retry || fault.code == CATCH_UP && fault.action == Action::Gap;
        if !faults.is_empty() && faults.iter().all(is_transient) { NextStep::Repeat } else { NextStep::GiveUp }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::*;
    use crate::pending_gap;

    #[test]
    fn the_same_gap_is_closed_again_only_after_another_relay_has_tried() {
        let (mut catch_ups, gap) = (CatchUps::new(Policy::Any), [Fault::new(SLOT_MOVED, "what")]);
        assert!(catch_ups.begins(&gap));
        let codes = [CATCH_UP, WAL_REMOVED, SLOT_ACTIVE];
        let steps = codes.map(|code| catch_ups.failed(&[Fault::new(code, "why")]));
        assert_eq!(steps, [NextStep::Repeat, NextStep::GiveUp, NextStep::StandBy]);
        assert!(catch_ups.begins(&gap) && !catch_ups.begins(&gap));
    }

    #[test]
    fn only_a_gap_whose_rows_still_exist_is_closed() {
        let gap = |code| Fault::acting(code, Action::Gap, "what");
        assert!(closes(&[gap(SLOT_MISSING)], Policy::Any) && closes(&[gap(SLOT_MOVED), gap(WAL_REMOVED)], Policy::Any));
        assert!(closes(&[gap(STREAM_WENT_BACK)], Policy::Any) && closes(&[gap(DATABASE_CHANGED)], Policy::Any));
        assert!(!closes(&[], Policy::Any) && !closes(&[gap(SLOT_MOVED), gap(OTHER_CLUSTER)], Policy::Any));
        // A slot that was never read from is missing, and init makes it.
        assert!(!closes(&[Fault::new(SLOT_MISSING, "what")], Policy::Any));
        assert!(closes(&[pending_gap("slot \"w\" was moved [slot-moved]")], Policy::Any));
        let publication = [gap(PUBLICATION_CHANGED), pending_gap("rows may be missing [publication-changed]")];
        assert!(closes(&publication, Policy::Publication) && closes(&publication, Policy::Any));
        assert!(!closes(&[gap(SLOT_MISSING)], Policy::Publication));
        assert!(!closes(&[gap(PUBLICATION_CHANGED), gap(SLOT_MOVED)], Policy::Publication));
        assert!(!closes(&[pending_gap("another cluster [other-cluster]")], Policy::Any));
    }
}

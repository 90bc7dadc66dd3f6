//! Decides when a shutdown stops waiting for *leftovers*: processes that the user's worker has started and left behind.
//! This is pure logic without I/O.
//!
//! At shutdown, `waljet serve` waits for the user's command and all its descendants, because the command may be only a
//! wrapper that exits while the real worker finishes a long job. But a leftover that catches SIGTERM and keeps running
//! would block the shutdown forever. A worker needs a socket to reach NATS, so a process that was never seen with a
//! socket is taken for a leftover, and gets only a grace period.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rustix::process::RawPid;

/// How long leftovers may take after the end of the command and of the last worker.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Tells leftovers from workers, and times their grace period.
pub(super) struct Leftovers {
    command: RawPid,
    /// The processes that have had a socket. A worker may be without one while it reconnects.
    workers: BTreeSet<RawPid>,
    /// Since when only leftovers have been running.
    alone_since: Option<Instant>,
}

impl Leftovers {
    pub(super) fn new(command: RawPid) -> Self {
        Self { command, workers: BTreeSet::new(), alone_since: None }
    }

    /// Returns whether the `awaited` processes are all leftovers whose grace period has expired.
    pub(super) fn are_overdue(
        &mut self,
        awaited: &[RawPid],
        has_socket: impl Fn(RawPid) -> bool,
        now: Instant,
    ) -> bool {
        self.workers.extend(awaited.iter().filter(|id| has_socket(**id)));
        // Keep waiting for the command and for workers. If no worker was recognized, any process may be one.
        let is_needed = |id: &RawPid| *id == self.command || self.workers.is_empty() || self.workers.contains(id);
        self.alone_since = if awaited.iter().any(is_needed) { None } else { self.alone_since.or(Some(now)) };
        self.alone_since.is_some_and(|since| now >= since + GRACE_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn their_time_begins_when_the_command_and_a_recognized_worker_have_ended() {
        let [command, worker, other] = [10, 11, 12];
        // Each case: the process that has a socket at first, those that keep running, and whether they become overdue.
        for (with_socket, rest, expected) in [
            (Some(worker), vec![other], true),
            (Some(worker), vec![worker, other], false),
            (Some(worker), vec![command, other], false),
            (None, vec![other], false),
        ] {
            let (mut leftovers, start) = (Leftovers::new(command), Instant::now());
            assert!(!leftovers.are_overdue(&[command, worker, other], |id| Some(id) == with_socket, start));
            assert!(!leftovers.are_overdue(&rest, |_| false, start + GRACE_PERIOD));
            assert_eq!(leftovers.are_overdue(&rest, |_| false, start + 2 * GRACE_PERIOD), expected, "{rest:?}");
        }
    }
}

//! Watches the slot: logs a warning before the slot is lost, and sends heartbeats for a slot that standbys copy.

use std::time::{Duration, Instant};

use waljet_event::Lsn;

use crate::setup::held_back::WalHolder;
use crate::setup::slot::SlotState;

/// Writes only a commit record to the WAL. Unlike a logical message, it is not sent to the readers of other slots.
pub(crate) const HEARTBEAT: &str = "SELECT pg_current_xact_id()";

/// If the slot retains more WAL than this, waljet looks for the cause.
const RETAINED_WAL_THRESHOLD: u64 = 64 * 1024 * 1024;
/// The time between two checks for what retains WAL.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The last known state of the slot.
#[derive(Debug)]
pub(crate) struct SlotTracker {
    /// How long the WAL may stay unchanged before a slot that standbys copy gets a heartbeat; zero for no heartbeats.
    heartbeat: Duration,
    /// The last `wal_status`.
    status: Option<String>,
    /// The end of the WAL, and since when it has not changed.
    wal_end_since: (Lsn, Instant),
    /// The time of the last check for what keeps WAL.
    last_check: Option<Instant>,
    /// What was logged as keeping WAL.
    holders: Vec<WalHolder>,
}

impl SlotTracker {
    pub(crate) fn new(heartbeat: Duration, now: Instant) -> Self {
        Self { heartbeat, status: None, wal_end_since: (Lsn::ZERO, now), last_check: None, holders: Vec::new() }
    }

    /// Logs each change of `wal_status`, with a warning if the slot is close to its limit.
    pub(crate) fn warn(&mut self, slot: &SlotState) {
        let before = std::mem::replace(&mut self.status, slot.wal_status.clone());
        if before == slot.wal_status {
            return;
        }
        let (name, status) = (&slot.name, slot.wal_status.as_deref().unwrap_or("unknown"));
        let retained = slot.retained_bytes.unwrap_or_default();
        match (status, slot.safe_wal_size) {
            ("extended" | "unreserved", Some(safe)) => tracing::warn!(
                slot = name,
                wal_status = status,
                retained,
                safe,
                "the slot is close to its limit: after this many more bytes of WAL (safe), the server removes WAL of \
                 the slot, and events are lost"
            ),
            ("extended" | "unreserved", None) => {
                tracing::warn!(
                    slot = name,
                    wal_status = status,
                    retained,
                    "the server keeps more WAL for the slot than max_wal_size"
                );
            }
            _ if before.is_some() => {
                tracing::info!(slot = name, wal_status = status, retained, "the slot is within its limit again");
            }
            _ => {}
        }
    }

    /// Returns whether it is time for the next check for what keeps WAL, and if so, counts that check as done.
    pub(crate) fn is_check_due(&mut self, now: Instant) -> bool {
        let due = self.last_check.is_none_or(|last_check| now.duration_since(last_check) >= CHECK_INTERVAL);
        if due {
            self.last_check = Some(now);
        }
        due
    }

    /// Whether the server keeps so much WAL that the reason matters.
    pub(crate) fn is_much_kept(slot: &SlotState) -> bool {
        slot.retained_bytes.is_some_and(|bytes| bytes >= RETAINED_WAL_THRESHOLD)
    }

    /// Logs what keeps WAL, each reason once.
    pub(crate) fn log_holders(&mut self, slot: &SlotState, holders: &[WalHolder]) {
        for WalHolder { what, remedy } in holders.iter().filter(|holder| !self.holders.contains(holder)) {
            let retained = slot.retained_bytes.unwrap_or_default();
            tracing::warn!(slot = slot.name, retained, by = what, hint = remedy, "the server cannot remove old WAL");
        }
        self.holders = holders.to_vec();
    }

    /// Returns whether a heartbeat is due, and if so, counts it as sent. A standby keeps its copy of a slot only after
    /// the slot has moved to a position that the standby can decode. On an idle server, only a heartbeat moves it.
    pub(crate) fn needs_heartbeat(&mut self, slot: &SlotState, wal_end: Lsn, now: Instant) -> bool {
        if self.wal_end_since.0 != wal_end {
            self.wal_end_since = (wal_end, now);
        }
        let due = slot.failover == Some(true)
            && slot.synced != Some(true)
            && !self.heartbeat.is_zero()
            && now.duration_since(self.wal_end_since.1) >= self.heartbeat;
        if due {
            self.wal_end_since.1 = now;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slot_that_standbys_copy_gets_heartbeats_and_only_while_nothing_is_written() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let copied = SlotState { failover: Some(true), ..SlotState::default() };
        let mut tracker = SlotTracker::new(Duration::from_secs(30), start);
        assert!(!tracker.needs_heartbeat(&copied, Lsn(1), at(0)) && !tracker.needs_heartbeat(&copied, Lsn(1), at(29)));
        assert!(tracker.needs_heartbeat(&copied, Lsn(1), at(30)) && !tracker.needs_heartbeat(&copied, Lsn(1), at(31)));
        assert!(!tracker.needs_heartbeat(&copied, Lsn(2), at(59)) && !tracker.needs_heartbeat(&copied, Lsn(2), at(88)));
        assert!(tracker.needs_heartbeat(&copied, Lsn(2), at(89)));
        for slot in [SlotState::default(), SlotState { synced: Some(true), ..copied.clone() }] {
            assert!(!tracker.needs_heartbeat(&slot, Lsn(2), at(500)), "{slot:?}");
        }
        assert!(!SlotTracker::new(Duration::ZERO, start).needs_heartbeat(&copied, Lsn(0), at(500)));
    }
}

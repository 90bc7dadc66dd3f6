//! Recognizes an event that was published, lost in a failover or a restore, and committed again.
//!
//! This happens with timers (events that are scheduled for later): the new primary still has the timer, and fires it
//! again with the same id. NATS reports a duplicate. But when the sink task then reads the stream back, it does not
//! find the event, because the stored message has a WAL position that the database has lost. That looks like two
//! different events with one id, which would make the second a dead letter.
//!
//! So the sink task also searches the stream by id alone. It does that only for UUIDs, since a numeric id may really be
//! reused for a different event after the loss.

use waljet_event::{Lsn, Position};
use waljet_fault::Fault;

use super::SinkState;
use crate::journal::page::uuid;
use crate::{IdDigest, Identity, Sink};

impl SinkState {
    /// Looks up the unexplained duplicates among the stream's recent messages. An event that is there at a position
    /// which the database has lost is marked as stored. The outer error ends the task; the inner one is retried.
    /// Returns `None` if the task is finished first.
    pub(crate) async fn find_committed_again(
        &mut self,
        sink: &mut impl Sink,
    ) -> Result<Option<Result<(), Fault>>, Fault> {
        let candidates = self.unexplained_uuids();
        if candidates.is_empty() {
            return Ok(Some(Ok(())));
        }
        let ids = candidates.iter().map(|(id, _)| *id).collect();
        let Some(found) = self.run_while_receiving(sink.find_recent(&ids)).await? else { return Ok(None) };
        let positions = match found {
            Ok(positions) => positions,
            Err(fault) => return Ok(Some(Err(fault))),
        };
        for (id, commit_lsn) in candidates {
            let (Some(server), Some(stored)) = (&self.identity, positions.get(&id)) else { continue };
            if has_lost(server, stored) {
                tracing::info!(
                    %stored,
                    %commit_lsn,
                    "an event that the database had lost was committed again, and is already in the stream"
                );
                self.generation.stored.ids.insert(id.at(commit_lsn));
            }
        }
        Ok(Some(Ok(())))
    }

    /// Returns the UUIDs that NATS reported as duplicates, although reading the stream back did not find their events.
    /// Each comes with the commit LSN of its queued event.
    fn unexplained_uuids(&self) -> Vec<(IdDigest, Lsn)> {
        (self.window.front()..self.window.end())
            .filter_map(|number| self.window.get(number))
            .filter(|entry| entry.known_id.is_some() && !entry.done && !self.generation.stored.contains(entry))
            .filter_map(|entry| entry.message.as_ref())
            .filter(|message| uuid(&message.id).is_some() && !self.generation.may_be_removed(&message.position))
            .map(|message| (IdDigest::of(&message.id), message.position.commit_lsn))
            .collect()
    }
}

/// Returns whether the database has lost the event at a position: it is from a former cluster, or from an abandoned
/// branch of a timeline. A polling relay cannot read where a timeline ended, so it may regard any earlier one as lost.
fn has_lost(server: &Identity, position: &Position) -> bool {
    server.history != position.history && !server.covers(position)
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;

    #[test]
    fn only_commits_after_a_promotion_and_those_of_a_former_cluster_are_lost() {
        let server = Identity {
            history: History { system_id: 7, timeline: 2 },
            wal_end: Lsn(1000),
            switch_points: vec![(1, Lsn(500))],
            slot_confirmed: Lsn(600),
            handed_over: false,
            publication: None,
            skipped: false,
        };
        let is_lost = |system_id, timeline, lsn| {
            has_lost(&server, &Position { history: History { system_id, timeline }, commit_lsn: Lsn(lsn), ordinal: 0 })
        };
        assert!(is_lost(7, 1, 500) && is_lost(6, 2, 100));
        // The second one was committed after the relay had connected.
        assert!(!is_lost(7, 1, 499) && !is_lost(7, 2, 2000));
    }
}

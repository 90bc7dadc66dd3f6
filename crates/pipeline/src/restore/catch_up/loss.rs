//! Tells the operator how many messages a stream has lost since the checkpoint (the relay's saved state), and how many
//! of them a recovery can publish again from the outbox tables. A repair that leaves some behind is incomplete.

use std::collections::HashSet;

use tracing::{info, warn};
use waljet_event::{Lsn, Position};
use waljet_fault::{Fault, counted};

use super::{KeptSlot, Rows, ServerState};
use crate::error::STREAM_WENT_BACK;
use crate::{StreamMark, Visible};

/// A stream that has lost messages since the checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamLoss<'a> {
    /// The stream according to the checkpoint.
    pub(super) last_known_stream: &'a StreamMark,
    /// The snapshot of the checkpoint.
    pub(super) visible: Option<&'a Visible>,
    /// The current state of the stream.
    pub(super) now: &'a StreamMark,
}

impl StreamLoss<'_> {
    /// Logs and returns how many of the lost messages are known to have no row any more. The recovery does not read the
    /// rows that are visible in the snapshot `stored`. `kept` is the existing slot, if the relay continues with it.
    pub(super) async fn report(
        self,
        backend: &impl Rows,
        server_state: &ServerState,
        (kept, stored): (Option<&KeptSlot>, Option<&Visible>),
    ) -> Result<u64, Fault> {
        let stream = backend.stream_name();
        let lost = self.count_lost_messages();
        if lost == 0 {
            return Ok(0);
        }
        let rows = if server_state.rows_have_xid {
            Some(self.count_restorable_rows(backend, server_state, kept, stored).await?)
        } else {
            None
        };
        let missing = rows.map(|rows| lost.saturating_sub(rows));
        let code = STREAM_WENT_BACK;
        match missing {
            Some(0) => info!(stream, lost, "the outbox has the rows of all messages that the stream lost"),
            Some(missing) => warn!(
                %code, stream, lost, not_restored = missing,
                "{missing} of the {lost} messages that the stream lost cannot be restored: the outbox has no rows for \
                 them. Cleanup has deleted these rows, or the messages came from another publisher, or had expired \
                 before"
            ),
            None => warn!(
                %code, stream, lost,
                "the stream lost {}; those whose rows were deleted cannot be restored, and their number \
                 is not known", counted(lost, "message")
            ),
        }
        Ok(missing.unwrap_or(0))
    }

    /// Returns how many messages were lost: those after the last one that is known to have survived.
    fn count_lost_messages(&self) -> u64 {
        let Self { last_known_stream, now, .. } = self;
        let survived = match (now.event, last_known_stream.event) {
            _ if last_known_stream.is_ahead_of(&now.created, now.last_sequence) => now.last_sequence,
            // The stream still ends with its last known event, so only dead letters were lost.
            (Some(last), Some(known)) if last == known => last_known_stream.last_sequence,
            (Some(last), Some(known)) if last.position.at_or_before(&known.position) => last.sequence,
            _ => 0,
        };
        last_known_stream.last_sequence.saturating_sub(survived)
    }

    /// Counts the rows whose events were stored, and that the recovery will publish again.
    async fn count_restorable_rows(
        &self,
        backend: &impl Rows,
        server_state: &ServerState,
        kept: Option<&KeptSlot>,
        stored: Option<&Visible>,
    ) -> Result<u64, Fault> {
        let start = Position { history: server_state.server.history, commit_lsn: Lsn::ZERO, ordinal: 0 };
        let present = backend.ids_stored(&start).await?;
        // A row counts for certain if the checkpoint's snapshot shows it. A more recent row may never have been stored.
        let (mut certain, mut recent) = (0, HashSet::new());
        backend
            .transactions_of_rows(|id, transaction| {
                let shows = |snapshot: Option<&Visible>| snapshot.is_some_and(|snapshot| snapshot.shows(transaction));
                if present.contains(&id) || shows(stored) {
                    return;
                }
                if shows(self.visible) {
                    certain += 1;
                } else {
                    recent.insert(id);
                }
            })
            .await?;
        // The checkpoint's snapshot is a little older than its position, so some recent rows were stored, too: those
        // that the slot no longer sends. Without a slot, they cannot be told from the others.
        let Some(slot) = kept else { return Ok(certain) };
        backend.ids_in_slot(slot, |id| _ = recent.remove(&id)).await?;
        Ok(certain + recent.len() as u64)
    }
}

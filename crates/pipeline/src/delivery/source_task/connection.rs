//! Opens a connection to the source: checks the slot against the checkpoint (the relay's saved position), and decides
//! where reading resumes. A mismatch is a *gap*: events may be missing from the stream.
//!
//! `handed_over` tells the sink task to drop what it has queued, usually because another relay had the slot. With a
//! *replay window*, the slot stays behind the checkpoint on purpose, to retain WAL.

use tokio::time::Instant;
use tracing::{debug, info};
use waljet_event::{History, Lsn};
use waljet_fault::{Action, Fault};

use super::SourceTask;
use crate::delivery::checkpoint_writer;
use crate::delivery::history::KnownHistory;
use crate::delivery::sink_state::SourceItem;
use crate::{ChangeSource, Checkpoint, Checkpoints, Confirmed, ConnectionState, Identity, LastCommit, Resume, gap};

/// A connection at which no gap was found.
struct CheckedConnection {
    identity: Identity,
    /// The position up to which this process, or the one before it, has confirmed.
    reached: Lsn,
    /// The stored checkpoint.
    stored: Option<Checkpoint>,
}

impl<S: ChangeSource, C: Checkpoints> SourceTask<S, C> {
    /// Connects, and prepares all parts for the new connection. Returns the item that tells the sink task about it.
    pub(super) async fn open_connection(&mut self) -> Result<SourceItem, Fault> {
        self.status_tracker.source_state(ConnectionState::Connecting);
        let CheckedConnection { mut identity, reached, stored } = self.connect().await?;
        let (slot, start) = (identity.slot_confirmed, self.resume_position(&identity, reached));
        self.log_start(&identity, start);
        self.backoff.succeeded(Instant::now());
        if self.replay_window.is_on() {
            // The slot stays behind on purpose: the events after it are stored, and are not sent again.
            identity.slot_confirmed = start;
        }
        // A relay that took over may have dead-lettered events that this relay was about to publish. That holds even
        // if it did not move the slot.
        let takeovers = self.requests.borrow().takeovers;
        identity.handed_over |= takeovers > self.handled_takeovers;
        self.assembler.begin_connection(identity.history);
        if identity.handed_over {
            self.assembler.forget_returned_changes();
        } else if start < reached {
            // Reading resumes before the confirmed position, so everything after `start` must be handled again.
            self.checkpoint_writer.restart_from(start);
            self.assembler.forget_returned_changes();
            identity.handed_over = self.resume.is_some();
        }
        self.checkpoint_writer.begin_connection();
        let begun = Confirmed { history: identity.history, lsn: start };
        self.begin_at(begun, slot, stored.as_ref())?;
        self.status_tracker.source_connected(identity.history, start, identity.wal_end);
        self.status_tracker.source_state(ConnectionState::Open);
        let stored = stored.filter(|_| !self.accept_gap).map(Box::new);
        if stored.is_none() {
            self.checkpoint_writer.save_initial(begun, self.accept_gap).await?;
        }
        // The operator accepted only the gaps detected so far.
        self.accept_gap = false;
        self.handled_takeovers = takeovers;
        Ok(SourceItem::Connected(Box::new(identity), stored))
    }

    /// Connects at the position where this process, or the one before it, stopped.
    async fn connect(&mut self) -> Result<CheckedConnection, Fault> {
        let mut stored = self.load_checkpoint().await?;
        // Ignore the stored position if the operator has accepted a gap, except with a replay window: the slot is then
        // far behind on purpose, and cannot show where to resume.
        let mut trusts_checkpoint = !self.accept_gap || self.replay_window.is_on();
        loop {
            let lsn = *self.confirmed.borrow_and_update();
            let (own, known) = (self.with_history(lsn), stored.as_ref().filter(|_| trusts_checkpoint));
            let resume = checkpoint_writer::resume(own, known);
            if !self.accept_gap {
                self.assembler.known.adopt_stored(known.and_then(|known| known.last_commit));
            }
            let from = resume.map(|confirmed| Resume {
                confirmed,
                last_commit: self.assembler.known.last(),
                own_wal: self.checkpoint_writer.store.own_wal(),
                from_slot: own.is_none() && !self.replay_window.is_on(),
                stored: known.is_some(),
            });
            let fault = match self.source.connect(from).await {
                Ok(mut identity) => match find_gap(known, &identity).filter(|_| !self.accept_gap) {
                    Some(fault) => fault,
                    None => {
                        self.checkpoint_writer.set_publication(identity.publication.take());
                        // A stored position ahead of this process's own means that another relay had the slot.
                        let ahead = resume.filter(|_| own.is_some() && own != resume);
                        identity.handed_over |=
                            ahead.is_some_and(|ahead| self.checkpoint_writer.is_from_another_relay(ahead));
                        let reached = resume.map_or(Lsn::ZERO, |resume| resume.lsn);
                        return Ok(CheckedConnection { identity, reached, stored });
                    }
                },
                Err(fault) if fault.action != Action::Gap => return Err(fault),
                // The operator has accepted the gap: try again without the stored position.
                Err(_) if self.accept_gap && trusts_checkpoint => {
                    trusts_checkpoint = false;
                    continue;
                }
                Err(mut fault) => {
                    stored.iter().for_each(|stored| gap::add_time(&mut fault, stored));
                    fault
                }
            };
            // The gap may come from a stale checkpoint: the slot's previous owner saves its position and any recovery
            // before it moves the slot. So reload it, and try again if it has changed.
            let reloaded = self.load_checkpoint().await?;
            let content = |stored: &Checkpoint| (stored.confirmed, stored.publication.clone(), stored.gap.clone());
            if reloaded.as_ref().map(content) == stored.as_ref().map(content) {
                return Err(fault);
            }
            stored = reloaded;
        }
    }

    /// Reads the checkpoint. If it lacks the last transaction that would reveal a restore, `LastCommit::NONE` is filled
    /// in. Reading then resumes at the slot, and each event that the slot sends is looked up in the stream.
    async fn load_checkpoint(&mut self) -> Result<Option<Checkpoint>, Fault> {
        let mut stored = self.checkpoint_writer.load().await?;
        if let Some(stored) = stored.as_mut().filter(|_| self.needs_last_commit()) {
            stored.last_commit.get_or_insert(LastCommit::NONE);
        }
        Ok(stored)
    }

    /// Returns whether the last transaction is needed to detect a restore. It is not needed if the checkpoint is
    /// restored together with the database, or if a replay window keeps the slot behind on purpose.
    fn needs_last_commit(&self) -> bool {
        !self.checkpoint_writer.store.in_database() && !self.replay_window.is_on()
    }

    /// Returns the position from which events are not known to be stored. It is `reached`, but not before the slot, and
    /// otherwise at most just past the last known transaction: a database that was restored to that transaction may
    /// have new ones between it and `reached`.
    fn resume_position(&self, identity: &Identity, reached: Lsn) -> Lsn {
        let last = self.assembler.known.last().filter(|_| self.needs_last_commit());
        identity.slot_confirmed.max(last.map_or(reached, |last| reached.min(Lsn(last.lsn.0 + 1))))
    }

    /// Initializes the history check and the replay window at the connection's start position. No position is reported
    /// to a database that may have been restored.
    fn begin_at(&mut self, begun: Confirmed, slot: Lsn, stored: Option<&Checkpoint>) -> Result<(), Fault> {
        if self.accept_gap {
            self.assembler.known = KnownHistory::default();
        }
        self.assembler.known.begin_connection(slot)?;
        self.replay_window.begin(begun, stored, (self.clock)(), Instant::now());
        self.checkpoint_writer.set_history_verified(self.assembler.known.is_verified());
        if self.resume.replace(begun).is_some() && self.checkpoint_writer.is_history_verified() {
            self.report_position();
        }
        Ok(())
    }

    fn log_start(&mut self, identity: &Identity, start: Lsn) {
        let (History { system_id, timeline }, activity) = (identity.history, self.source.activity());
        // For a connection that keeps failing, log the reconnect at `info` only if the failure was logged, too.
        if self.logged.is_over() || self.resume.is_none() || identity.handed_over {
            info!(system_id, timeline, resume = %start, "{activity} started");
        } else {
            debug!(system_id, timeline, resume = %start, "{activity} started again");
        }
        let (slot, bytes) = (identity.slot_confirmed, start.bytes_since(identity.slot_confirmed));
        if bytes > self.checkpoint_writer.store.own_wal() && !self.replay_window.is_on() {
            let what = "the slot went back; the events that it sends again are already stored";
            info!(%slot, resume = %start, bytes, "{what}");
        }
    }
}

/// Returns a gap that the source itself does not report: one that was detected before, or rows that were skipped.
fn find_gap(stored: Option<&Checkpoint>, identity: &Identity) -> Option<Fault> {
    let since = stored.map_or(identity.slot_confirmed, |stored| stored.confirmed.lsn);
    let recorded_gap = stored.and_then(|stored| gap::in_checkpoint(stored, identity.publication.as_deref()));
    recorded_gap.or_else(|| identity.skipped.then(|| gap::publication_changed(since)))
}

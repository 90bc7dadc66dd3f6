//! Opens a connection to the source (usually the replication slot), and decides where reading resumes.
//!
//! Three positions are compared: the slot's, the one that this process has confirmed, and the *checkpoint*, which this
//! or another relay has saved. If they do not fit together, the connection fails with a *gap*: events may be missing
//! from the stream. An operator can override that once, with `accept_gap`.
//!
//! `Identity::handed_over` tells the sink task (the publisher) to drop the events that it has queued, usually because
//! another relay had the slot meanwhile. With a *replay window*, the slot stays behind the checkpoint on purpose, to
//! retain WAL for replays.

use tokio::time::Instant;
use tracing::{debug, info};
use waljet_event::{History, Lsn};
use waljet_fault::{Action, Fault};

use super::SourceTask;
use crate::delivery::checkpoint_writer;
use crate::delivery::history::KnownHistory;
use crate::delivery::sink_state::SourceItem;
use crate::diagnosis::{check_recorded, gap};
use crate::{ChangeSource, Checkpoint, Checkpoints, Confirmed, ConnectionState, Identity, LastCommit, Resume};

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
        if !self.is_routine_reconnect {
            self.status_tracker.source_state(ConnectionState::Connecting);
        }
        let CheckedConnection { mut identity, reached, stored } = self.connect().await?;
        let slot = identity.slot_confirmed;
        let start = self.resume_position(&identity, reached);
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
        // Accepting a gap discards the stored checkpoint, and replaces it with the position at which reading begins.
        let stored = if self.accept_gap { None } else { stored.map(Box::new) };
        if stored.is_none() {
            self.checkpoint_writer.save_initial(begun, self.accept_gap).await?;
        }
        self.checkpoint_writer.reopen().await;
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
            // The position that this process has confirmed; `None` at its first connection.
            let own = self.with_history(lsn);
            let trusted = if trusts_checkpoint { stored.as_ref() } else { None };
            let resume = checkpoint_writer::resume(own, trusted);
            if !self.accept_gap {
                self.assembler.known.adopt_stored(trusted.and_then(|checkpoint| checkpoint.last_commit));
            }
            let from = resume.map(|confirmed| Resume {
                confirmed,
                last_commit: self.assembler.known.last(),
                own_wal: self.checkpoint_writer.store.own_wal(),
                from_slot: own.is_none() && !self.replay_window.is_on(),
                stored: trusted.is_some(),
            });
            self.source.expect_publication(stored.as_ref().and_then(|stored| stored.publication.as_deref()));
            let fault = match self.source.connect(from).await {
                Ok(mut identity) => match find_gap(trusted, &identity) {
                    Some(fault) if !self.accept_gap => fault,
                    _ => {
                        self.checkpoint_writer.set_publication(identity.publication.take());
                        // A stored position ahead of this process's own means that another relay had the slot.
                        if let (Some(own), Some(resume)) = (own, resume)
                            && own != resume
                        {
                            identity.handed_over |= self.checkpoint_writer.is_from_another_relay(resume);
                        }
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
                    if let Some(stored) = &stored {
                        gap::add_time(&mut fault, stored);
                    }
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
        if let Some(stored) = &mut stored
            && self.needs_last_commit()
        {
            stored.last_commit.get_or_insert(LastCommit::NONE);
        }
        Ok(stored)
    }

    /// Returns whether the last transaction is needed to detect a restore. It is not needed if the checkpoint is
    /// restored together with the database, or if a replay window keeps the slot behind on purpose.
    fn needs_last_commit(&self) -> bool {
        !self.checkpoint_writer.store.in_database() && !self.replay_window.is_on()
    }

    /// Returns the position from which events are not known to be stored. That is normally `reached`.
    fn resume_position(&self, identity: &Identity, reached: Lsn) -> Lsn {
        let start = match self.assembler.known.last() {
            // A database that was restored to the last known transaction may have new ones between it and `reached`.
            Some(last) if self.needs_last_commit() => reached.min(Lsn(last.lsn.0 + 1)),
            _ => reached,
        };
        // The slot cannot send anything before its own position.
        start.max(identity.slot_confirmed)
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
        let is_reconnect = self.resume.replace(begun).is_some();
        if is_reconnect && self.checkpoint_writer.is_history_verified() {
            self.report_position();
        }
        Ok(())
    }

    fn log_start(&mut self, identity: &Identity, start: Lsn) {
        let History { system_id, timeline } = identity.history;
        let activity = self.source.activity();
        // For a connection that keeps failing, log the reconnect at `info` only if the failure was logged, too.
        if self.logged.is_over() || self.resume.is_none() || identity.handed_over {
            info!(system_id, timeline, resume = %start, "{activity} started");
        } else {
            debug!(system_id, timeline, resume = %start, "{activity} started again");
        }
        let slot = identity.slot_confirmed;
        let bytes = start.bytes_since(slot);
        if bytes > self.checkpoint_writer.store.own_wal() && !self.replay_window.is_on() {
            let what = "the slot went back; the events that it sends again are already stored";
            info!(%slot, resume = %start, bytes, "{what}");
        }
    }
}

/// Returns a gap that the source itself does not report: one that was detected before, or rows that were skipped.
fn find_gap(stored: Option<&Checkpoint>, identity: &Identity) -> Option<Fault> {
    let since = stored.map_or(identity.slot_confirmed, |stored| stored.confirmed.lsn);
    let recorded_gap = stored.and_then(|stored| check_recorded(stored, identity.publication.as_deref()).err());
    recorded_gap.or_else(|| identity.skipped.then(|| gap::publication_changed(since)))
}

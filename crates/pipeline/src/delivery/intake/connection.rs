//! Begins a connection of the source: compares it with the checkpoint, and decides where reading continues.

use tokio::time::Instant;
use tracing::{debug, info};
use waljet_event::{History, Lsn};
use waljet_fault::{Action, Fault};

use super::Intake;
use crate::delivery::history::KnownHistory;
use crate::delivery::keeper;
use crate::delivery::queue::Item;
use crate::{Checkpoint, Checkpoints, Confirmed, ConnectionState, Identity, LastCommit, Resume, Source, gap};

/// A connection at which no gap was found.
struct Connection {
    identity: Identity,
    /// Up to where this process, or the one before it, has confirmed.
    reached: Lsn,
    stored: Option<Checkpoint>,
}

impl<S: Source, C: Checkpoints> Intake<S, C> {
    /// Connects, and prepares all parts for the new connection. Returns the item that tells the lane about it.
    pub(super) async fn open(&mut self) -> Result<Item, Fault> {
        self.monitor.source_state(ConnectionState::Connecting);
        let Connection { mut identity, reached, stored } = self.connect().await?;
        let (slot, start) = (identity.slot_confirmed, self.start(&identity, reached));
        self.log_start(&identity, start);
        self.backoff.succeeded(Instant::now());
        if self.hold.is_on() {
            // The slot stays behind on purpose: the events after it are stored, and are not sent again.
            identity.slot_confirmed = start;
        }
        // That relay may have made dead letters of events that this one was about to publish, wherever it left the
        // slot.
        let takeovers = self.requests.borrow().takeovers;
        identity.handed_over |= takeovers > self.handled_takeovers;
        self.assembler.connected(identity.history);
        if identity.handed_over {
            self.assembler.forget();
        } else if start < reached {
            self.keeper.restart_from(start);
            self.assembler.forget();
            identity.handed_over = self.resume.is_some();
        }
        self.keeper.connected();
        let begun = Confirmed { history: identity.history, lsn: start };
        self.begin_at(begun, slot, stored.as_ref())?;
        self.monitor.source_connected(identity.history, start, identity.wal_end);
        self.monitor.source_state(ConnectionState::Open);
        let stored = stored.filter(|_| !self.accept_gap).map(Box::new);
        if stored.is_none() {
            self.keeper.begin(begun, self.accept_gap).await?;
        }
        // The operator accepted only the gaps detected so far.
        self.accept_gap = false;
        self.handled_takeovers = takeovers;
        Ok(Item::Connected(Box::new(identity), stored))
    }

    /// Connects at the position where this process, or the one before it, stopped.
    async fn connect(&mut self) -> Result<Connection, Fault> {
        let mut stored = self.load().await?;
        // With a replay window, the slot is far behind on purpose: the stored position counts even after a gap.
        let mut trusted = !self.accept_gap || self.hold.is_on();
        loop {
            let lsn = *self.confirmed.borrow_and_update();
            let (own, known) = (self.confirmed_as(lsn), stored.as_ref().filter(|_| trusted));
            let resume = keeper::resume(own, known);
            if !self.accept_gap {
                self.assembler.known.learn(known.and_then(|known| known.last_commit));
            }
            let from = resume.map(|confirmed| Resume {
                confirmed,
                last_commit: self.assembler.known.last(),
                own_wal: self.keeper.store.own_wal(),
                from_slot: own.is_none() && !self.hold.is_on(),
                stored: known.is_some(),
            });
            let fault = match self.source.connect(from).await {
                Ok(mut identity) => match find_gap(known, &identity).filter(|_| !self.accept_gap) {
                    Some(fault) => fault,
                    None => {
                        self.keeper.set_publication(identity.publication.take());
                        // This process did not store it: another relay had the slot.
                        let ahead = resume.filter(|_| own.is_some() && own != resume);
                        identity.handed_over |= ahead.is_some_and(|ahead| self.keeper.is_from_another_relay(ahead));
                        let reached = resume.map_or(Lsn::ZERO, |resume| resume.lsn);
                        return Ok(Connection { identity, reached, stored });
                    }
                },
                Err(fault) if fault.action != Action::Gap => return Err(fault),
                Err(_) if self.accept_gap && trusted => {
                    trusted = false;
                    continue;
                }
                Err(mut fault) => {
                    stored.iter().for_each(|stored| gap::add_time(&mut fault, stored));
                    fault
                }
            };
            // The relay that had the slot before stored its position, and what it recovered, before it moved the slot.
            let now = self.load().await?;
            let content = |stored: &Checkpoint| (stored.confirmed, stored.publication.clone(), stored.gap.clone());
            if now.as_ref().map(content) == stored.as_ref().map(content) {
                return Err(fault);
            }
            stored = now;
        }
    }

    /// Reads the checkpoint. A position without its last transaction may not show which history it belongs to. Then
    /// each event that the slot sends is looked up in the stream.
    async fn load(&mut self) -> Result<Option<Checkpoint>, Fault> {
        let mut stored = self.keeper.load().await?;
        if let Some(stored) = stored.as_mut().filter(|_| self.needs_last_commit()) {
            stored.last_commit.get_or_insert(LastCommit::NONE);
        }
        Ok(stored)
    }

    /// A checkpoint in the database goes back with it, and a slot with a replay window stays behind on purpose.
    fn needs_last_commit(&self) -> bool {
        !self.keeper.store.in_database() && !self.hold.is_on()
    }

    /// Returns from where events are not known to be stored. After the last known transaction there was nothing to
    /// store. But a database that went back to that point can have new transactions by now.
    fn start(&self, identity: &Identity, reached: Lsn) -> Lsn {
        let last = self.assembler.known.last().filter(|_| self.needs_last_commit());
        identity.slot_confirmed.max(last.map_or(reached, |last| reached.min(Lsn(last.lsn.0 + 1))))
    }

    /// Takes the position at which the connection begins. No position is reported to a database that may have gone
    /// back.
    fn begin_at(&mut self, begun: Confirmed, slot: Lsn, stored: Option<&Checkpoint>) -> Result<(), Fault> {
        if self.accept_gap {
            self.assembler.known = KnownHistory::default();
        }
        self.assembler.known.connected(slot)?;
        self.hold.begin(begun, stored, (self.clock)(), Instant::now());
        self.keeper.prove(self.assembler.known.is_proven());
        if self.resume.replace(begun).is_some() && self.keeper.is_proven() {
            self.report();
        }
        Ok(())
    }

    fn log_start(&mut self, identity: &Identity, start: Lsn) {
        let (History { system_id, timeline }, reading) = (identity.history, self.source.activity());
        // If a connection is lost again and again, log its return only after its loss was logged.
        if self.logged.is_over() || self.resume.is_none() || identity.handed_over {
            info!(system_id, timeline, resume = %start, "{reading} started");
        } else {
            debug!(system_id, timeline, resume = %start, "{reading} started again");
        }
        let (slot, bytes) = (identity.slot_confirmed, start.bytes_since(identity.slot_confirmed));
        if bytes > self.keeper.store.own_wal() && !self.hold.is_on() {
            let what = "the slot went back; the events that it sends again are already stored";
            info!(%slot, resume = %start, bytes, "{what}");
        }
    }
}

/// Returns a gap that the source itself does not report: one that was detected before, or rows that were skipped.
fn find_gap(stored: Option<&Checkpoint>, identity: &Identity) -> Option<Fault> {
    let since = stored.map_or(identity.slot_confirmed, |stored| stored.confirmed.lsn);
    let noted = stored.and_then(|stored| gap::in_checkpoint(stored, identity.publication.as_deref()));
    noted.or_else(|| identity.skipped.then(|| gap::publication_changed(since)))
}

//! Watches the slot, the server and the publication, and proves that the server skipped no rows.
//!
//! If the publication does not contain a table at some position in the WAL, PostgreSQL skips the rows of the table
//! without an error. Its keepalives still continue. So waljet accepts the position of a keepalive only if the catalogue
//! proves it.
//!
//! Each reading takes the WAL position first. Then, with a newer snapshot, it takes a fingerprint of all catalogue rows
//! that decide what is sent. If two readings have the same valid fingerprint, the later one proves its position: a
//! change between them would have changed an `xmin` or `oid`. A change may be committed in the WAL but not visible yet,
//! for example because it waits for a synchronous standby. Then a row has an `xmax`, and the reading is uncertain.
//! Nobody can know what happened to the publication before the first reading of a process. Readings continue across
//! connections.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::time::{self, sleep_until};
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::error::PUBLICATION_CHANGED;
use waljet_pipeline::{FailureLog, Horizon, Visible, next_beat};

use crate::connect::control::Control;
use crate::connect::shared_control::SharedControl;
use crate::error::UNAVAILABLE;
use crate::options::SourceOptions;
use crate::setup::held_back;
use crate::setup::publication::Published;
use crate::setup::risks::child_tables::ChildTables;
use crate::source::replication::child_monitor::ChildMonitor;
use crate::source::replication::server_position::ServerPosition;
use crate::source::replication::slot_monitor::{HEARTBEAT, SlotMonitor};
use crate::source::replication::state::{PublicationState, SourceState};
use crate::source::replication::visibility::note_standby_names;
use crate::sql::quote_literal;

/// How soon a first or a changed fingerprint is read again. Short, so that a start does not wait for its proof.
const CONFIRM_AFTER: Duration = Duration::from_millis(200);

/// How soon to connect again to check the publication.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// After this time, a commit in the WAL is visible. It takes longer only if a synchronous standby hangs.
const VISIBLE_AFTER: Duration = Duration::from_secs(60);

/// How often the end of the WAL is recorded for this.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// What the reader of the stream must know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proof {
    /// The server skipped nothing before this position.
    pub(crate) proven: Lsn,
    /// Whether the server is shutting down.
    pub(crate) stopping: bool,
    /// Whether the server decodes a large transaction and sends nothing meanwhile.
    pub(crate) is_decoding: bool,
}

/// One reading of the catalogue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    /// The WAL position before it.
    pub(crate) wal_end: Lsn,
    /// The fingerprint.
    pub(crate) fingerprint: String,
    /// Whether the fingerprint may be changed by a transaction that is committed but not visible yet.
    pub(crate) is_uncertain: bool,
    /// Whether the publication exists.
    pub(crate) exists: bool,
    /// Whether the publication sends the rows of all tables.
    pub(crate) good: bool,
}

/// The result of comparing a reading with the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The server skipped nothing before this position.
    Proven(Lsn),
    /// Another reading is needed.
    Waiting,
    /// The server skips rows, since this reading.
    Broken,
    /// The server still skips rows.
    StillBroken,
    /// The catalogue changed: rows between these positions may have been skipped.
    Changed(Lsn, Lsn),
    /// The reading at the start of the connection was uncertain. Only now the publication can be compared with that of
    /// the checkpoint.
    Settled,
}

/// The results of earlier readings. They are kept across connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    last: Option<String>,
    broken: bool,
    /// Whether the publication existed at the last reading.
    exists: bool,
    proven: Lsn,
    /// Whether the first reading of this process was uncertain.
    is_uncertain: bool,
    /// Whether rows may have been skipped and no connection has reported it yet.
    pub(crate) skipped: bool,
}

impl Evidence {
    /// Returns the position before which the server skipped nothing.
    pub(crate) fn proven(&self) -> Lsn {
        self.proven
    }

    /// Whether the server skips rows in a way that leaves no trace once the publication is corrected. A dropped
    /// publication does leave a trace. And while it does not exist, nothing must be written to any table, not even a
    /// checkpoint, because the server could not decode the write.
    pub(crate) fn skips_without_trace(&self) -> bool {
        self.broken && self.exists
    }

    /// Compares a reading with the one before.
    pub(crate) fn compare(&mut self, reading: &Reading) -> Comparison {
        if reading.is_uncertain {
            self.is_uncertain |= self.last.is_none();
            return Comparison::Waiting;
        }
        self.exists = reading.exists;
        if !reading.good {
            let first = !std::mem::replace(&mut self.broken, true);
            return if first { Comparison::Broken } else { Comparison::StillBroken };
        }
        let (was_broken, was_uncertain) = (std::mem::take(&mut self.broken), std::mem::take(&mut self.is_uncertain));
        let before = self.last.replace(reading.fingerprint.clone());
        match before {
            Some(before) if before == reading.fingerprint && !was_broken => {
                self.proven = self.proven.max(reading.wal_end);
                Comparison::Proven(self.proven)
            }
            None if was_uncertain && !was_broken => Comparison::Settled,
            None if !was_broken => Comparison::Waiting,
            _ => {
                self.skipped = true;
                Comparison::Changed(self.proven, reading.wal_end)
            }
        }
    }
}

/// The task that watches the server beside the stream. It ends with the session.
pub(crate) struct Watcher {
    pub(crate) options: Arc<SourceOptions>,
    pub(crate) control: Option<Arc<Control>>,
    pub(crate) shared: SharedControl,
    /// The `application_name` of the replication connection.
    pub(crate) application_name: String,
    pub(crate) evidence: watch::Sender<Evidence>,
    pub(crate) proof: watch::Sender<Proof>,
    pub(crate) state: watch::Sender<SourceState>,
    pub(crate) wal_ends: watch::Sender<Lsn>,
    pub(crate) horizon: watch::Sender<Option<Horizon>>,
    /// Ends the session, because new rows would overtake the skipped ones.
    pub(crate) end: mpsc::Sender<Fault>,
    /// Recent ends of the WAL with their times, at most one per second.
    pub(crate) ends: VecDeque<(Instant, Lsn)>,
    /// The end of the WAL, if two valid readings of the catalogue have proven it. While it stays the same, the
    /// catalogue cannot have changed.
    pub(crate) unchanged_at: Option<Lsn>,
    pub(crate) child_monitor: ChildMonitor,
    pub(crate) slot_monitor: SlotMonitor,
    /// The failures that were logged.
    pub(crate) logged: FailureLog,
}

impl Watcher {
    pub(crate) async fn run(mut self) {
        let Some(endpoint) = self.control.as_ref().map(|control| control.endpoint.clone()) else { return };
        loop {
            let next = match self.read_state().await {
                Ok(next) => next,
                Err(fault) => {
                    if self.logged.should_log(fault.code) {
                        tracing::warn!(code = %fault.code, error = fault.summary(), "control connection lost");
                    }
                    self.state.send_modify(|state| state.control_fault = Some(fault.summary()));
                    (self.control, self.unchanged_at) = (None, None);
                    self.proof.send_if_modified(|proof| std::mem::take(&mut proof.is_decoding));
                    match Control::connect_to(&self.options.connect, &endpoint).await {
                        Ok(control) => {
                            self.proof.send_modify(|proof| proof.stopping = false);
                            let control = Arc::new(control);
                            self.shared.put(Arc::clone(&control));
                            self.control = Some(control);
                            time::Instant::now()
                        }
                        Err(fault) => {
                            if is_down(&fault) {
                                self.proof.send_modify(|proof| proof.stopping = true);
                            }
                            self.state.send_modify(|state| state.control_fault = Some(fault.summary()));
                            next_beat(self.options.watch_interval)
                        }
                    }
                }
            };
            sleep_until(next).await;
        }
    }

    /// Reads the state once and returns the time of the next reading.
    async fn read_state(&mut self) -> Result<time::Instant, Fault> {
        let Some(control) = &self.control else {
            return Err(crate::error::lost("watch the server", io::ErrorKind::NotConnected.into()));
        };
        let ServerPosition { wal_end, snapshot, standby, standby_names } =
            ServerPosition::read(control, &self.options, &self.state).await?;
        if self.options.wait_until_visible {
            note_standby_names(&self.state, &standby_names, &self.application_name);
        }
        let (flushed, slot) = {
            let state = self.state.borrow();
            (state.wal_end, state.slot.clone())
        };
        self.wal_ends.send_replace(flushed.unwrap_or(Lsn::ZERO));
        let is_decoding =
            control.version < KEEPALIVES_WHILE_DECODING && is_decoding(control, &self.options.slot).await?;
        self.proof.send_if_modified(|proof| std::mem::replace(&mut proof.is_decoding, is_decoding) != is_decoding);
        if let Some(slot) = slot {
            self.slot_monitor.warn(&slot);
            if self.slot_monitor.is_check_due(Instant::now()) {
                let much = SlotMonitor::is_much_kept(&slot);
                let holders = if much { held_back::read(control, &slot.name).await? } else { Vec::new() };
                self.slot_monitor.log_holders(&slot, &holders);
                self.state
                    .send_if_modified(|state| std::mem::replace(&mut state.held_back, holders.clone()) != holders);
                if self.child_monitor.update(ChildTables::read(control, &self.options).await?) {
                    self.unchanged_at = None;
                }
            }
            if self.slot_monitor.needs_heartbeat(&slot, wal_end, Instant::now())
                && let Err(fault) = control.rows("write a heartbeat", HEARTBEAT).await
                && self.logged.should_log(fault.code)
            {
                tracing::warn!(code = %fault.code, error = fault.summary(), "could not send a heartbeat: standbys may not keep their copy of the slot");
            }
        }
        let proven = self.evidence.borrow().proven();
        let (comparison, fault) = if self.unchanged_at == Some(wal_end) {
            (Comparison::Proven(proven), None)
        } else {
            let (reading, published) =
                Reading::take(control, &self.options, wal_end, &self.state, self.child_monitor.fault()).await?;
            let mut comparison = Comparison::Waiting;
            self.evidence.send_modify(|evidence| comparison = evidence.compare(&reading));
            (comparison, published.fault(&self.options))
        };
        self.unchanged_at = (proven == wal_end && matches!(comparison, Comparison::Proven(_))).then_some(wal_end);
        let visible = Visible { snapshot, after: self.visible_end(wal_end) };
        match comparison {
            Comparison::Proven(to) => {
                // No visible row was skipped. A standby is excluded, because it treats open transactions as visible.
                if !standby {
                    self.horizon.send_replace(Some(Horizon { lsn: wal_end, visible }));
                }
                self.proof.send_if_modified(|proof| std::mem::replace(&mut proof.proven, to) != to);
            }
            Comparison::Broken => {
                if let Some(fault) = &fault {
                    tracing::error!(
                        code = fault.code.name(),
                        error = fault.summary(),
                        hint = fault.printed_hint().map(display),
                        %wal_end,
                        "the server skips rows"
                    );
                }
            }
            Comparison::Changed(from, to) => {
                warn_of_change(&self.options, from, to);
            }
            Comparison::Waiting | Comparison::StillBroken | Comparison::Settled => {}
        }
        if let Comparison::Broken | Comparison::StillBroken | Comparison::Changed(..) | Comparison::Settled = comparison
        {
            let changed = || {
                let what = format!("publication {:?} was changed", self.options.publication);
                Fault::acting(PUBLICATION_CHANGED, Action::Retry, what)
            };
            let fault = fault.map_or_else(changed, |fault| Fault { action: Action::Retry, ..fault });
            // If the channel already contains a fault, that is enough.
            let _ = self.end.try_send(fault.retry_within(LOOK_AGAIN));
        }
        let proven = self.evidence.borrow().proven;
        self.state.send_modify(|state| state.proven = (proven > Lsn::ZERO).then_some(proven));
        let soon = matches!(comparison, Comparison::Waiting | Comparison::Changed(..) | Comparison::Settled);
        // If nothing is written, the next reading can be later.
        let beat = next_beat(self.options.watch_interval * if self.unchanged_at.is_some() { 2 } else { 1 });
        Ok(if soon { beat.min(time::Instant::now() + CONFIRM_AFTER) } else { beat })
    }
}

impl Watcher {
    /// Records the end of the WAL, and returns an older one. Everything that was committed before it is visible now: a
    /// commit becomes visible only after it is on the disk and, if there is one, on a synchronous standby.
    fn visible_end(&mut self, wal_end: Lsn) -> Lsn {
        let now = Instant::now();
        if self.ends.back().is_none_or(|(at, _)| *at + RECORD_INTERVAL <= now) {
            self.ends.push_back((now, wal_end));
        }
        while self.ends.get(1).is_some_and(|(at, _)| *at + VISIBLE_AFTER <= now) {
            self.ends.pop_front();
        }
        self.ends.front().filter(|(at, _)| *at + VISIBLE_AFTER <= now).map_or(Lsn::ZERO, |(_, lsn)| *lsn)
    }
}

/// The first version whose walsender sends keepalives while it decodes a large transaction without published rows, for
/// example a refresh of a materialized view.
const KEEPALIVES_WHILE_DECODING: u32 = 160_000;

/// Returns whether the walsender of the slot is decoding. Otherwise it waits for WAL or for the client.
async fn is_decoding(control: &Control, slot: &str) -> Result<bool, Fault> {
    let condition = format!(
        "EXISTS (SELECT FROM pg_replication_slots s JOIN pg_stat_activity a ON a.pid = s.active_pid \
         WHERE s.slot_name = {} AND coalesce(a.wait_event_type, '') NOT IN ('Activity', 'Client'))",
        quote_literal(slot)
    );
    control.holds("check whether the server decodes", "", &condition).await
}

impl Reading {
    /// Reads the catalogue. `wal_end` must have been read before. The fault of child tables is only shown in `state`,
    /// because the rows of the outbox itself still arrive.
    pub(crate) async fn take(
        control: &Control,
        options: &SourceOptions,
        wal_end: Lsn,
        state: &watch::Sender<SourceState>,
        of_children: Option<Fault>,
    ) -> Result<(Self, Published), Fault> {
        let published = Published::read(control, options).await?;
        let fault = published.fault(options);
        let good = fault.is_none();
        state.send_modify(|state| state.publication = PublicationState::of(fault.or(of_children)));
        let (fingerprint, is_uncertain, exists) =
            (published.fingerprint(), published.is_uncertain(), published.exists());
        Ok((Self { wal_end, fingerprint, is_uncertain, exists, good }, published))
    }
}

/// Watches whether the server shuts down, for a session without a [`Watcher`]. A server waits for its sessions before
/// it stops.
pub(crate) async fn release_at_shutdown(options: Arc<SourceOptions>, control: Control, proof: watch::Sender<Proof>) {
    let endpoint = control.endpoint.clone();
    let mut control = Some(control);
    loop {
        sleep_until(next_beat(options.watch_interval)).await;
        let answers = match &control {
            Some(control) => control.rows("check whether the server runs", "SELECT 1 AS one").await.is_ok(),
            None => false,
        };
        if answers {
            continue;
        }
        control = match Control::connect_to(&options.connect, &endpoint).await {
            Ok(control) => Some(control),
            Err(fault) => {
                proof.send_if_modified(|proof| is_down(&fault) && !std::mem::replace(&mut proof.stopping, true));
                None
            }
        };
    }
}

/// Logs between which positions rows may be missing.
pub(crate) fn warn_of_change(options: &SourceOptions, from: Lsn, to: Lsn) {
    tracing::warn!(
        publication = options.publication,
        %from,
        %to,
        "the publication was changed: rows committed between these positions may have been skipped by the server"
    );
}

/// Whether a failed connection means that the server is stopping or has stopped. An unreachable network is something
/// else.
fn is_down(fault: &Fault) -> bool {
    let refused =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
    fault.code == UNAVAILABLE
        || fault.cause.as_deref().and_then(|cause| cause.downcast_ref::<io::Error>()).is_some_and(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(wal_end: u64, fingerprint: &str) -> Reading {
        Reading {
            wal_end: Lsn(wal_end),
            fingerprint: fingerprint.into(),
            is_uncertain: false,
            exists: true,
            good: true,
        }
    }

    #[test]
    fn the_second_of_two_equal_readings_proves_its_position() {
        let mut evidence = Evidence::default();
        assert_eq!(evidence.compare(&reading(10, "a")), Comparison::Waiting);
        assert_eq!(evidence.compare(&reading(20, "a")), Comparison::Proven(Lsn(20)));
        assert_eq!(evidence.compare(&reading(30, "a")), Comparison::Proven(Lsn(30)));
    }

    #[test]
    fn a_table_dropped_and_added_between_two_readings_shows_the_window() {
        let mut evidence = Evidence::default();
        evidence.compare(&reading(10, "a"));
        evidence.compare(&reading(20, "a"));
        assert_eq!(evidence.compare(&reading(30, "b")), Comparison::Changed(Lsn(20), Lsn(30)));
        assert_eq!(evidence.compare(&reading(40, "b")), Comparison::Proven(Lsn(40)));
    }

    #[test]
    fn nothing_is_proven_while_the_publication_is_broken_and_it_heals_by_itself() {
        let mut evidence = Evidence::default();
        evidence.compare(&reading(10, "a"));
        evidence.compare(&reading(20, "a"));
        let broken = Reading { good: false, ..reading(30, "") };
        assert_eq!(evidence.compare(&broken), Comparison::Broken);
        assert_eq!(evidence.compare(&Reading { wal_end: Lsn(40), ..broken }), Comparison::StillBroken);
        assert_eq!(evidence.proven, Lsn(20));
        // Even the same fingerprint proves nothing at once, because the rows in between were skipped.
        assert_eq!(evidence.compare(&reading(50, "a")), Comparison::Changed(Lsn(20), Lsn(50)));
        assert_eq!(evidence.compare(&reading(60, "a")), Comparison::Proven(Lsn(60)));
    }

    #[test]
    fn a_change_that_is_committed_but_not_visible_holds_the_proof() {
        let mut evidence = Evidence::default();
        evidence.compare(&reading(10, "a"));
        let doubt = Reading { is_uncertain: true, ..reading(20, "a") };
        assert_eq!(evidence.compare(&doubt), Comparison::Waiting);
        assert_eq!(evidence.compare(&reading(30, "a")), Comparison::Proven(Lsn(30)));
    }

    #[test]
    fn a_proof_never_goes_back() {
        let mut evidence = Evidence::default();
        evidence.compare(&reading(30, "a"));
        assert_eq!(evidence.compare(&reading(40, "a")), Comparison::Proven(Lsn(40)));
        assert_eq!(evidence.compare(&reading(35, "a")), Comparison::Proven(Lsn(40)));
    }
}

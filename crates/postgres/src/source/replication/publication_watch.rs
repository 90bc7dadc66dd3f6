//! Monitors the slot, the server and the publication, and verifies that the server skipped no rows.
//!
//! If the publication does not contain a table at some position in the WAL, PostgreSQL silently skips the table's rows,
//! but keeps sending keepalives. So waljet accepts a keepalive's position only up to the verified LSN, a watermark
//! below which the publication is known to have been correct.
//!
//! To advance the verified LSN, a background task takes *samples*. Each reads the WAL position first, and then a
//! fingerprint of all catalog rows that decide what is sent. Any change to those rows, even one that was undone,
//! changes an `xmin` or `oid` and so the fingerprint. If two samples have the same fingerprint, the position of the
//! later one is therefore verified. Samples are compared across connections, but what happened before a process took
//! its first sample is unknown.
//!
//! A change may be committed in the WAL but not visible yet, for example because it waits for a synchronous standby. A
//! catalog row then has an `xmax`. Such a sample is *uncertain*, and verifies nothing.

use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::{self, sleep_until};
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::error::{PUBLICATION_CHANGED, TABLES_CHANGED};
use waljet_pipeline::tables::tables_changed;
use waljet_pipeline::{FailureLog, SnapshotAtLsn, Visible, next_aligned_tick};

use crate::connect::control_connection::ControlConnection;
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::UNAVAILABLE;
use crate::options::SourceOptions;
use crate::setup::held_back;
use crate::setup::publication::Published;
use crate::setup::risks::child_tables::ChildTables;
use crate::source::replication::child_table_tracker::ChildTableTracker;
use crate::source::replication::follower::{Occasion, TableFollower};
use crate::source::replication::last_sample::{CatalogSample, LastSample};
use crate::source::replication::server_position::ServerPosition;
use crate::source::replication::slot_tracker::{HEARTBEAT, SlotTracker};
use crate::source::replication::state::{PublicationState, SourceState};
use crate::source::replication::visibility::note_standby_names;
use crate::sql::quote_literal;

/// How soon a first or a changed fingerprint is sampled again. Short, so that verification does not delay startup.
const RESAMPLE_DELAY: Duration = Duration::from_millis(200);

/// How many tables are sampled per `watch_interval`, on average. While migrations run, that takes about 1 % of a core.
const TABLES_PER_INTERVAL: u32 = 300;

/// How soon to retry after a fault of the publication, and how often to poll the catch-up lock.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, a commit in the WAL is assumed to be visible. It takes longer only if a synchronous standby hangs.
const MAX_VISIBILITY_DELAY: Duration = Duration::from_secs(60);

/// How often the end of the WAL is recorded, to find a position that is [`MAX_VISIBILITY_DELAY`] old.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// What the watcher reports to the socket reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VerificationStatus {
    /// The server skipped nothing before this position.
    pub(crate) verified_lsn: Lsn,
    /// Whether the server is shutting down.
    pub(crate) stopping: bool,
    /// Whether the server decodes a large transaction and sends nothing meanwhile.
    pub(crate) is_decoding: bool,
}

/// The result of comparing a sample with the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SampleComparison {
    /// The server skipped nothing before this position.
    Verified(Lsn),
    /// Another sample is needed.
    Waiting,
    /// The server has started to skip rows.
    Broken,
    /// The server still skips rows.
    StillBroken,
    /// The catalog changed: rows between these positions may have been skipped.
    Changed(Lsn, Lsn),
    /// The sample at the start of the connection was uncertain, and this one is not. Only now can the publication be
    /// compared with the fingerprint that the relay has stored with its position.
    Settled,
}

/// Derives the verified LSN from successive samples. Its state is kept across connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublicationVerifier {
    /// The fingerprint of the last sample that was certain and complete.
    last: Option<String>,
    /// Whether the publication did not send all tables at the last certain sample.
    broken: bool,
    /// See [`CatalogSample::is_silent`].
    is_silent: bool,
    verified_lsn: Lsn,
    /// Whether all samples of this process have been uncertain so far.
    is_uncertain: bool,
    /// Whether rows may have been skipped and no connection has reported it yet.
    pub(crate) skipped: bool,
}

impl PublicationVerifier {
    /// Returns the position before which the server skipped nothing.
    pub(crate) fn verified_lsn(&self) -> Lsn {
        self.verified_lsn
    }

    /// Whether the publication exists but does not send all tables. The server then skips rows silently, and nothing
    /// shows this once the publication is corrected, so the relay must record it.
    ///
    /// A missing publication is excluded: the server reports that itself. Also, while it is missing, the relay must not
    /// write to any table, not even a checkpoint, because the server could not decode the write.
    pub(crate) fn skips_without_trace(&self) -> bool {
        self.broken && self.is_silent
    }

    /// Continues with the fingerprint of other tables. The caller has checked that the others' entries are unchanged.
    pub(crate) fn continue_with(&mut self, fingerprint: String) {
        if let Some(last) = &mut self.last {
            *last = fingerprint;
        }
    }

    /// Compares a sample with the previous one, and advances the verified LSN if they match.
    pub(crate) fn compare(&mut self, sample: &CatalogSample) -> SampleComparison {
        if sample.is_uncertain {
            self.is_uncertain |= self.last.is_none();
            return SampleComparison::Waiting;
        }
        self.is_silent = sample.is_silent;
        if !sample.is_complete {
            let first = !std::mem::replace(&mut self.broken, true);
            return if first { SampleComparison::Broken } else { SampleComparison::StillBroken };
        }
        let (was_broken, was_uncertain) = (std::mem::take(&mut self.broken), std::mem::take(&mut self.is_uncertain));
        let before = self.last.replace(sample.fingerprint.clone());
        match before {
            Some(before) if before == sample.fingerprint && !was_broken => {
                self.verified_lsn = self.verified_lsn.max(sample.wal_end);
                SampleComparison::Verified(self.verified_lsn)
            }
            // This is the first usable sample, so there is nothing to compare it with.
            None if was_uncertain && !was_broken => SampleComparison::Settled,
            None if !was_broken => SampleComparison::Waiting,
            // The fingerprint differs, or the publication was broken in between.
            _ => {
                self.skipped = true;
                SampleComparison::Changed(self.verified_lsn, sample.wal_end)
            }
        }
    }
}

/// The task that monitors the server while the stream is read. It ends with the session.
pub(crate) struct PublicationWatcher {
    pub(crate) options: Arc<SourceOptions>,
    /// `None` after the connection was lost, until it is opened again.
    pub(crate) control: Option<Arc<ControlConnection>>,
    /// Where a new control connection is published for the relay's other components.
    pub(crate) shared: SharedControlConnection,
    /// The `application_name` of the replication connection.
    pub(crate) application_name: String,
    pub(crate) verifier: watch::Sender<PublicationVerifier>,
    pub(crate) verification: watch::Sender<VerificationStatus>,
    pub(crate) state: watch::Sender<SourceState>,
    /// Receives the end of the flushed WAL at each poll.
    pub(crate) wal_ends: watch::Sender<Lsn>,
    /// Receives each snapshot whose WAL position is verified.
    pub(crate) snapshots: watch::Sender<Option<SnapshotAtLsn>>,
    /// Ends the session with a fault after the publication has changed, so that new rows do not overtake skipped ones.
    pub(crate) end: mpsc::Sender<Fault>,
    /// Recent ends of the WAL with their times, at most one per second.
    pub(crate) ends: VecDeque<(Instant, Lsn)>,
    /// The end of the WAL, if two valid catalog samples have verified it. While the WAL ends there, the catalog cannot
    /// have changed.
    pub(crate) unchanged_at: Option<Lsn>,
    pub(crate) last_sample: LastSample,
    pub(crate) child_table_tracker: ChildTableTracker,
    pub(crate) slot_tracker: SlotTracker,
    /// `None` unless tables come and go.
    pub(super) follower: Option<TableFollower>,
    /// The failures that were logged.
    pub(crate) logged: FailureLog,
}

impl PublicationWatcher {
    /// Polls the server forever, and reconnects after a fault.
    pub(crate) async fn run(mut self) {
        let Some(endpoint) = self.control.as_ref().map(|control| control.endpoint.clone()) else { return };
        loop {
            let next = match self.poll_server().await {
                Ok(next) => next,
                Err(fault) => {
                    if self.logged.should_log(fault.code) {
                        tracing::warn!(code = %fault.code, error = fault.summary(), "control connection lost");
                    }
                    self.state.send_modify(|state| state.control_fault = Some(fault.summary()));
                    (self.control, self.unchanged_at) = (None, None);
                    self.verification.send_if_modified(|verification| std::mem::take(&mut verification.is_decoding));
                    match ControlConnection::connect_to(&self.options.connect, &endpoint).await {
                        Ok(control) => {
                            self.verification.send_modify(|verification| verification.stopping = false);
                            let control = Arc::new(control);
                            self.shared.put(Arc::clone(&control));
                            self.control = Some(control);
                            time::Instant::now()
                        }
                        Err(fault) => {
                            if is_down(&fault) {
                                self.verification.send_modify(|verification| verification.stopping = true);
                            }
                            self.state.send_modify(|state| state.control_fault = Some(fault.summary()));
                            next_aligned_tick(self.options.watch_interval)
                        }
                    }
                }
            };
            let occasion = OptionFuture::from(self.follower.as_mut().map(TableFollower::next_occasion));
            let occasion = tokio::select! {
                Some(occasion) = occasion => occasion,
                () = sleep_until(next) => None,
            };
            let Some(occasion) = occasion else { continue };
            let fault = match self.follow_tables(occasion).await {
                Ok(true) => continue,
                // The next connection finds out what is wrong.
                Ok(false) => tables_changed(),
                Err(fault) => Fault { action: Action::Retry, ..fault },
            };
            // If the channel already contains a fault, that is enough.
            let _ = self.end.try_send(fault);
            return pending().await;
        }
    }

    /// Compares the tables, and returns whether the session continues with them.
    async fn follow_tables(&mut self, occasion: Occasion) -> Result<bool, Fault> {
        let (Some(follower), Some(control)) = (&mut self.follower, &self.control) else { return Ok(false) };
        let Some(fingerprint) = Box::pin(follower.follow(control, occasion)).await? else { return Ok(false) };
        self.verifier.send_modify(|verifier| verifier.continue_with(fingerprint));
        self.options = Arc::clone(&follower.options);
        (self.unchanged_at, self.last_sample) = (None, LastSample::default());
        Ok(true)
    }

    /// Polls the server once, and returns the time of the next poll. It reads the WAL position, looks after the
    /// slot, samples the publication, and reports the verified LSN, or ends the session if the publication changed.
    async fn poll_server(&mut self) -> Result<time::Instant, Fault> {
        let Some(control) = &self.control.clone() else {
            return Err(crate::error::lost("watch the server", io::ErrorKind::NotConnected.into()));
        };
        let ServerPosition { wal_end, snapshot, standby, standby_names } =
            ServerPosition::read(control, &self.options, &self.state).await?;
        let standby_names = (&*standby_names, wal_end);
        if let Err(fault) = note_standby_names(&self.state, standby_names, &self.application_name, &self.options) {
            self.end_session(Some(fault));
        }
        let (flushed, slot) = {
            let state = self.state.borrow();
            (state.wal_end, state.slot.clone())
        };
        self.wal_ends.send_replace(flushed.unwrap_or(Lsn::ZERO));
        let is_decoding =
            control.version < KEEPALIVES_WHILE_DECODING && is_decoding(control, &self.options.slot).await?;
        self.verification.send_if_modified(|verification| {
            std::mem::replace(&mut verification.is_decoding, is_decoding) != is_decoding
        });
        if let Some(slot) = slot {
            self.slot_tracker.warn(&slot);
            // Less often, look for what retains WAL, and for child tables of the outbox.
            if self.slot_tracker.is_check_due(Instant::now()) {
                let is_much_kept = SlotTracker::is_much_kept(&slot);
                let holders = if is_much_kept { held_back::read(control, &slot.name).await? } else { Vec::new() };
                self.slot_tracker.log_holders(&slot, &holders);
                self.state
                    .send_if_modified(|state| std::mem::replace(&mut state.held_back, holders.clone()) != holders);
                if self.child_table_tracker.update(ChildTables::read(control, &self.options).await?) {
                    (self.unchanged_at, self.last_sample) = (None, LastSample::default());
                }
            }
            if self.slot_tracker.needs_heartbeat(&slot, wal_end, Instant::now())
                && let Err(fault) = control.rows("write a heartbeat", HEARTBEAT).await
                && self.logged.should_log(fault.code)
            {
                tracing::warn!(code = %fault.code, error = fault.summary(), "could not send a heartbeat: standbys may not keep their copy of the slot");
            }
        }
        let verified_lsn = self.verifier.borrow().verified_lsn();
        // Sample the publication, unless no WAL was written since it was last verified.
        let (comparison, fault) = if self.unchanged_at == Some(wal_end) {
            (SampleComparison::Verified(verified_lsn), None)
        } else {
            let (sample, fault) = if let Some(sample) = self.last_sample.if_current(control, &self.options).await? {
                (CatalogSample { wal_end, ..sample }, None)
            } else {
                let published = Published::read(control, &self.options).await?;
                // If the tables cannot be compared, the sample shows what is wrong with them.
                if self.follower.as_ref().is_some_and(|follower| !follower.knows(&published))
                    && let Ok(true) = self.follow_tables(Occasion::Sampled).await
                {
                    return Ok(time::Instant::now());
                }
                let child_fault = self.child_table_tracker.fault();
                let sample = CatalogSample::of(&published, &self.options, wal_end, &self.state, child_fault);
                self.last_sample.keep(&sample);
                (sample, published.fault(&self.options))
            };
            let mut comparison = SampleComparison::Waiting;
            self.verifier.send_modify(|verifier| comparison = verifier.compare(&sample));
            (comparison, fault)
        };
        self.unchanged_at =
            (verified_lsn == wal_end && matches!(comparison, SampleComparison::Verified(_))).then_some(wal_end);
        let visible = Visible { snapshot, after: self.visible_end(wal_end) };
        match comparison {
            SampleComparison::Verified(to) => {
                // All rows that are visible in the snapshot are sent, so a catch-up can start from it. A standby's
                // snapshot is useless for that, because it treats open transactions as visible.
                if !standby {
                    self.snapshots.send_replace(Some(SnapshotAtLsn { lsn: wal_end, visible }));
                }
                self.verification
                    .send_if_modified(|verification| std::mem::replace(&mut verification.verified_lsn, to) != to);
            }
            SampleComparison::Broken => {
                if let Some(fault) = fault.as_ref().filter(|fault| fault.code != TABLES_CHANGED) {
                    tracing::error!(
                        code = fault.code.name(),
                        error = fault.summary(),
                        hint = fault.printed_hint().map(display),
                        %wal_end,
                        "the server skips rows"
                    );
                }
            }
            SampleComparison::Changed(from, to) => {
                warn_of_change(&self.options, from, to);
            }
            SampleComparison::Waiting | SampleComparison::StillBroken | SampleComparison::Settled => {}
        }
        // After any change, end the session. The next connection attempt decides whether events are missing.
        if let SampleComparison::Broken
        | SampleComparison::StillBroken
        | SampleComparison::Changed(..)
        | SampleComparison::Settled = comparison
        {
            self.end_session(fault);
        }
        let verified_lsn = self.verifier.borrow().verified_lsn;
        self.state.send_modify(|state| state.proven = (verified_lsn > Lsn::ZERO).then_some(verified_lsn));
        let is_resample_due =
            matches!(comparison, SampleComparison::Waiting | SampleComparison::Changed(..) | SampleComparison::Settled);
        // Poll less often while the WAL is idle, and if a sample is expensive.
        let intervals = 1 + self.options.tables.len() as u32 / TABLES_PER_INTERVAL;
        let intervals = intervals.max(if self.unchanged_at.is_some() { 2 } else { 1 });
        let next_tick = next_aligned_tick(self.options.watch_interval * intervals);
        Ok(if is_resample_due { next_tick.min(time::Instant::now() + RESAMPLE_DELAY) } else { next_tick })
    }

    /// Ends the session with a retryable fault: what is wrong with the publication, or else just that it was changed.
    fn end_session(&self, fault: Option<Fault>) {
        let changed = || {
            let what =
                format!("publication {:?} was changed, so the relay reconnects to check it", self.options.publication);
            Fault::acting(PUBLICATION_CHANGED, Action::Retry, what)
        };
        let fault = fault.map_or_else(changed, until_corrected);
        // If the channel already contains a fault, that is enough.
        let _ = self.end.try_send(fault.retry_within(RECHECK_INTERVAL));
    }

    /// Records the end of the WAL, and returns the one from `MAX_VISIBILITY_DELAY` ago, or zero if there is none yet.
    /// Every commit before that position is assumed to be visible by now. A later one may still wait for the disk or
    /// for a synchronous standby.
    fn visible_end(&mut self, wal_end: Lsn) -> Lsn {
        let now = Instant::now();
        if self.ends.back().is_none_or(|(at, _)| *at + RECORD_INTERVAL <= now) {
            self.ends.push_back((now, wal_end));
        }
        while self.ends.get(1).is_some_and(|(at, _)| *at + MAX_VISIBILITY_DELAY <= now) {
            self.ends.pop_front();
        }
        self.ends.front().filter(|(at, _)| *at + MAX_VISIBILITY_DELAY <= now).map_or(Lsn::ZERO, |(_, lsn)| *lsn)
    }
}

/// The first version whose walsender sends keepalives while it decodes a large transaction without published rows, for
/// example a refresh of a materialized view.
const KEEPALIVES_WHILE_DECODING: u32 = 160_000;

/// Returns whether the walsender of the slot is decoding. Otherwise it waits for WAL or for the client.
async fn is_decoding(control: &ControlConnection, slot: &str) -> Result<bool, Fault> {
    let condition = format!(
        "EXISTS (SELECT FROM pg_replication_slots s JOIN pg_stat_activity a ON a.pid = s.active_pid \
         WHERE s.slot_name = {} AND coalesce(a.wait_event_type, '') NOT IN ('Activity', 'Client'))",
        quote_literal(slot)
    );
    control.holds("check whether the server decodes", "", &condition).await
}

impl CatalogSample {
    /// Makes a sample of the catalog. `wal_end` must have been read before that. A fault about child tables is only
    /// reported in `state`, because the rows of the outbox itself still arrive.
    pub(crate) fn of(
        published: &Published,
        options: &SourceOptions,
        wal_end: Lsn,
        state: &watch::Sender<SourceState>,
        child_fault: Option<Fault>,
    ) -> Self {
        let fault = published.fault(options);
        let is_complete = fault.is_none();
        state.send_modify(|state| state.publication = PublicationState::of(fault.or(child_fault)));
        let (fingerprint, is_uncertain) = (published.fingerprint(), published.is_uncertain());
        let is_silent = published.exists() && !published.lacks_only_tables(options);
        Self { wal_end, fingerprint, is_uncertain, is_silent, is_complete }
    }
}

/// Sets `stopping` when the server shuts down, so that the reader disconnects. Otherwise the server would wait for the
/// replication session. This is for a session without a [`PublicationWatcher`], which does the same.
pub(crate) async fn release_at_shutdown(
    options: Arc<SourceOptions>,
    control: ControlConnection,
    verification: watch::Sender<VerificationStatus>,
) {
    let endpoint = control.endpoint.clone();
    let mut control = Some(control);
    loop {
        sleep_until(next_aligned_tick(options.watch_interval)).await;
        let is_responding = match &control {
            Some(control) => control.rows("check whether the server runs", "SELECT 1 AS one").await.is_ok(),
            None => false,
        };
        if is_responding {
            continue;
        }
        control = match ControlConnection::connect_to(&options.connect, &endpoint).await {
            Ok(control) => Some(control),
            Err(fault) => {
                verification.send_if_modified(|verification| {
                    is_down(&fault) && !std::mem::replace(&mut verification.stopping, true)
                });
                None
            }
        };
    }
}

/// Lets a running relay retry until a fault of the publication is corrected.
pub(crate) fn until_corrected(fault: Fault) -> Fault {
    if fault.code == TABLES_CHANGED { fault } else { Fault { action: Action::Retry, ..fault } }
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

/// Returns whether a failed connection means that the server is stopping or has stopped, as opposed to an unreachable
/// network.
fn is_down(fault: &Fault) -> bool {
    let refused =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
    fault.code == UNAVAILABLE
        || fault.cause.as_deref().and_then(|cause| cause.downcast_ref::<io::Error>()).is_some_and(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(wal_end: u64, fingerprint: &str) -> CatalogSample {
        CatalogSample {
            wal_end: Lsn(wal_end),
            fingerprint: fingerprint.into(),
            is_uncertain: false,
            is_silent: true,
            is_complete: true,
        }
    }

    #[test]
    fn the_second_of_two_equal_readings_proves_its_position() {
        let mut verifier = PublicationVerifier::default();
        assert_eq!(verifier.compare(&sample(10, "a")), SampleComparison::Waiting);
        assert_eq!(verifier.compare(&sample(20, "a")), SampleComparison::Verified(Lsn(20)));
        assert_eq!(verifier.compare(&sample(30, "a")), SampleComparison::Verified(Lsn(30)));
    }

    #[test]
    fn a_table_dropped_and_added_between_two_readings_shows_the_window() {
        let mut verifier = PublicationVerifier::default();
        verifier.compare(&sample(10, "a"));
        verifier.compare(&sample(20, "a"));
        assert_eq!(verifier.compare(&sample(30, "b")), SampleComparison::Changed(Lsn(20), Lsn(30)));
        assert_eq!(verifier.compare(&sample(40, "b")), SampleComparison::Verified(Lsn(40)));
    }

    #[test]
    fn nothing_is_proven_while_the_publication_is_broken_and_it_heals_by_itself() {
        let mut verifier = PublicationVerifier::default();
        verifier.compare(&sample(10, "a"));
        verifier.compare(&sample(20, "a"));
        let broken = CatalogSample { is_complete: false, ..sample(30, "") };
        assert_eq!(verifier.compare(&broken), SampleComparison::Broken);
        assert_eq!(verifier.compare(&CatalogSample { wal_end: Lsn(40), ..broken }), SampleComparison::StillBroken);
        assert_eq!(verifier.verified_lsn, Lsn(20));
        // Even the same fingerprint verifies nothing at once, because the rows in between were skipped.
        assert_eq!(verifier.compare(&sample(50, "a")), SampleComparison::Changed(Lsn(20), Lsn(50)));
        assert_eq!(verifier.compare(&sample(60, "a")), SampleComparison::Verified(Lsn(60)));
    }

    #[test]
    fn a_change_that_is_committed_but_not_visible_holds_the_proof() {
        let mut verifier = PublicationVerifier::default();
        verifier.compare(&sample(10, "a"));
        let doubt = CatalogSample { is_uncertain: true, ..sample(20, "a") };
        assert_eq!(verifier.compare(&doubt), SampleComparison::Waiting);
        assert_eq!(verifier.compare(&sample(30, "a")), SampleComparison::Verified(Lsn(30)));
    }

    #[test]
    fn a_proof_never_goes_back() {
        let mut verifier = PublicationVerifier::default();
        verifier.compare(&sample(30, "a"));
        assert_eq!(verifier.compare(&sample(40, "a")), SampleComparison::Verified(Lsn(40)));
        assert_eq!(verifier.compare(&sample(35, "a")), SampleComparison::Verified(Lsn(40)));
    }
}

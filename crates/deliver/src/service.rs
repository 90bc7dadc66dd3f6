//! The main loop of the deliverer (the webhook sender): it stands by until it gets the lease, and then delivers as the
//! *owner* until it is stopped or loses the lease.
//!
//! Each takeover first checks for a *gap*: the stream has lost unread events, or the database was restored. It compares
//! the saved *head* (the last stream position read) with the stream, and with the *save marker*, a copy of the saved
//! progress that is kept in NATS and so survives a restore. At a gap, the deliverer stops until an operator accepts it,
//! unless a relay in the same process republishes the missing events (a *catch-up*).
//!
//! The *journal* is the relay's index of published events in PostgreSQL. In a *refill*, the relay uses it to put lost
//! messages back into the stream.

mod attempt_lines;
mod attempt_table;
mod journal_watch;
mod maintenance;
mod mark;
mod notices;
mod observer;
mod repair;
mod restore;
mod saver;
mod sender;
mod session;
mod start;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};
use waljet_fault::{Action, Fault};
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::SCHEMA_OLDER;
use waljet_stream::reader::Gap;

use self::mark::SaveMarkerStore;
pub use self::observer::{DelivererState, EndedRequest, Observer};
pub use self::repair::WebhookRepair;
use self::restore::Restore;
use self::session::{OwnerSession, SessionEnd};
use self::start::StartupPolicy;
pub use self::start::{ColocatedComponents, OnGap};
use crate::error::MASTER_KEY;
use crate::registry::PreparedSettings;
use crate::store::{DeliveryLease, LEASE, SavedProgress, WebhookDatabase};
use crate::stream::EventSource;

/// How often a standby asks for the lease, and how soon an unavailable server is tried again.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a retry after a fault that a person must correct, such as a rejected login.
const STOPPED_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Everything that the deliverer needs.
pub struct Deliverer {
    /// The database with the targets.
    pub database: ConnectOptions,
    /// The events.
    pub source: EventSource,
    /// The settings. Changes take effect at once, except those of the limits.
    pub settings: watch::Receiver<Arc<PreparedSettings>>,
    /// Receives reports about each request and about the deliverer's state.
    pub observer: Arc<dyn Observer>,
    /// The name of this process for operators.
    pub owner: String,
    /// What happens after a gap.
    pub on_gap: OnGap,
    /// What else runs in the deliverer's process.
    pub company: ColocatedComponents,
    /// Becomes true when the process has to end.
    pub stop: watch::Receiver<bool>,
    /// How long a stopping deliverer waits for requests in flight.
    pub drain_timeout: Duration,
}

/// The state that a process keeps between its attempts to become the owner.
#[derive(Default)]
struct TakeoverState {
    /// Whether the process has ever been the owner or a standby.
    has_started: bool,
    /// Whether the master key was right at the last check.
    has_right_key: bool,
    /// Since when another process has had the lease without a break.
    standby_since: Option<Instant>,
    /// A restore that is not accepted yet, with the progress that the database had when it was found. This is set only
    /// if the evidence is an event in the stream whose LSN is beyond the end of the WAL. That evidence disappears as
    /// the WAL grows, so the finding is kept here until the saved progress changes.
    restore: Option<(Restore, SavedProgress)>,
    /// Since when the stream has reached the end of the journal but not the saved head, as it does during a refill.
    short_since: Option<Instant>,
}

impl Deliverer {
    /// Delivers or stands by, until it is stopped.
    ///
    /// # Errors
    ///
    /// The last save has failed. Or the deliverer runs [alone](ColocatedComponents::Alone), and has found a gap or
    /// cannot start. All other faults are retried indefinitely.
    pub fn run(self) -> BoxFuture<'static, Result<(), Fault>> {
        Box::pin(self.serve())
    }

    async fn serve(mut self) -> Result<(), Fault> {
        let database = WebhookDatabase::new(&self.database);
        let mut stop = self.stop.clone();
        let mut takeover = TakeoverState::default();
        let mut logged_state = None;
        loop {
            let takeover_result = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                takeover_result = Box::pin(self.take_over_lease(&database, &mut takeover)) => takeover_result,
            };
            takeover.has_started |= takeover_result.is_ok();
            let state = match takeover_result {
                Ok(Some(session)) => {
                    logged_state = None;
                    match Box::pin(session.run(&mut self)).await? {
                        SessionEnd::Stopped => return Ok(()),
                        SessionEnd::KeyChanged => continue,
                        // A scan identifies the stream only by its creation time, which NATS may change although the
                        // stream is the same. So take over again, which checks the stream against the saved position.
                        SessionEnd::Gap(Gap::Recreated) if self.source.check().await.is_ok() => continue,
                        SessionEnd::Gap(gap) if self.start().catch_up_closes(gap) => {
                            DelivererState::from(&self.source.gap_fault(gap))
                        }
                        SessionEnd::Gap(gap) => self.wait_or_fail(self.source.gap_fault(gap), &takeover)?,
                        SessionEnd::LeaseLost => {
                            warn!(
                                "the lease is lost: another deliverer has taken over, or the database has lost its \
                                 last transactions"
                            );
                            DelivererState::Standby
                        }
                    }
                }
                Ok(None) => DelivererState::Standby,
                Err(fault) => self.wait_or_fail(fault, &takeover)?,
            };
            self.expire_accept_gap(&state, &mut takeover);
            if state.is_news_after(logged_state.as_ref()) {
                state.log();
            }
            let pause =
                if matches!(state, DelivererState::Stopped { .. }) { STOPPED_RETRY_DELAY } else { LEASE_POLL_INTERVAL };
            self.observer.state(logged_state.insert(state));
            let _ = timeout(pause, stop.wait_for(|stop| *stop)).await;
        }
    }

    /// Returns the state in which the deliverer waits for the end of a fault, or the fault if the process has to end.
    fn wait_or_fail(&self, fault: Fault, takeover: &TakeoverState) -> Result<DelivererState, Fault> {
        match (self.company, fault.action) {
            // `waljet init` or `waljet targets accept-key` may run after the deployment has started this process.
            _ if [SCHEMA_OLDER, MASTER_KEY].contains(&fault.code) => Ok(DelivererState::hindered_by(&fault)),
            (ColocatedComponents::Alone, Action::Gap) => Err(fault),
            (ColocatedComponents::Alone, action) if action != Action::Retry && !takeover.has_started => Err(fault),
            _ => Ok(DelivererState::hindered_by(&fault)),
        }
    }

    /// Ends the effect of `--accept-gap` once another process keeps the lease. Otherwise, a standby would accept a gap
    /// weeks later, of which the operator knew nothing.
    fn expire_accept_gap(&mut self, state: &DelivererState, takeover: &mut TakeoverState) {
        takeover.standby_since =
            (*state == DelivererState::Standby).then(|| takeover.standby_since.unwrap_or_else(Instant::now));
        if self.on_gap == OnGap::Accept && takeover.standby_since.is_some_and(|since| since.elapsed() > 2 * LEASE) {
            info!("another deliverer is running normally, so --accept-gap has no gap to accept and is ignored");
            self.on_gap = OnGap::Stop;
        }
    }

    /// Takes the lease, checks for a restore and for gaps, and loads the saved state. Returns `None` if another process
    /// has the lease.
    async fn take_over_lease(
        &mut self,
        database: &WebhookDatabase,
        takeover: &mut TakeoverState,
    ) -> Result<Option<OwnerSession>, Fault> {
        // A standby with a wrong key must not look ready, or a deployment would stop the process with the right one.
        if !takeover.has_right_key || self.settings.has_changed().unwrap_or(false) {
            let prepared = self.settings.borrow_and_update().clone();
            takeover.has_right_key = false;
            database.require_key(&prepared).await?;
            takeover.has_right_key = true;
        }
        // Open the stream first, so that a process without NATS does not take the lease from one that has NATS.
        let stream = self.source.open().await?.waiting_at_holes(&self.settings.borrow().options.replays);
        let Some(mut lease) = DeliveryLease::take(database, &self.owner).await? else { return Ok(None) };
        let taken = Instant::now();
        // Whenever this ownership or its start ends, the key may be the reason.
        takeover.has_right_key = false;
        // This process may have been a standby for a long time, and the row-level security policies may have changed.
        database.check_policies_again().await;
        let session = async {
            let mut marks = SaveMarkerStore::new(&self.source, &lease);
            let saved = lease.progress();
            let mark = marks.take_over(saved).await;
            let is_repaired = mark.is_some_and(|mark| mark.repaired_to.is_some());
            // A restore that an earlier try has found still counts, unless it was repaired or an owner has saved since.
            let earlier_restore = takeover
                .restore
                .filter(|(_, progress_then)| *progress_then == saved && !is_repaired)
                .map(|(restore, _)| restore);
            let found = Restore::find(mark, &lease, &stream, database).await?.or(earlier_restore);
            // Only this kind of evidence must be remembered. The others come from the marker, and are found again.
            takeover.restore = found.filter(|found| matches!(found, Restore::Event(_))).map(|lost| (lost, saved));
            if let Some(restore) = found {
                self.start().pass_restore(restore)?;
                takeover.restore = None;
            }
            self.start().return_to_journal(&stream, database, &mut lease, &mut takeover.short_since).await?;
            self.start().find_position(&stream, database, &mut lease).await?;
            marks.write(lease.progress()).await;
            OwnerSession::load(self, database, stream, (lease.clone(), taken), marks).await
        };
        let session = session.await;
        if session.is_ok() {
            // `--accept-gap` applies to one takeover only.
            self.on_gap = OnGap::Stop;
            takeover.short_since = None;
            info!(owner = self.owner, sequence = lease.head().sequence, "delivering");
        } else {
            // If this fails, too, the lease ends by itself.
            let _ = lease.give_up(database).await;
        }
        session.map(Some)
    }

    fn start(&self) -> StartupPolicy<'_> {
        StartupPolicy { source: &self.source, on_gap: self.on_gap, company: self.company }
    }
}

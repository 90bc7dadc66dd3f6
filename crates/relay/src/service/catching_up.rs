//! Runs a catch-up for the main loop, and shows its progress.
//!
//! A catch-up closes a gap (events that may be missing from the stream) by publishing rows of the outbox table. Only
//! one relay may do so: it holds the recovery lock or, with polling, the lease.

use std::time::Duration;

use tracing::{info, warn};
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Reporter, Shutdown};
use waljet_pipeline::RelayComponent;
use waljet_pipeline::diagnosis::{Authority, Cause};
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_pipeline::restore::catch_up::RecoveryOptions;
use waljet_postgres::error::{CATCH_UP, SLOT_ACTIVE};
use waljet_postgres::slot::{self, waits};
use waljet_postgres::{CatchUpLock, SourceOptions};

use super::{RelayService, with_heartbeat};
use crate::assemble::{CatchingUp, Gap, StatusViews, assemble};
use crate::catch_up::{self, NewSlot};
use crate::drive::RunOutcome;
use crate::{CheckpointStore, checkpoint};

/// The reason that is shown while missing events are looked for.
const PREPARING: &str = "finding out which events are missing";

/// The minimum delay before retrying when another relay is already recovering.
const STANDBY_DELAY: Duration = Duration::from_secs(1);
/// How many times a polling relay tries to acquire the lease for its catch-up before it restarts and repeats the
/// refill.
const LEASE_ATTEMPTS: u8 = 10;

impl RelayService<'_> {
    /// Logs the gap that a catch-up is about to close.
    pub(super) fn announce_catch_up(&self, gap: &[Fault]) {
        let new = &self.config.source.changes.pending;
        for fault in gap {
            // The first rows of a new table are no incident, even where they cannot be copied between other events.
            if let Some((first, _)) = new.first().filter(|_| Cause::of(fault) == Some(Cause::PublicationChanged)) {
                info!(tables = new.len(), %first, "publishing the first rows of new tables");
                continue;
            }
            let what = "publishing the missing events from the table";
            warn!(code = %fault.code, error = fault.summary(), "{what}");
            self.process.changes.note(RelayComponent::Relay, Some(fault.code.name()), what);
        }
    }

    /// Makes one attempt at a catch-up, once this relay has the lock or the lease.
    pub(super) async fn catch_up(
        &self,
        shutdown: &mut Shutdown,
        reporter: &dyn Reporter,
    ) -> Result<RunOutcome, Failure> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match Box::pin(self.catch_up_once(shutdown, reporter)).await {
                Err(failure) if attempts < LEASE_ATTEMPTS && Box::pin(self.competes_for_lease(&failure)).await => {
                    tokio::time::sleep(STANDBY_DELAY).await;
                }
                ended => return ended,
            }
        }
    }

    /// Returns whether another polling relay has the lease, and has not closed the gap.
    ///
    /// The caller then retries only the catch-up, which prevents a livelock. The lease is free between a refill and its
    /// catch-up, so the other relay can take it for its own refill. If this relay started over with a refill, it would
    /// in turn take the lease away from the other one's catch-up, and neither would ever catch up.
    async fn competes_for_lease(&self, failure: &Failure) -> bool {
        self.config.polls()
            && self.repair_target.is_none()
            && failure.faults.iter().any(|fault| fault.code == SLOT_ACTIVE)
            && matches!(checkpoint::load(self.config).await, Ok(Some(stored)) if stored.gap.is_some())
    }

    /// Reports what blocks the catch-up or refill, and waits until the other relay releases the recovery lock.
    pub(super) async fn stand_by(&self, views: &StatusViews, cause: Option<&Fault>) {
        let show = |cause: Option<&Fault>| match cause {
            // `set_start_fault` would count this wait as a source fault, and a repair gives up on a lasting one.
            Some(fault) if self.repair_target.is_some() => views.set_idle(fault.into()),
            Some(fault) => views.set_start_fault(fault),
            None => {}
        };
        show(cause);
        tokio::time::sleep(STANDBY_DELAY).await;
        // If the database does not respond, stop waiting: the next start of the relay reports that.
        waits::observe(CatchUpLock::released(&self.config.source), show).await.ok();
    }

    /// Fails for a relay that has never had a position, and seems to have lost it only because its stream has events. A
    /// catch-up would publish all existing rows, and a setting is no decision about those.
    async fn require_earlier_position(&self) -> Result<(), Fault> {
        let SourceOptions { connect, slot: name, .. } = &self.config.source;
        if self.config.checkpoint.store != CheckpointStore::Postgres
            || checkpoint::load(self.config).await?.is_some()
            || slot::show(connect, name).await?.is_some()
        {
            return Ok(());
        }
        let what =
            format!("slot {name:?} has neither a position nor a checkpoint, so the existing rows are not published");
        Err(Fault::acting(CHECKPOINT_MISSING, Action::Gap, what).hint(Init))
    }

    /// Prepares and runs one catch-up, and shows its status through the handle.
    async fn catch_up_once(&self, shutdown: &mut Shutdown, reporter: &dyn Reporter) -> Result<RunOutcome, Failure> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        views.set_catching_up(CatchingUp { first: Some(PREPARING), ..CatchingUp::default() });
        self.handle.set_current(&views);
        if self.flags().authority == Authority::Setting {
            Box::pin(self.require_earlier_position()).await?;
        }
        let options = RecoveryOptions {
            in_doubt: self.config.in_doubt,
            accepts_move: self.flags().accepts_move,
            has_own_broker: self.config.has_own_broker,
            is_attended: self.repair_target.is_some(),
            ..self.flags().policy().into()
        };
        let prepare = catch_up::prepare(self.config, NewSlot::default(), options, &self.process);
        let preparing = Fault::new(CATCH_UP, PREPARING);
        // While the preparation waits for something in PostgreSQL, show that cause in the status.
        let prepare = waits::observe(prepare, |cause| views.set_idle(cause.unwrap_or(&preparing).into()));
        let prepared = tokio::select! {
            biased;
            () = shutdown.draining() => return Ok(RunOutcome::Stopped),
            prepared = with_heartbeat(&views, prepare) => prepared?,
        };
        let Some(mut prepared) = prepared else { return Ok(RunOutcome::Done) };
        if let Some(uncertainty) = prepared.uncertainty() {
            reporter.warn(&uncertainty.into());
        }
        self.handle.set_current(prepared.views());
        // A repair gives up when the relay that its handle shows is stuck, so the handle must follow each pass.
        if self.repair_target.is_some() {
            let handle = self.handle();
            prepared.on_slot_pass(move |views| handle.set_current(views));
        }
        prepared.run(shutdown, reporter.begin("catching up")).await
    }
}

//! Retries a catch-up until it completes, or until a fault needs an operator.
//!
//! A catch-up closes a gap (events that may be missing from the stream) by publishing rows of the outbox table. Each
//! retry is preceded by a refill, which restores the messages that NATS has lost. Only one relay may do either: it
//! holds the recovery lock or, with polling, the lease.

use std::time::Duration;

use tracing::warn;
use waljet_fault::Fault;
use waljet_job::{Exit, Failure, Reporter, Shutdown};
use waljet_pipeline::recovery::{CatchUps, NextStep, RecoveryOptions};
use waljet_pipeline::{RelayComponent, log_fault};
use waljet_postgres::error::{CATCH_UP, SLOT_ACTIVE};
use waljet_postgres::slot::waits;
use waljet_postgres::{CatchUpLock, SharedControlConnection};

use super::refilling::RefillOutcome;
use super::{RelayService, with_heartbeat};
use crate::assemble::{CatchingUp, Gap, StatusViews, assemble};
use crate::catch_up::{self, NewSlot};
use crate::checkpoint;
use crate::drive::RunOutcome;

/// The reason that is shown while missing events are looked for.
const PREPARING: &str = "finding out which events are missing";

/// The pause between a failed catch-up and the next one.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The minimum delay before retrying when another relay is already recovering.
const STANDBY_DELAY: Duration = Duration::from_secs(1);
/// How many times a polling relay tries to acquire the lease for its catch-up before it restarts and repeats the
/// refill.
const LEASE_ATTEMPTS: u8 = 10;

impl RelayService<'_> {
    /// Publishes the events lost with the slot by reading the table, and retries as often as necessary. `gap_faults`
    /// revealed the gap. `Done` is also returned if another process has taken over the repair.
    pub(super) async fn catch_up(
        &self,
        mut gap_faults: Vec<Fault>,
        catch_ups: &mut CatchUps,
        shutdown: &mut Shutdown,
        reporter: &dyn Reporter,
    ) -> Result<RunOutcome, Failure> {
        for fault in &gap_faults {
            let what = "publishing the missing events from the table";
            warn!(code = %fault.code, error = fault.summary(), "{what}");
            self.process.changes.note(RelayComponent::Relay, Some(fault.code.name()), what);
        }
        let (mut last_warned_code, mut attempts) = (None, 0);
        // A budget: each retry because of the lease takes one item.
        let mut lease_attempts = 1..LEASE_ATTEMPTS;
        loop {
            attempts += 1;
            let failure = match Box::pin(self.catch_up_once(shutdown, reporter)).await {
                Ok(ended) => return Ok(ended),
                Err(failure) => failure,
            };
            if Box::pin(self.competes_for_lease(&failure)).await && lease_attempts.next().is_some() {
                tokio::time::sleep(STANDBY_DELAY).await;
                continue;
            }
            match catch_ups.failed(&failure.faults) {
                NextStep::Repeat if !self.gives_up(attempts) => {}
                // Another relay is already catching up.
                NextStep::StandBy => {
                    let views = self.handle.views();
                    let wait = self.stand_by(&views, failure.faults.first());
                    return tokio::select! {
                        () = shutdown.draining() => Ok(RunOutcome::Stopped),
                        () = with_heartbeat(&views, wait) => Ok(RunOutcome::Done),
                    };
                }
                NextStep::Repeat | NextStep::GiveUp => {
                    // Report both the gap and why the catch-up could not close it.
                    gap_faults.extend(failure.faults);
                    return Err(Failure { exit: Exit::Gap, faults: gap_faults });
                }
            }
            for fault in &failure.faults {
                // Some faults last until an operator fixes them, so do not repeat the warning.
                if last_warned_code.replace(fault.code) != Some(fault.code) {
                    log_fault!(warn, fault, "the catch-up starts again");
                }
            }
            tokio::select! {
                () = shutdown.draining() => return Ok(RunOutcome::Stopped),
                () = tokio::time::sleep(CATCH_UP_RETRY_DELAY) => {}
            }
            // A message that NATS has lost from the middle of the stream can block every attempt, until an operator
            // runs `waljet repair`. If that command is running now, it replaces the stream, so leave the work to it.
            if self.running_repair_fault(&SharedControlConnection::default()).await.is_some() {
                return Ok(RunOutcome::Done);
            }
            // Refill first: the catch-up would give new sequences to messages that the stream has lost meanwhile.
            if self.config.why_no_journal().is_none() {
                match Box::pin(self.refill(shutdown, reporter)).await? {
                    RefillOutcome::Stopped => return Ok(RunOutcome::Stopped),
                    RefillOutcome::Undecidable(fault) => {
                        gap_faults.push(fault);
                        return Err(Failure { exit: Exit::Gap, faults: gap_faults });
                    }
                    RefillOutcome::Complete | RefillOutcome::ByAnotherRelay | RefillOutcome::Impossible(_) => {}
                }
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

    /// Prepares and runs one catch-up, and shows its status through the handle.
    async fn catch_up_once(&self, shutdown: &mut Shutdown, reporter: &dyn Reporter) -> Result<RunOutcome, Failure> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        views.set_catching_up(CatchingUp { first: Some(PREPARING), ..CatchingUp::default() });
        self.handle.set_current(&views);
        let options = RecoveryOptions {
            in_doubt: self.config.in_doubt,
            accepts_move: self.accepts_move(),
            has_own_broker: self.config.has_own_broker,
            is_attended: self.repair_target.is_some(),
            ..self.policy().into()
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

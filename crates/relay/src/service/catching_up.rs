//! Runs a catch-up until one ends, or until a person has to act.

use std::time::Duration;

use tracing::warn;
use waljet_fault::Fault;
use waljet_job::{Exit, Failure, Reporter, Shutdown};
use waljet_pipeline::recovery::{CatchUps, NextStep, Terms};
use waljet_pipeline::{Part, log_fault};
use waljet_postgres::error::{CATCH_UP, SLOT_ACTIVE};
use waljet_postgres::slot::waits;
use waljet_postgres::{CatchUpLock, SharedControl};

use super::refilling::Refilled;
use super::{Service, staying_alive};
use crate::assemble::{CatchingUp, Gap, Views, assemble};
use crate::catch_up::{self, NewSlot};
use crate::checkpoint;
use crate::drive::Ended;

/// The reason that is shown while missing events are looked for.
const PREPARING: &str = "finding out which events are missing";

/// The pause between a failed catch-up and the next one.
const CATCH_UP_AGAIN: Duration = Duration::from_secs(2);
/// The shortest pause of a relay that has found another one at work.
const STAND_BY: Duration = Duration::from_secs(1);
/// How often a polling relay asks for the lease of its catch-up, before it starts again and repeats its refill.
const TRIES_FOR_LEASE: u8 = 10;

impl Service<'_> {
    /// Publishes the events that the slot lost from the table, and retries as often as necessary.
    pub(super) async fn catch_up(
        &self,
        mut lost: Vec<Fault>,
        catch_ups: &mut CatchUps,
        shutdown: &mut Shutdown,
        reporter: &dyn Reporter,
    ) -> Result<Ended, Failure> {
        for fault in &lost {
            let what = "publishing the missing events from the table";
            warn!(code = %fault.code, error = fault.summary(), "{what}");
            self.process.changes.note(Part::Relay, Some(fault.code.name()), what);
        }
        let (mut last_warned, mut attempts) = (None, 0);
        let mut tries_for_lease = 1..TRIES_FOR_LEASE;
        loop {
            attempts += 1;
            let failure = match Box::pin(self.catch_up_once(shutdown, reporter)).await {
                Ok(ended) => return Ok(ended),
                Err(failure) => failure,
            };
            if Box::pin(self.competes_for_lease(&failure)).await && tries_for_lease.next().is_some() {
                tokio::time::sleep(STAND_BY).await;
                continue;
            }
            match catch_ups.failed(&failure.faults) {
                NextStep::Repeat if !self.gives_up(attempts) => {}
                NextStep::StandBy => {
                    let views = self.handle.views();
                    let wait = self.stand_by(&views, failure.faults.first());
                    return tokio::select! {
                        () = shutdown.draining() => Ok(Ended::Stopped),
                        () = staying_alive(&views, wait) => Ok(Ended::Done),
                    };
                }
                NextStep::Repeat | NextStep::GiveUp => {
                    // Report both the gap and why the catch-up could not close it.
                    lost.extend(failure.faults);
                    return Err(Failure { exit: Exit::Gap, faults: lost });
                }
            }
            for fault in &failure.faults {
                // Some faults last until a person fixes them, so do not repeat the warning.
                if last_warned.replace(fault.code) != Some(fault.code) {
                    log_fault!(warn, fault, "the catch-up starts again");
                }
            }
            tokio::select! {
                () = shutdown.draining() => return Ok(Ended::Stopped),
                () = tokio::time::sleep(CATCH_UP_AGAIN) => {}
            }
            // This catch-up may wait at a hole, for which a repair replaces the stream.
            if self.other_repair(&SharedControl::default()).await.is_some() {
                return Ok(Ended::Done);
            }
            // The catch-up would give new sequences to the messages that the stream has lost meanwhile.
            if self.config.against_journal().is_none() {
                match Box::pin(self.refill(shutdown, reporter)).await? {
                    Refilled::Stopped => return Ok(Ended::Stopped),
                    Refilled::Undecidable(fault) => {
                        lost.push(fault);
                        return Err(Failure { exit: Exit::Gap, faults: lost });
                    }
                    Refilled::Completely | Refilled::ByAnother | Refilled::Not(_) => {}
                }
            }
        }
    }

    /// Returns whether another polling relay has the lease, and has not closed the gap.
    ///
    /// The lease is free between a refill and its catch-up, and the other relay takes it for its own refill. If this one
    /// started again at once, it would do the same to the other one, and neither would ever catch up.
    async fn competes_for_lease(&self, failure: &Failure) -> bool {
        self.config.polls()
            && self.goal.is_none()
            && failure.faults.iter().any(|fault| fault.code == SLOT_ACTIVE)
            && matches!(checkpoint::load(self.config).await, Ok(Some(stored)) if stored.gap.is_some())
    }

    /// Says who is in the way of a catch-up or a refill, and waits for as long as another relay has their lock.
    pub(super) async fn stand_by(&self, views: &Views, cause: Option<&Fault>) {
        let show = |cause: Option<&Fault>| match cause {
            // A repair would give up at a fault of its source.
            Some(fault) if self.goal.is_some() => views.show_idle(fault.into()),
            Some(fault) => views.show_obstacle(fault),
            None => {}
        };
        show(cause);
        tokio::time::sleep(STAND_BY).await;
        // The next start reports a database that does not answer.
        waits::observe(CatchUpLock::released(&self.config.source), show).await.ok();
    }

    async fn catch_up_once(&self, shutdown: &mut Shutdown, reporter: &dyn Reporter) -> Result<Ended, Failure> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        views.catches_up(CatchingUp { first: Some(PREPARING), ..CatchingUp::default() });
        self.handle.show(&views);
        let terms = Terms {
            in_doubt: self.config.in_doubt,
            accepts_move: self.accepts_move(),
            has_own_broker: self.config.has_own_broker,
            is_attended: self.goal.is_some(),
            ..self.policy().into()
        };
        let prepare = catch_up::prepare(self.config, NewSlot::default(), terms, &self.process);
        let preparing = Fault::new(CATCH_UP, PREPARING);
        let prepare = waits::observe(prepare, |cause| views.show_idle(cause.unwrap_or(&preparing).into()));
        let prepared = tokio::select! {
            biased;
            () = shutdown.draining() => return Ok(Ended::Stopped),
            prepared = staying_alive(&views, prepare) => prepared?,
        };
        let Some(mut prepared) = prepared else { return Ok(Ended::Done) };
        if let Some(uncertainty) = prepared.uncertainty() {
            reporter.warn(&uncertainty.into());
        }
        self.handle.show(prepared.views());
        // A repair gives up when the relay that its handle shows is stuck, so the handle must follow each pass.
        if self.goal.is_some() {
            let handle = self.handle();
            prepared.on_slot_pass(move |views| handle.show(views));
        }
        prepared.run(shutdown, reporter.begin("catching up")).await
    }
}

//! Runs a catch-up until one ends, or until a person has to act.

use std::time::Duration;

use tracing::warn;
use waljet_fault::Fault;
use waljet_job::{Exit, Failure, Reporter, Shutdown};
use waljet_pipeline::recovery::{CatchUps, NextStep, Terms};
use waljet_pipeline::{Part, log_fault};
use waljet_postgres::{Failover, SharedControl};

use super::refilling::Refilled;
use super::{Service, staying_alive};
use crate::assemble::{CatchingUp, Gap, assemble};
use crate::catch_up;
use crate::drive::Ended;

/// The reason that is shown while missing events are looked for.
const PREPARING: &str = "finding out which events are missing, and waiting for older transactions to end";

/// The pause between a failed catch-up and the next one.
const CATCH_UP_AGAIN: Duration = Duration::from_secs(2);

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
        loop {
            attempts += 1;
            let failure = match Box::pin(self.catch_up_once(shutdown, reporter)).await {
                Ok(ended) => return Ok(ended),
                Err(failure) => failure,
            };
            match catch_ups.failed(&failure.faults) {
                NextStep::Repeat if !self.gives_up(attempts) => {}
                NextStep::StandBy => {
                    tokio::time::sleep(CATCH_UP_AGAIN).await;
                    return Ok(Ended::Done);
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
            if self.config.against_journal().is_none()
                && matches!(Box::pin(self.refill(shutdown, reporter)).await?, Refilled::Stopped)
            {
                return Ok(Ended::Stopped);
            }
        }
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
        let prepare = catch_up::prepare(self.config, Failover::Off, terms, &self.process);
        let prepared = tokio::select! {
            biased;
            () = shutdown.draining() => return Ok(Ended::Stopped),
            prepared = staying_alive(&views, prepare) => prepared?,
        };
        let Some(prepared) = prepared else { return Ok(Ended::Done) };
        if let Some(uncertainty) = prepared.uncertainty() {
            reporter.warn(&uncertainty.into());
        }
        self.handle.show(prepared.views());
        prepared.run(shutdown, reporter.begin("catching up")).await
    }
}

//! Runs a relay with a finite source to completion. Catch-ups and backfills (which publish rows of the outbox table)
//! and replays (which publish copies of old events) use this.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_fault::{Action, Fault};
use waljet_job::{Failure, Shutdown, halt};
use waljet_pipeline::{ConnectionState, PipelineStatus};

use crate::assemble::{AssembledRelay, StatusViews};
use crate::source::FiniteSource;
use waljet_job::error::ABORTED;

/// How often the progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long a configuration error must last before a command stops. A NATS server that is starting or reloading can
/// briefly report some of them.
const CONFIGURATION_ERROR_TIMEOUT: Duration = Duration::from_secs(10);

/// What to do if the configuration of waljet or NATS prevents publishing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnConfigurationError {
    /// Retry until somebody fixes it, as a service does.
    Wait,
    /// Fail, because a person or a script waits for the command to end.
    Stop,
}

/// How a run with a finite source ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOutcome {
    /// All events are stored.
    Done,
    /// The run was stopped before all events were stored.
    Stopped,
}

/// Runs a relay until its source is exhausted. `on_progress` is called periodically with the relay's status.
///
/// # Errors
///
/// A fault that needs an operator, or a second shutdown signal.
pub(crate) async fn drive(
    relay: AssembledRelay<FiniteSource>,
    on_error: OnConfigurationError,
    shutdown: &mut Shutdown,
    on_progress: &mut dyn FnMut(&StatusViews),
) -> Result<(RunOutcome, Arc<StatusViews>), Failure> {
    let mut done = relay.pipeline.source().done();
    let source_done = done.clone();
    let (stop, stopped) = watch::channel(false);
    let mut running = Box::pin(relay.pipeline.run(stopped));
    let mut aborting = shutdown.clone();
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            biased;
            () = aborting.aborting() => {
                let fault = halt(ABORTED, "aborted by a second signal before all events were stored");
                return Err(fault.hint("nothing is lost: events that are already stored are not sent again").into());
            }
            // The first signal and the end of the source both make the pipeline drain.
            () = shutdown.draining(), if !*stop.borrow() => drop(stop.send_replace(true)),
            _ = done.wait_for(|done| *done), if !*stop.borrow() => drop(stop.send_replace(true)),
            _ = ticks.tick() => {
                on_progress(&relay.views);
                if on_error == OnConfigurationError::Stop
                    && let Some(fault) = lasting_configuration_error(relay.views.snapshot().pipeline)
                {
                    return Err(fault.into());
                }
            }
            ended = &mut running => {
                ended?;
                let ended = if *source_done.borrow() { RunOutcome::Done } else { RunOutcome::Stopped };
                return Ok((ended, relay.views));
            }
        }
    }
}

/// Returns the fault that keeps the relay from publishing, if further retries cannot help.
fn lasting_configuration_error(status: PipelineStatus) -> Option<Fault> {
    // The dead-letter store can have a fault that blocks no event, so use only the fault that the status reports.
    let mut faults = status.sink.fault.into_iter().chain(status.dead_letters.fault);
    let fault = faults.find(|fault| status.code.as_deref() == Some(fault.code.name()))?;
    // Wait if the fault is recent. Also wait while the sink is connecting and reading the stream back, because the
    // fault that it still shows may already be fixed.
    if fault.seconds < CONFIGURATION_ERROR_TIMEOUT.as_secs_f64() || status.sink.state == ConnectionState::Connecting {
        return None;
    }
    // With `dead_letter.order = "halt"`, an event that can never be published blocks all later ones.
    let is_blocked = status.sink.state == ConnectionState::Blocked;
    let is_lasting = fault.code.is_rejection() || is_blocked && fault.code.action() == Action::DeadLetter;
    is_lasting.then(|| halt(fault.code, fault.message).with_advice(fault.hint))
}

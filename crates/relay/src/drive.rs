//! A relay whose source comes to an end: a catch-up, a backfill, a replay.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use waljet_job::{Failure, Shutdown, halt};

use crate::assemble::{Relay, Views};
use crate::source::FiniteSource;
use waljet_job::error::ABORTED;

/// How often the progress is reported.
const PROGRESS: Duration = Duration::from_millis(250);

/// How it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// All of it is stored.
    Done,
    /// It was stopped before that.
    Stopped,
}

/// Runs a relay until its source is done. `on_progress` is called now and then with its state.
///
/// # Errors
///
/// A fault that only a person can fix, or a second signal.
pub(crate) async fn drive(
    relay: Relay<FiniteSource>,
    shutdown: &mut Shutdown,
    on_progress: &mut dyn FnMut(&Views),
) -> Result<(Ended, Arc<Views>), Failure> {
    let mut done = relay.pipeline.source().done();
    let finished = done.clone();
    let (stop, stopped) = watch::channel(false);
    let mut running = Box::pin(relay.pipeline.run(stopped));
    let mut aborting = shutdown.clone();
    let mut ticks = tokio::time::interval(PROGRESS);
    loop {
        tokio::select! {
            biased;
            () = aborting.aborting() => {
                let fault = halt(ABORTED, "aborted by a second signal before all events were stored");
                return Err(fault.hint("nothing is lost: events that are already stored are not sent again").into());
            }
            () = shutdown.draining(), if !*stop.borrow() => drop(stop.send_replace(true)),
            _ = done.wait_for(|done| *done), if !*stop.borrow() => drop(stop.send_replace(true)),
            _ = ticks.tick() => on_progress(&relay.views),
            ended = &mut running => {
                ended?;
                let ended = if *finished.borrow() { Ended::Done } else { Ended::Stopped };
                return Ok((ended, relay.views));
            }
        }
    }
}

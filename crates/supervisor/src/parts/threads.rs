//! A group of parts (components such as the dispatcher) that each run on their own thread and Tokio runtime, and stop
//! together.

use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_job::error::START;
use waljet_job::{Failure, Shutdown, Trigger, halt};
use waljet_pipeline::log_fault;

pub(super) struct Threads {
    trigger: Trigger,
    shutdown: Shutdown,
    /// Each thread has a receiver until it ends.
    running: watch::Sender<()>,
}

impl Threads {
    pub(super) fn new() -> Self {
        let (trigger, shutdown) = Trigger::new();
        Self { trigger, shutdown, running: watch::Sender::new(()) }
    }

    /// Runs `part` on a new thread. A failure of the part is only logged.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        part: impl AsyncFnOnce(Shutdown) -> Result<(), Failure> + Send + 'static,
    ) -> Result<(), Fault> {
        let failed = |error| halt(START, format!("could not start the thread of the {name}")).cause(error);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (running, shutdown) = (self.running.subscribe(), self.shutdown.clone());
        let work = move || {
            if let Err(Failure { faults, .. }) = runtime.block_on(Box::pin(part(shutdown))) {
                for fault in faults {
                    log_fault!(error, fault, "the {name} ends");
                }
            }
            drop(running);
            // A DNS lookup that hangs must not delay the exit.
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).map_err(failed)
    }

    /// Asks all parts to stop, without waiting for them.
    pub(super) fn drain(&self) {
        self.trigger.drain();
    }

    /// Waits until all threads have ended. Cancel safe.
    pub(super) async fn ended(&self) {
        self.running.closed().await;
    }
}

//! Graceful shutdown: the first request to stop drains the events in flight, and the second aborts.

use tokio::sync::watch;

/// The phase of the shutdown. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// No shutdown was requested.
    Running,
    /// No new events are read. The relay waits for the events in flight, and confirms them.
    Draining,
    /// The process stops without waiting. This is always safe, since only acknowledged events have been confirmed.
    Aborting,
}

/// Lets tasks wait for a phase of the shutdown.
#[derive(Clone, Debug)]
pub struct Shutdown {
    phase: watch::Receiver<Phase>,
}

impl Shutdown {
    /// Waits until draining or aborting begins.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub async fn draining(&mut self) {
        self.reached(Phase::Draining).await;
    }

    /// Waits until aborting begins.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub async fn aborting(&mut self) {
        self.reached(Phase::Aborting).await;
    }

    /// Returns whether draining or aborting has begun.
    pub fn has_begun(&self) -> bool {
        *self.phase.borrow() > Phase::Running
    }

    async fn reached(&mut self, phase: Phase) {
        if self.phase.wait_for(|reached| *reached >= phase).await.is_err() {
            // The trigger was dropped, so no shutdown can be requested any more.
            std::future::pending::<()>().await;
        }
    }
}

/// Advances a [`Shutdown`] to its next phase.
#[derive(Debug)]
pub struct Trigger {
    phase: watch::Sender<Phase>,
}

impl Trigger {
    /// Starts in [`Phase::Running`].
    pub fn new() -> (Self, Shutdown) {
        let (sender, receiver) = watch::channel(Phase::Running);
        (Self { phase: sender }, Shutdown { phase: receiver })
    }

    /// Begins draining, unless that has begun already.
    pub fn drain(&self) {
        self.phase.send_modify(|phase| *phase = Phase::Draining.max(*phase));
    }

    /// Handles one request to stop, and returns the new phase.
    pub fn advance(&self) -> Phase {
        let next = match *self.phase.borrow() {
            Phase::Running => Phase::Draining,
            Phase::Draining | Phase::Aborting => Phase::Aborting,
        };
        self.phase.send_replace(next);
        next
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const WAIT_TIMEOUT: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn the_first_request_drains_and_the_second_aborts() {
        let (trigger, mut shutdown) = Trigger::new();
        assert!(timeout(WAIT_TIMEOUT, shutdown.draining()).await.is_err());

        assert_eq!(trigger.advance(), Phase::Draining);
        shutdown.draining().await;
        assert!(timeout(WAIT_TIMEOUT, shutdown.aborting()).await.is_err());

        assert_eq!(trigger.advance(), Phase::Aborting);
        shutdown.aborting().await;
        shutdown.draining().await;
        assert_eq!(trigger.advance(), Phase::Aborting);
    }

    #[tokio::test]
    async fn nobody_to_ask_for_an_end_is_no_end() {
        let (trigger, mut shutdown) = Trigger::new();
        drop(trigger);
        assert!(timeout(WAIT_TIMEOUT, shutdown.draining()).await.is_err());
    }
}

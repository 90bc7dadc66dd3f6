//! The queue from which a service takes its events.

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use waljet_fault::Fault;

use super::delivery::Delivery;
use crate::error::{DATABASE, Error};

/// The events of a consumer, for services that open their own transactions.
///
/// See [`Consumer::events`](crate::Consumer::events).
#[derive(Debug)]
pub struct Events {
    pub(crate) deliveries: mpsc::Receiver<Delivery>,
    /// The task that fills the queue, until its result is taken.
    pub(crate) engine: Option<JoinHandle<Result<(), Fault>>>,
}

impl Events {
    /// Returns the next event that can be processed now: never two of one aggregate at once.
    ///
    /// Returns `None` after [`stop_when`](crate::Consumer::stop_when). It can be dropped at any time without losing an
    /// event.
    ///
    /// # Errors
    ///
    /// The consumer cannot continue; see [`error`](crate::error). A temporary failure is no error.
    pub async fn next(&mut self) -> Result<Option<Delivery>, Error> {
        if let Some(delivery) = self.deliveries.recv().await {
            return Ok(Some(delivery));
        }
        let Some(engine) = &mut self.engine else { return Ok(None) };
        let ended = engine.await;
        self.engine = None;
        match ended {
            Ok(ended) => ended.map(|()| None).map_err(Error::from),
            Err(cause) => {
                Err(Fault::new(DATABASE, "the consumer's task has ended unexpectedly, so no more events arrive")
                    .cause(cause)
                    .into())
            }
        }
    }
}

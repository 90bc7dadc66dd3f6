//! Where the events of an owner go: to the handlers of this process, or to workers.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::sleep_until;
use waljet_stream::Event;

use crate::delivery::{Delivery, Outcome, Ownership};
use crate::keeper::{Job, Reply};
use crate::rules::gap::Gap;
use crate::rules::{Arrived, Flow, Position, Read};

/// Why an ownership ended.
#[derive(Debug)]
pub(crate) enum End {
    Stopped,
    TakenOver,
    Gap(Gap),
    /// Messages in this range were removed behind an older one, and not all of them were read.
    Removed {
        from: u64,
        to: u64,
    },
}

/// Starts the events of a flow, and tells it what became of them.
pub(crate) trait Outlet: Send {
    /// Waits until something has happened that changes the flow. New events start only if `may_start`.
    ///
    /// # Cancel safety
    ///
    /// It must be cancel safe.
    fn wait(&mut self, flow: &mut Flow<Event>, may_start: bool) -> impl Future<Output = Result<(), End>> + Send;

    /// Starts what can start without waiting, if `may_start`.
    fn start(&mut self, _flow: &mut Flow<Event>, _may_start: bool) {}

    /// Returns whether it should get another message.
    fn wants_message(&self, _flow: &Flow<Event>) -> bool {
        true
    }

    /// Takes a message from the stream.
    fn read(&mut self, flow: &mut Flow<Event>, arrived: Arrived<Event>) -> Read {
        flow.read(arrived)
    }

    /// Returns what it needs from the database.
    fn job(&mut self, _flow: &Flow<Event>) -> Option<Job> {
        None
    }

    /// Takes the reply to such a job.
    fn answered(&mut self, _flow: &mut Flow<Event>, _reply: Reply) {}

    /// Returns the sequences up to a new position whose rows have to stay.
    fn keep(&mut self, _to: Position) -> Vec<u64> {
        Vec::new()
    }
}

/// The handlers of this process.
pub(crate) struct LocalHandlers {
    deliveries: mpsc::Sender<Delivery>,
    ownership: Arc<Ownership>,
    /// What became of the first event of a lane.
    reports: mpsc::Sender<(Arc<str>, Outcome)>,
    outcomes: mpsc::Receiver<(Arc<str>, Outcome)>,
}

impl LocalHandlers {
    pub(crate) fn new(deliveries: mpsc::Sender<Delivery>, ownership: Arc<Ownership>) -> Self {
        // Each event that is processed has one outcome.
        let (reports, outcomes) = mpsc::channel(deliveries.max_capacity() + 1);
        Self { deliveries, ownership, reports, outcomes }
    }
}

impl Outlet for LocalHandlers {
    async fn wait(&mut self, flow: &mut Flow<Event>, may_start: bool) -> Result<(), End> {
        let since = self.ownership.since;
        let start = flow.next_start().filter(|_| may_start);
        let can_start = start.is_some_and(|at| at <= since.elapsed());
        tokio::select! {
            Some((key, outcome)) = self.outcomes.recv() => match outcome {
                Outcome::Succeeded => flow.succeeded(&key, 1),
                Outcome::Failed(failure, reason) => flow.failed(&key, failure, reason, since.elapsed()),
                Outcome::TakenOver => return Err(End::TakenOver),
            },
            permit = self.deliveries.reserve(), if can_start => {
                let permit = permit.map_err(|_| End::Stopped)?;
                if let Some(work) = flow.start(since.elapsed()) {
                    permit.send(Delivery::of_owner(work, self.ownership.clone(), self.reports.clone()));
                }
            }
            () = sleep_until(since + start.unwrap_or_default()), if start.is_some() && !can_start => {}
            () = self.deliveries.closed() => return Err(End::Stopped),
        }
        Ok(())
    }
}

//! Where the events of an owner go: to the handlers of this process, or to workers.

use waljet_stream::Event;

use crate::database::TypeRange;
use crate::keeper::{Job, Reply};
use crate::rules::gap::Gap;
use crate::rules::{Arrived, Flow, Position, Read};

/// Why an ownership ended.
#[derive(Debug)]
pub enum End {
    /// The service wants to stop.
    Stopped,
    /// This process is not the owner any more, and may try to become it again.
    TakenOver,
    /// The stream may have lost events.
    Gap(Gap),
    /// Messages in this range were removed behind an older one, and not all of them were read.
    Removed {
        /// The first sequence.
        from: u64,
        /// The last sequence.
        to: u64,
    },
    /// An event is older than the declaration of its type, but a restore may have lost an earlier declaration.
    UnsureType(Box<TypeRange>),
}

/// Starts the events of a flow, and tells it what became of them.
pub trait Outlet: Send {
    /// Waits until something has happened that changes the flow. New events start only if `may_start`.
    ///
    /// # Cancel safety
    ///
    /// It must be cancel safe.
    fn wait(&mut self, flow: &mut Flow<Event>, may_start: bool) -> impl Future<Output = Result<(), End>> + Send;

    /// Starts what can start without waiting, if `may_start`.
    fn start(&mut self, _flow: &mut Flow<Event>, _may_start: bool) {}

    /// Learns that the owner stops, so that no event may start any more.
    fn stop(&mut self) {}

    /// Returns whether an owner that stops has nothing more to wait for.
    fn is_drained(&self, flow: &Flow<Event>) -> bool {
        flow.running() == 0
    }

    /// Returns whether the relay of a built-in store may be stopping, too. The owner then waits for its journal.
    fn may_stop_with_relay(&self) -> bool {
        true
    }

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

    /// Returns the sequences up to a new position whose rows in `waljet.consumer_done` have to stay.
    fn rows_to_keep(&mut self, _to: Position) -> Vec<u64> {
        Vec::new()
    }
}

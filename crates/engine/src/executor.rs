//! The interface to whatever runs the events of an owner (the one process that runs a consumer): the handlers of this
//! process, or remote workers. The owner's event loop calls it.

use waljet_stream::Event;

use crate::database::TypeRange;
use crate::db_writer::{DbJob, DbReply};
use crate::rules::gap::Gap;
use crate::rules::{Arrived, KeyedScheduler, Position, Read};

/// Why an ownership ended.
#[derive(Debug)]
pub enum OwnershipEnd {
    /// The service wants to stop.
    Stopped,
    /// This process is not the owner any more, and may try to become it again.
    TakenOver,
    /// The stream may have lost events.
    Gap(Gap),
    /// Messages in this range were removed from the middle of the stream, and not all of them had been read.
    Removed {
        /// The first sequence.
        from: u64,
        /// The last sequence.
        to: u64,
    },
    /// An event is older than the declaration of its type, but a restore may have lost an earlier declaration.
    UnsureType(Box<TypeRange>),
}

/// Runs the events that the scheduler releases, and reports their results to the scheduler.
pub trait Executor: Send {
    /// Waits until something happens that changes the scheduler's state. New events start only if `may_start`.
    ///
    /// # Cancel safety
    ///
    /// Implementations must be cancel safe.
    fn wait(
        &mut self,
        scheduler: &mut KeyedScheduler<Event>,
        may_start: bool,
    ) -> impl Future<Output = Result<(), OwnershipEnd>> + Send;

    /// Starts the events that can start without waiting, if `may_start`.
    fn start(&mut self, _scheduler: &mut KeyedScheduler<Event>, _may_start: bool) {}

    /// Called when the owner begins to stop. No event may start afterwards.
    fn stop(&mut self) {}

    /// Returns whether a stopping owner has no running events left to wait for.
    fn is_drained(&self, scheduler: &KeyedScheduler<Event>) -> bool {
        scheduler.running() == 0
    }

    /// Returns whether the relay of a built-in NATS server may be stopping too. The owner then waits for the relay's
    /// journal (its index of published events) before it stores its last position.
    fn may_stop_with_relay(&self) -> bool {
        true
    }

    /// Returns whether the executor accepts another message. Returning false applies backpressure to the stream reader.
    fn wants_message(&self, _scheduler: &KeyedScheduler<Event>) -> bool {
        true
    }

    /// Takes a message from the stream.
    fn read(&mut self, scheduler: &mut KeyedScheduler<Event>, arrived: Arrived<Event>) -> Read {
        scheduler.accept_message(arrived)
    }

    /// Returns the next database job that the executor needs.
    fn job(&mut self, _scheduler: &KeyedScheduler<Event>) -> Option<DbJob> {
        None
    }

    /// Receives the reply to a job that [`Self::job`] returned.
    fn answered(&mut self, _scheduler: &mut KeyedScheduler<Event>, _reply: DbReply) {}

    /// Returns the sequences up to a new position whose rows in `waljet.consumer_done` have to stay.
    fn rows_to_keep(&mut self, _to: Position) -> Vec<u64> {
        Vec::new()
    }
}

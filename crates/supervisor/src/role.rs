//! What a process runs, and whether a fault ends it. Its probes need both before it has a plan.

use waljet_ops::init::Parts;

/// The parts of a process.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// The relay, and these parts beside it.
    Relay(Parts),
    /// Only the dispatcher.
    Dispatcher,
    /// Only the deliverer.
    Deliverer,
}

/// What follows a fault that needs a person.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtFailure {
    /// The process ends, and its exit code says whether all events are confirmed.
    Exit,
    /// All parts stop, and its installation decides.
    Recover,
    /// The probes show it, and the step is repeated, so that the user's command keeps running.
    Wait,
}

//! Which parts (relay, dispatcher, and the deliverer of webhooks) a process runs, and whether a fault ends it. Its
//! health probes need both before the supervisor has a plan.

use waljet_ops::init::Parts;

/// The parts of a process.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// The relay, and these parts alongside it.
    Relay(Parts),
    /// Only the dispatcher.
    Dispatcher,
    /// Only the deliverer.
    Deliverer,
}

/// What happens after a fault that needs an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtFailure {
    /// The process ends, and its exit code says whether all events are confirmed.
    Exit,
    /// All parts stop, and the plan's `Installation::recover` decides what comes next.
    Recover,
    /// The probes report the fault and the step is retried, so that the user's command keeps running.
    Wait,
}

//! The state machine of a process's lifecycle. This is pure logic without I/O.
//!
//! ```text
//!  Starting ─ SettingUp ─ StandingBy ─ Leading ─ Draining ─ HandingOver ─ FinishingJobs ─ Exiting ─ Ended
//!     │                                   │         │
//!     └──── Recovering ─── Releasing ─ Stopping ────┘
//! ```
//!
//! One pass from `Starting` to `Recovering` is a *cycle*. A process that is asked to stop begins no further cycle.
//!
//! The parts are the relay, the dispatcher (which gives events to workers) and the webhook sender. With `waljet serve`,
//! only the process that holds the lease runs them.

/// What a process is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LifecycleState {
    /// Starting the NATS server.
    #[default]
    Starting,
    /// Waiting for permission to use the database, and creating any missing objects on the servers.
    SettingUp,
    /// Waiting for the lease.
    StandingBy,
    /// All parts run.
    Leading,
    /// Accepting no new events. The dispatcher keeps running for the handlers in progress.
    Draining,
    /// Releasing the lease, since only long jobs are left.
    HandingOver,
    /// The dispatcher keeps running for the long jobs, while another process leads.
    FinishingJobs,
    /// Stopping the dispatcher after the long jobs.
    Exiting,
    /// All parts stop.
    Stopping,
    /// Releasing the lease, if the process holds it.
    Releasing,
    /// Deciding whether another cycle can begin.
    Recovering,
    /// Only the user's command may still run.
    Ended,
}

/// What happens to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LifecycleEvent {
    /// The work of the present state is done.
    Done,
    /// The work of the present state has failed.
    Failed,
    /// The process has to end.
    Stop,
    /// The user's command has ended, so no worker of this process is left.
    CommandEnded,
    /// The lease is lost, or the database is no longer the one that was set up.
    Outdated,
    /// The built-in NATS server has to be replaced.
    StoreBroke,
    /// The main part has ended.
    PartEnded,
}

impl LifecycleState {
    /// Returns the next state, or `None` if the event changes nothing in this one.
    fn step(self, event: LifecycleEvent) -> Option<Self> {
        use LifecycleEvent::{CommandEnded, Done, Failed, Outdated, PartEnded, Stop, StoreBroke};
        Some(match (self, event) {
            (Self::Starting, Done) => Self::SettingUp,
            (Self::SettingUp, Done) => Self::StandingBy,
            (Self::SettingUp, Failed | StoreBroke) => Self::Recovering,
            (Self::StandingBy, Done) => Self::Leading,
            // Go through `Releasing`, because the process may have taken the lease a moment ago.
            (Self::StandingBy, Stop | Failed | Outdated | StoreBroke) => Self::Releasing,
            (Self::Leading, Stop) => Self::Draining,
            (Self::Leading, Outdated | StoreBroke | PartEnded) => Self::Stopping,
            (Self::Draining, Done) => Self::HandingOver,
            // `StoreBroke` is ignored here: running handlers need only their tickets (fencing tokens), which stay valid
            // as long as the dispatcher runs.
            (Self::Draining, CommandEnded | Outdated) => Self::Stopping,
            (Self::HandingOver, Done) => Self::FinishingJobs,
            (Self::FinishingJobs, CommandEnded) => Self::Exiting,
            (Self::Stopping, Done) => Self::Releasing,
            (Self::Releasing, Done) => Self::Recovering,
            (Self::Recovering, Done) => Self::Starting,
            (Self::Starting | Self::Recovering, Stop | Failed) | (Self::SettingUp, Stop) | (Self::Exiting, Done) => {
                Self::Ended
            }
            _ => return None,
        })
    }

    /// Returns whether the process has to renew its lease.
    pub(crate) fn keeps_lease(self) -> bool {
        matches!(self, Self::Leading | Self::Draining | Self::Stopping)
    }
}

/// The state of a process, and the sticky events (`Stop` and `CommandEnded`) that also apply to later states.
#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    state: LifecycleState,
    sticky_events: Vec<LifecycleEvent>,
}

impl Lifecycle {
    pub(crate) fn state(&self) -> LifecycleState {
        self.state
    }

    /// Takes all steps that follow from an event.
    pub(crate) fn handle(&mut self, event: LifecycleEvent) {
        if matches!(event, LifecycleEvent::Stop | LifecycleEvent::CommandEnded) && !self.sticky_events.contains(&event)
        {
            self.sticky_events.push(event);
        }
        self.state = self.state.step(event).unwrap_or(self.state);
        while let Some(next) = self.sticky_events.iter().find_map(|event| self.state.step(*event)) {
            self.state = next;
        }
    }
}

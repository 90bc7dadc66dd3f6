//! The states of a process, and what leads from one to the next. Nothing here does I/O.
//!
//! ```text
//!  Starting ─ SettingUp ─ StandingBy ─ Leading ─ Draining ─ HandingOver ─ FinishingJobs ─ Exiting ─ Ended
//!     │                                   │         │
//!     └──── Recovering ─── Releasing ─ Stopping ────┘
//! ```
//!
//! One way from `Starting` to `Recovering` is a *turn*. A process that is asked to stop begins no further turn.

/// What a process is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// It starts its NATS server.
    #[default]
    Starting,
    /// It waits until it may use the database, and creates what the servers lack.
    SettingUp,
    /// It waits for the lease.
    StandingBy,
    /// All parts run.
    Leading,
    /// It takes no new events. The dispatcher stays for the running handlers.
    Draining,
    /// Only long jobs are left, so it gives the lease back.
    HandingOver,
    /// The dispatcher stays for these jobs, while another process leads.
    FinishingJobs,
    /// The dispatcher stops after them.
    Exiting,
    /// All parts stop.
    Stopping,
    /// It gives the lease back, if it has one.
    Releasing,
    /// It finds out whether it can begin again.
    Recovering,
    /// Only the user's command may still run.
    Ended,
}

/// What happens to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The work of the present state is done.
    Done,
    /// That work has failed.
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

impl State {
    /// Returns the next state, or `None` if the event changes nothing in this one.
    fn step(self, event: Event) -> Option<Self> {
        use Event::{CommandEnded, Done, Failed, Outdated, PartEnded, Stop, StoreBroke};
        Some(match (self, event) {
            (Self::Starting, Done) => Self::SettingUp,
            (Self::SettingUp, Done) => Self::StandingBy,
            (Self::SettingUp, Failed | StoreBroke) => Self::Recovering,
            (Self::StandingBy, Done) => Self::Leading,
            // It may have taken the lease a moment ago.
            (Self::StandingBy, Stop | Failed | Outdated | StoreBroke) => Self::Releasing,
            (Self::Leading, Stop) => Self::Draining,
            (Self::Leading, Outdated | StoreBroke | PartEnded) => Self::Stopping,
            (Self::Draining, Done) => Self::HandingOver,
            // A broken store is no reason: running handlers need only their tickets, which end with the dispatcher.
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

/// The state of a process, and the events that a later state still has to learn of.
#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    state: State,
    lasting: Vec<Event>,
}

impl Lifecycle {
    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// Takes all steps that follow from an event.
    pub(crate) fn handle(&mut self, event: Event) {
        if matches!(event, Event::Stop | Event::CommandEnded) && !self.lasting.contains(&event) {
            self.lasting.push(event);
        }
        self.state = self.state.step(event).unwrap_or(self.state);
        while let Some(next) = self.lasting.iter().find_map(|event| self.state.step(*event)) {
            self.state = next;
        }
    }
}

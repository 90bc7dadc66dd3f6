//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::OperationOutcome as Outcome;
}

pub(crate) mod admission {
    pub use crate::admission::DatabaseStatus as Standing;
    pub use crate::admission::database_status as standing;
}

pub(crate) mod check {
    pub use crate::check::CheckOutcome as Verdict;
}

pub(crate) mod consumers {
    pub use crate::consumers::HandlerSummary as Handler;
    pub use crate::consumers::WaitCause as Cause;
}

pub(crate) mod dead_letters {
    pub use crate::dead_letters::DeadLetterListing as Listing;
    pub use crate::dead_letters::DeadLetterOwner as Owner;
    pub use crate::dead_letters::DeadLetterSelection as Selection;
}

pub(crate) mod detect {
    pub use crate::detect::MessageComparison as Comparison;
    pub use crate::detect::PreviewMessage as Message;
    pub use crate::detect::SentMark as Mark;
}

pub(crate) mod dev_locks {
    pub use crate::dev_locks::HeldLocks as Held;
    pub use crate::dev_locks::LOCK_POLL_INTERVAL as LOOK;
}

pub(crate) mod init {
    pub use crate::init::ChangesOnlyReporter as Changes;
    pub use crate::init::InitStep as Step;
}

pub(crate) mod overview {
    pub use crate::overview::StatusCaches as Readings;
    pub use crate::overview::SystemPart as Part;
}

pub(crate) mod repair {
    pub use crate::repair::RepairRequest as Request;
    pub use crate::repair::RepairStep as Step;
}

pub(crate) mod replay {
    pub use crate::replay::ReplayPlan as Plan;
}

pub(crate) mod route {
    pub use crate::route::RoutedMessage as Message;
}

pub(crate) mod seek {
    pub use crate::seek::SeekPosition as Place;
}

pub(crate) mod servers {
    pub use crate::servers::ServerAccess as Access;
}

pub(crate) mod status {
    pub use crate::status::StatusReport as Status;
    pub use crate::status::StatusResponse as Answer;
    pub use crate::status::StreamSummary as StreamState;
}

pub(crate) mod tail {
    pub use crate::tail::TailedEvent as Event;
}

pub(crate) mod targets {
    pub use crate::targets::TargetOperations as Targets;
    pub use crate::targets::TargetReport as Target;
}

pub(crate) mod timers {
    pub use crate::timers::TimerEntry as Listed;
    pub use crate::timers::TimerListing as Listing;
}

pub(crate) mod trace {
    pub use crate::trace::EffectStep as Step;
    pub use crate::trace::EventListing as Listing;
    pub use crate::trace::EventNames as Names;
    pub use crate::trace::EventState as State;
    pub use crate::trace::RelayResponse as RelayAnswer;
}

pub(crate) mod wait {
    pub use crate::wait::UnfinishedState as State;
    pub use crate::wait::WaitRequest as Request;
}

//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// The process could not set itself up.
pub const START: Code = Code::halt("start");
/// A second signal ended the relay.
pub const ABORTED: Code = Code::halt("aborted");
/// A command that loses data, or publishes again, was not confirmed.
pub const CONFIRMATION: Code = Code::halt("confirmation-missing");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        START,
        "The process could not start its runtime, its signal handlers or its log. Usually it has reached a limit of the \
         operating system, such as the number of open files or threads. Find the failed call in the error's cause, raise \
         that limit, and start the process again.",
    ),
    (
        ABORTED,
        "The relay stopped before NATS had acknowledged all events in flight, because it received a second SIGINT or \
         SIGTERM during its shutdown. Nothing is lost. Start the relay again: it finds out which of these events are \
         stored, and publishes the others.",
    ),
    (
        CONFIRMATION,
        "The command has only shown what it would do. It would delete data or publish events again, and `--yes` was not \
         specified. Check the range and the count that it printed, and then repeat the command with `--yes`.",
    ),
];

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
        "The process could not start its runtime, its signal handlers or its log. The cause says which call failed. \
         Usually a limit of the operating system was reached.",
    ),
    (
        ABORTED,
        "A second signal ended the relay before the stream had acknowledged all events that the relay had received. \
         Nothing is lost. At its next start, the relay finds out which of these events are stored, and sends the \
         others again.",
    ),
    (
        CONFIRMATION,
        "The command would lose data or publish events again, so it has only shown what it would do. Read the range \
         and the count that it printed. If they are right, repeat the command with `--yes`.",
    ),
];

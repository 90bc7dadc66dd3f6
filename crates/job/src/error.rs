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
        "A second signal ended the relay before all events that it had received were acknowledged. Nothing is lost: \
         the next start finds out which of them are stored, and sends the others again.",
    ),
    (
        CONFIRMATION,
        "The command would lose data, or publish events again, so it has only shown what it would do. Read the range \
         and the count that it printed, and add `--yes` to do it.",
    ),
];

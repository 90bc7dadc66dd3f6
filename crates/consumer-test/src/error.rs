//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// A consumer cannot be tested.
pub const CONSUMER_TEST: Code = Code::halt("consumer-test");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[(
    CONSUMER_TEST,
    "`waljet test-consumer` could not run its test, so you do not know yet whether the consumer is correct. The \
     message names the cause. Usually your program did not start, ended by itself, or does not read the stream that \
     the variable `NATS_STREAM` names.",
)];

//! The error codes of this crate.

use waljet_fault::Code;

/// A consumer cannot be tested.
pub(crate) const CONSUMER_TEST: Code = Code::halt("consumer-test");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[(
    CONSUMER_TEST,
    "`waljet test-consumer` could not run its test, so you do not know yet whether the consumer is correct. Usually \
     your consumer did not start, exited on its own, or does not read the stream in the environment variable \
     `NATS_STREAM`. Fix the cause that the message and the consumer's output show, and run the test again.",
)];

//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// A consumer cannot be tested.
pub const CONSUMER_TEST: Code = Code::halt("consumer-test");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[(
    CONSUMER_TEST,
    "`waljet test-consumer` could not test the consumer; this says nothing about whether it is right. The message \
     names what is missing: usually the program did not start, ended by itself, or does not read the stream that the \
     variable `NATS_STREAM` names.",
)];

//! The error codes of this crate, and their explanations.

use waljet_fault::Code;

/// The outbox and the stream cannot be compared.
pub const VERIFY: Code = Code::halt("verify");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[(
    VERIFY,
    "`waljet verify` could not compare the events, so you do not know yet whether they are correct. The usual causes \
     are an invalid time span, a file or a schema that cannot be read, a stream that removes consumed messages, or no \
     space for the temporary file. The message says which. Fix that cause as the hint describes, and run the command \
     again.",
)];

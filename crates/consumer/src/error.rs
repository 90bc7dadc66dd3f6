//! What can go wrong, with a stable code and what fixes it.

use std::fmt;

pub use waljet_fault::{Code, Fault};
pub use waljet_stream::{BROKER, STREAM};

/// A setting of the consumer cannot be used.
pub const SETTINGS: Code = Code::halt("consumer-settings");
/// The database refused a statement of the crate, or could not be reached at the start.
pub const DATABASE: Code = Code::halt("consumer-database");
/// The database does not answer, or cannot do the work now.
pub const DATABASE_UNAVAILABLE: Code = Code::retry("consumer-database-unavailable");
/// Somebody removed the consumer from the database.
pub const REMOVED: Code = Code::halt("consumer-removed");
/// Another process has become the owner.
pub const TAKEN_OVER: Code = Code::retry("consumer-taken-over");
/// The stream was deleted and created again.
pub const STREAM_RECREATED: Code = Code::gap("consumer-stream-recreated");
/// The stream has lost its newest messages.
pub const STREAM_WENT_BACK: Code = Code::gap("consumer-stream-went-back");
/// The stream has lost messages that were not read.
pub const EVENTS_EXPIRED: Code = Code::gap("consumer-events-expired");
/// It is not known from when a type counts, because the database may have been restored.
pub const TYPE_UNSURE: Code = Code::gap("consumer-type-unsure");

/// All codes of this crate, each with what it means and what to do.
pub const CODES: &[(Code, &str)] = &[
    (SETTINGS, "A setting of the consumer cannot be used. The message says which one, and what is expected."),
    (
        DATABASE,
        "The consumer's database refused a statement of the crate, or could not be reached at the start. The message \
         has its answer. Often a privilege is missing. `waljet init --consumer --dispatcher ROLE` grants those of a \
         dispatcher; `waljet_consumer::SCHEMA` lists those of a Rust service that reads the stream itself.",
    ),
    (DATABASE_UNAVAILABLE, "The consumer waits for its database, and continues by itself."),
    (
        BROKER,
        "The NATS server could not be reached at the start, or gave an unexpected answer. Correct the URL or the \
         credentials; the user needs the permissions to read a stream.",
    ),
    (
        STREAM,
        "There is no stream that the consumer can read. Its subjects must belong to one stream, and the stream must \
         keep messages until a limit is reached (`retention: limits`).",
    ),
    (
        REMOVED,
        "Somebody removed the consumer with `waljet consumers remove` while it was running. Started again, it begins \
         as a new one.",
    ),
    (TAKEN_OVER, "Another process has become the owner of the consumer. Roll back; that process does the work."),
    (
        STREAM_RECREATED,
        "The stream was deleted and created again, so events may be missing. The message says how to fill the gap, or \
         to accept it.",
    ),
    (
        STREAM_WENT_BACK,
        "The stream has lost its newest messages, as after a restored backup or a power cut. Events may be missing, \
         and others have their sequences. The message says how to fill the gap, or to accept it.",
    ),
    (
        EVENTS_EXPIRED,
        "The stream has lost messages that the consumer had not read: they expired or were purged. The message says \
         how to fill the gap, or to accept it. To avoid it, let the stream keep messages for longer than any outage.",
    ),
    (
        TYPE_UNSURE,
        "Workers have declared a type right after a restart of their database, and the stream has earlier events of \
         that type. If the type is new, they are skipped. If a snapshot was put back that lacked the type, they have \
         to take effect. `waljet consumers accept-gap` prints the command for each case.",
    ),
];

/// Why a consumer ended.
///
/// Its text has the code and what fixes it. The causes are in [`std::error::Error::source`].
#[derive(Debug)]
pub struct Error(Box<Fault>);

impl Error {
    /// Returns the code, which stays the same in later versions.
    #[must_use]
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns all that is known.
    #[must_use]
    pub fn fault(&self) -> &Fault {
        &self.0
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        Self(Box::new(fault))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.0.message, self.0.code)?;
        match &self.0.hint {
            Some(hint) => write!(f, "; {hint}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        std::error::Error::source(&*self.0)
    }
}

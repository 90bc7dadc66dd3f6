//! What can go wrong with a consumer, with a stable code and what fixes it.

use waljet_fault::Code;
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

/// All codes of consumers, each with what it means and what to do.
pub const CODES: &[(Code, &str)] = &[
    (SETTINGS, "A setting of the consumer cannot be used. The message says which one, and what is expected."),
    (
        DATABASE,
        "The consumer's database refused a statement of the dispatcher or of the Rust crate `waljet-consumer`, or \
         could not be reached at the start. The message contains the database's answer. Often a privilege is missing. \
         `waljet init --consumer --dispatcher ROLE` grants the privileges of a dispatcher. For a Rust service that \
         reads the stream itself, the comments in the SQL of `waljet_consumer::SCHEMA` list the privileges.",
    ),
    (
        DATABASE_UNAVAILABLE,
        "The consumer's database does not answer, or cannot do the work at the moment. The consumer waits for the \
         database, and then continues by itself.",
    ),
    (
        BROKER,
        "The consumer could not reach the NATS server at its start, or got an unexpected answer. Correct the URL or \
         the credentials. The NATS user needs the permissions to read a stream.",
    ),
    (
        STREAM,
        "There is no stream that the consumer can read. All subjects of the consumer must belong to one stream. That \
         stream must have `retention: limits`, so that it keeps messages until a limit is reached.",
    ),
    (
        REMOVED,
        "Somebody removed the consumer with `waljet consumers remove` while it was running. If you start the service \
         again, it begins as a new consumer, without the earlier position.",
    ),
    (
        TAKEN_OVER,
        "Only one process at a time works for a consumer, and another process has taken over. If your code gets this \
         error, roll back its transaction. The other process does the work.",
    ),
    (
        STREAM_RECREATED,
        "The stream was deleted and created again, so the consumer may have missed events. The error message says how \
         to fill this gap, or how to continue without the events.",
    ),
    (
        STREAM_WENT_BACK,
        "The stream has lost its newest messages, for example through a restored backup or a power failure. Events may \
         be missing, and other events have taken their sequence numbers. The error message says how to fill this gap, \
         or how to continue without the events.",
    ),
    (
        EVENTS_EXPIRED,
        "Messages expired or were purged from the stream before the consumer had read them. The error message says how \
         to fill this gap, or how to continue without the events. To prevent this, let the stream keep messages for \
         longer than any outage.",
    ),
    (
        TYPE_UNSURE,
        "The consumer has stopped, because the dispatcher cannot tell whether an event type is new. Workers declared \
         the type right after a restart of their database, and the stream has earlier events of that type. If the type \
         is really new, these events should be skipped: run `waljet consumers accept-gap NAME --yes`. If the database \
         was reset to a snapshot that lacked the type, these events must be processed: add `--restored` to that \
         command.",
    ),
];

//! The stable error codes of consumers, and their explanations.

use waljet_fault::Code;
pub use waljet_stream::{BROKER, STREAM};

/// A setting of the consumer cannot be used.
pub const SETTINGS: Code = Code::halt("consumer-settings");
/// The database rejected a statement of the consumer, or could not be reached at startup.
pub const DATABASE: Code = Code::halt("consumer-database");
/// The database does not respond, or is temporarily unable to do the work.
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
/// The time from which an event type applies is unknown, because the database may have been restored.
pub const TYPE_UNSURE: Code = Code::gap("consumer-type-unsure");

/// All error codes of consumers, each with what happened, the usual cause, and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        SETTINGS,
        "A setting of the consumer is invalid. Usually a value is out of range, or does not match the stream in which \
         the consumer's position is stored. Correct the setting that the message names, and start the consumer again.",
    ),
    (
        DATABASE,
        "The consumer's database rejected a statement of the dispatcher or of the `waljet-consumer` Rust crate, or \
         could not be reached at startup. The message includes the error from PostgreSQL. The usual cause is a missing \
         privilege. For a dispatcher, grant the privileges with `waljet init --consumer --dispatcher ROLE`. For a Rust \
         service that reads the stream itself, run the grants in the comments of `waljet_consumer::SCHEMA`.",
    ),
    (
        DATABASE_UNAVAILABLE,
        "The consumer's database does not respond, or is temporarily unable to do the work. The usual causes are a \
         restart, a failover, a network failure or overload. The consumer retries, and resumes automatically. If the \
         error persists, check PostgreSQL and the network.",
    ),
    (
        BROKER,
        "The consumer could not reach the NATS server at startup, or received an unexpected response. Usually the URL \
         or the credentials are wrong. Correct them, and make sure that the NATS user has permission to read the \
         stream.",
    ),
    (
        STREAM,
        "The consumer found no stream that it can read. Usually the stream does not exist, the consumer's subjects \
         belong to different streams, or the stream deletes messages once they are consumed. Make sure that all of the \
         consumer's subjects belong to one stream, and that the stream has `retention: limits`.",
    ),
    (
        REMOVED,
        "The consumer was removed from the database while it was running. Usually somebody ran \
         `waljet consumers remove`. If you still need the consumer, start the service again. It then starts as a new \
         consumer, without the earlier position.",
    ),
    (
        TAKEN_OVER,
        "Another process has taken over the consumer, and only one process at a time may run it. Usually this process \
         stalled or lost its database connection. If your code receives this error, roll back its transaction. The \
         other process handles the event.",
    ),
    (
        STREAM_RECREATED,
        "The consumer has stopped, because it may have missed events: the stream is not the one that it was reading. \
         Usually the stream was deleted and created again. Follow the hint in the error message, which says how to \
         republish the missing events or how to continue without them.",
    ),
    (
        STREAM_WENT_BACK,
        "The consumer has stopped, because the stream has lost its newest messages. Events may be missing, and other \
         events now have their sequence numbers. The usual causes are a NATS backup that was restored, or a power \
         failure. Follow the hint in the error message, which says how to republish the missing events or how to \
         continue without them.",
    ),
    (
        EVENTS_EXPIRED,
        "The consumer has stopped, because messages were removed from the stream before it read them. Usually they \
         expired while the consumer was down, or the stream was purged. Follow the hint in the error message, which \
         says how to republish the missing events or how to continue without them. To prevent this, make the stream \
         keep messages for longer than any outage.",
    ),
    (
        TYPE_UNSURE,
        "The consumer has stopped, because the dispatcher cannot tell whether an event type is new. This happens when \
         workers declare a type right after a restart of their database, and the stream has earlier events of that \
         type. If the type is really new, skip the earlier events: run `waljet consumers accept-gap NAME --yes`. If \
         the database was restored from a snapshot that lacked the type, the earlier events must be processed: add \
         `--restored` to that command.",
    ),
];

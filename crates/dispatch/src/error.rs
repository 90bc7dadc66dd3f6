//! The error codes of the dispatcher. Errors of a single consumer use the codes of `waljet-engine`.

pub use waljet_engine::error::CODES as OF_CONSUMERS;
use waljet_fault::Code;

/// The database has no functions for workers.
pub const TABLES: Code = Code::retry("dispatch-tables");
/// A database is reached through a pooler.
pub const POOLER: Code = Code::halt("dispatch-pooler");
/// A consumer makes no progress.
pub const STALLED: Code = Code::retry("dispatch-stalled");
/// A dump is being restored into a database.
pub(crate) const RESTORING: Code = Code::retry("dispatch-restoring");
/// No dispatcher serves the stream that a consumer names.
pub(crate) const STREAM_NOT_SERVED: Code = Code::halt("dispatch-stream");

/// All codes of this crate, each with what happened, the usual cause, and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        TABLES,
        "The dispatcher cannot use the tables and SQL functions for workers in one of its databases. Usually they have \
         not been installed there. Run `waljet init --consumer --database URL` with the URL of that database.",
    ),
    (
        POOLER,
        "The dispatcher is connected to a database through a connection pooler, such as PgBouncer. It needs a direct \
         connection, because it holds a lock for the whole session. Usually `dispatch.databases` has the same URL as \
         your application. Set it to the address of PostgreSQL itself. Workers can keep using the pooler.",
    ),
    (
        STALLED,
        "The dispatcher cannot deliver a consumer's events to its workers. Usually NATS or the database is not \
         responding, or the dispatcher's NATS user lacks a permission. Look for the cause in the dispatcher's log, and \
         compare the user's permissions with the output of `waljet config nats-permissions`. The dispatcher resumes \
         automatically when the cause is gone.",
    ),
    (
        RESTORING,
        "The consumer tables in schema `waljet` have no primary keys. This usually means that a dump is being restored \
         into the database. Wait for the restore to finish: the dispatcher and the workers then resume automatically. \
         If the restore has failed, restore the dump again, into an empty database.",
    ),
    (
        STREAM_NOT_SERVED,
        "The workers of a consumer specify a stream that no running dispatcher of their database reads, so they get no \
         events. Usually the stream is missing from `dispatch.streams`, or its name is wrong. If the name is right, \
         add the stream to `dispatch.streams`. If the name is wrong, correct it in the workers, and move the consumer \
         to the right stream with `waljet consumers move`. In a [copy](staging.md) of a production \
         database, a consumer that reads another service's stream still specifies the production stream. If you have \
         copied the other service too, \
         [move the consumer](staging.md#consumers-of-another-services-stream) to the stream of the \
         other service's copy. Otherwise, move the consumer to the stream of your own copy.",
    ),
];

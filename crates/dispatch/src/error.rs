//! The error codes of the dispatcher. Those of a single consumer are the ones of `waljet-consumer`.

pub use waljet_consumer::error::CODES as OF_CONSUMERS;
use waljet_fault::Code;

/// The database has no functions for workers.
pub const TABLES: Code = Code::retry("dispatch-tables");
/// A database is reached through a pooler.
pub const POOLER: Code = Code::halt("dispatch-pooler");
/// A consumer makes no progress.
pub const STALLED: Code = Code::retry("dispatch-stalled");
/// A dump is being restored into a database.
pub const RESTORING: Code = Code::retry("dispatch-restoring");
/// No dispatcher serves the stream that a consumer names.
pub const STREAM_NOT_SERVED: Code = Code::halt("dispatch-stream");

/// All codes of this crate, each with what it means and what to do.
pub const CODES: &[(Code, &str)] = &[
    (TABLES, "A database of `dispatch.databases` has no functions for workers. Run `waljet init --consumer` for it."),
    (
        POOLER,
        "The dispatcher holds a lock for as long as its session lasts, so it cannot use a pooler. Set \
         `dispatch.databases` to a direct connection. Workers can use a pooler.",
    ),
    (
        STALLED,
        "The dispatcher gives out no events of a consumer: NATS or the database does not answer, or the dispatcher \
         lacks a permission in NATS, which `waljet config nats-permissions` prints. The log has the cause. It \
         continues by itself.",
    ),
    (
        RESTORING,
        "The tables of consumers lack their primary keys, as they do while a dump is being restored. Dispatcher and \
         workers wait until the restore has ended. If it has failed, restore the dump again, into an empty database.",
    ),
    (
        STREAM_NOT_SERVED,
        "Workers name a stream that no running dispatcher of their database reads. Add it to `dispatch.streams`, or \
         correct the name in the workers and with `waljet consumers move`. In a [copy](staging.md), move the \
         consumer to the stream of a copy: the stream that it names is that of production.",
    ),
];

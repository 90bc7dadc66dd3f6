//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// A command about dead letters that cannot be done.
pub const DEAD_LETTER: Code = Code::halt("dead-letter");
/// A command about a consumer of the crate cannot be done.
pub const CONSUMER: Code = Code::halt("consumer");
/// Workers still need what a command would remove.
pub const CONSUMER_IN_USE: Code = Code::halt("consumer-in-use");
/// There is no gap to accept.
pub const NO_GAP: Code = Code::halt("consumer-no-gap");
/// The running dispatcher does not follow a pause, or the end of one.
pub const NOT_CONFIRMED: Code = Code::halt("consumer-not-confirmed");
/// The reason of the dead letters of a consumer.
pub const CONSUMER_HANDLER: Code = Code::halt("consumer-handler");
/// `waljet dev` cannot use its folder or its NATS server.
pub const DEV: Code = Code::halt("dev");
/// `waljet dev` or `waljet copy` has found a process that works with the database.
pub const DATABASE_IN_USE: Code = Code::halt("database-in-use");
/// `waljet dev` has found the traces of another installation.
pub const OTHER_INSTALLATION: Code = Code::halt("other-installation");
/// The stream of a copy may be that of its original.
pub const COPY_STREAM: Code = Code::halt("copy-stream");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        DEAD_LETTER,
        "A command about dead letters cannot be done as you typed it. There is no dead letter with that number, its \
         state does not allow it, or the command does not say which ones or what to change. Nothing was changed.",
    ),
    (
        CONSUMER,
        "A command about a consumer cannot be done, and nothing was changed. No database has a consumer of that name, \
         several have one, it lacks the type or the kind of tables that the command needs, or the stream is not the \
         one that it has read. `waljet consumers --database URL` lists the consumers of a database.",
    ),
    (
        CONSUMER_IN_USE,
        "Workers ask for events of the consumer or the type that the command would remove, and would declare it again. \
         Stop them, or deploy them without the handler. A worker that was killed counts for 10 s.",
    ),
    (
        NO_GAP,
        "No dispatcher has stopped at a gap of this consumer, or the gap is accepted already. Nothing was changed.",
    ),
    (
        NOT_CONFIRMED,
        "`waljet consumers pause` or `resume` has stored the change, but the running dispatcher has not confirmed it. \
         So events may still start. A dispatcher before 0.3.0 does not know pauses: upgrade it. Otherwise repeat the \
         command, which is safe.",
    ),
    (
        CONSUMER_HANDLER,
        "The handler of a consumer has failed for this event, or for an earlier one of its aggregate. `waljet \
         dead-letters show NUMBER --consumer NAME` prints the handler's error. Fix the service or edit the event, then \
         retry it; or discard it.",
    ),
    (
        DEV,
        "`waljet dev` cannot use its folder `.waljet`, or the nats-server that it starts. Only one can run in a \
         folder. The server's log is `.waljet/nats-server.log`. To use a server of your own, set `NATS_URL`.",
    ),
    (
        DATABASE_IN_USE,
        "`waljet dev` or `waljet copy` has changed nothing, because a process of waljet uses the database, or a \
         dump is being restored into it. Check that the URL does not name production. If it names a copy, stop the \
         processes there, and let the restore finish.",
    ),
    (
        OTHER_INSTALLATION,
        "`waljet dev` refuses a database that another installation has used: it would publish old events, and send \
         them to the customers. If the database is a copy, such as a restored dump, run `waljet copy --dev --yes`.",
    ),
    (
        COPY_STREAM,
        "`waljet copy` has changed nothing, because `nats.stream` may be the original's stream: the database has used \
         it, or it has stored messages. Give the copy its own NATS account or stream. If the stream is left from an \
         earlier copy, remove it.",
    ),
];

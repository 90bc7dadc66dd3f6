//! The error codes of this crate, with their explanations.

use waljet_fault::Code;

/// A command on dead letters was rejected.
pub const DEAD_LETTER: Code = Code::halt("dead-letter");
/// A command on a consumer was rejected.
pub const CONSUMER: Code = Code::halt("consumer");
/// Workers still need what a command would remove.
pub(crate) const CONSUMER_IN_USE: Code = Code::halt("consumer-in-use");
/// There is no gap to accept.
pub(crate) const NO_GAP: Code = Code::halt("consumer-no-gap");
/// The running dispatcher has not confirmed a pause, a resume or a skip.
pub(crate) const NOT_CONFIRMED: Code = Code::halt("consumer-not-confirmed");
/// The reason recorded for a consumer's dead letters: its handler failed.
pub(crate) const CONSUMER_HANDLER: Code = Code::halt("consumer-handler");
/// `waljet dev` cannot use its directory or its NATS server.
pub const DEV: Code = Code::halt("dev");
/// `waljet serve` cannot use its NATS server, or cannot start its command.
pub const SERVE: Code = Code::halt("serve");
/// The database of `waljet serve` has moved or was restored, so it may be a copy.
pub const MAY_BE_COPY: Code = Code::halt("may-be-copy");
/// `waljet dev` or `waljet copy` has found another process that is using the database.
pub const DATABASE_IN_USE: Code = Code::halt("database-in-use");
/// `waljet dev` has found that another installation has used the database.
pub(crate) const OTHER_INSTALLATION: Code = Code::halt("other-installation");
/// `waljet reset` has found no installation of `waljet dev`.
pub const NOT_OF_DEV: Code = Code::halt("not-of-dev");
/// The stream configured for a copy may belong to the original database.
pub(crate) const COPY_STREAM: Code = Code::halt("copy-stream");
/// The processes in this directory use different databases, and a command that deletes something names none.
pub(crate) const TWO_SERVERS: Code = Code::halt("two-servers");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        DEAD_LETTER,
        "A `waljet dead-letters` command was rejected, and nothing was changed. Usually no dead letter (failed event) \
         has the given number, or its state does not allow the command. The command may also fail to specify which \
         dead letters it applies to, or what to change. Run `waljet dead-letters list` to see the numbers and states, \
         then correct the command.",
    ),
    (
        CONSUMER,
        "A command on a consumer was rejected, and nothing was changed. Usually the name is wrong: no database has a \
         consumer with that name, several databases have one, or the consumer has not declared the event type that you \
         specified. Other causes are that the command needs a consumer with workers and no worker has declared this \
         one, or that the stream is not the one that the consumer has read so far. Follow the hint. \
         `waljet consumers --database URL` lists the consumers in a database.",
    ),
    (
        CONSUMER_IN_USE,
        "The command was rejected because the consumer or event type is still in use. Usually workers are \
         still running for it, and would recreate it after the removal. A worker that was killed counts as running \
         for 10 s. The other cause is an unfinished backfill of the type. Stop the workers, or deploy them without \
         the handler, or wait for the backfill to finish. Then repeat the command.",
    ),
    (
        NO_GAP,
        "The consumer has no gap (range of missing events) to accept, so nothing was changed. Either no dispatcher has \
         stopped at a gap of this consumer, or the gap has already been accepted. If `waljet consumers` still shows a \
         gap, start the dispatcher and a worker, then repeat the command.",
    ),
    (
        NOT_CONFIRMED,
        "`waljet consumers pause`, `resume` or `skip` stored the change, but the running dispatcher did not confirm it \
         in time, so workers may still get the events. Usually the dispatcher is waiting for a server. Check \
         the dispatcher's log. Then repeat the command, which is safe.",
    ),
    (
        CONSUMER_HANDLER,
        "A consumer's handler failed for this event, or for an earlier event of the same aggregate. The cause is \
         usually a bug in the handler or bad data in the event. Run `waljet dead-letters show NUMBER --consumer NAME` \
         to see the handler's error. Fix the service or edit the event, then retry the event. If you do not need the \
         event, discard it.",
    ),
    (
        DEV,
        "`waljet dev` could not use its `.waljet` directory or the nats-server that it starts, could not start your \
         command, or could not finish a reset. A common cause is a second `waljet dev` that uses the same database. \
         Stop that process, and check the server log in `.waljet/nats-server.log`. To use your own NATS server, set \
         `NATS_URL`. On your own server, a reset removes only a stream that `waljet dev` has created.",
    ),
    (
        SERVE,
        "`waljet serve` could not start your command or use its built-in NATS server, or another command could not \
         reach `waljet serve`. The built-in server starts empty every time, so `waljet serve` rejects settings and \
         installations for which it could not restore all events from PostgreSQL. Other commands report this code if \
         `waljet serve` is not running, or if they need the built-in server and run elsewhere. Follow the hint, or set \
         `NATS_URL` to a NATS server with persistent storage.",
    ),
    (
        TWO_SERVERS,
        "Nothing was deleted, because waljet cannot tell which database you mean. Several `waljet dev` or \
         `waljet serve` processes with different databases are running in this directory, and the command specifies \
         none. Put `DATABASE_URL=URL` before the command.",
    ),
    (
        MAY_BE_COPY,
        "waljet does not process or send events, because the database may be a copy, and a copy would send the \
         original's webhooks again. This happens when the database of `waljet serve` has a different address or \
         `serve.name` than before, or when a database was restored from a dump. If the database is a copy, run \
         `waljet copy --yes`. If it is the original, run `waljet repair --yes --is-original` or \
         `waljet serve --is-original` once, as the hint says. A waiting `waljet serve` then continues by itself; repeat \
         any other command.",
    ),
    (
        DATABASE_IN_USE,
        "`waljet dev`, `reset` or `copy` changed nothing, because the database is in use. Either a process \
         of waljet is connected to the database, or a dump is being restored into it. First check that the URL does \
         not point to your production database. If it points to a copy, stop the processes that use the copy, let \
         the restore finish, and repeat the command.",
    ),
    (
        OTHER_INSTALLATION,
        "`waljet dev` rejected the database, because another installation of waljet has used it. With such a database, \
         it would publish old events, and send them to your customers as webhooks. Usually the URL points to a shared \
         database or a restored dump. Use a database of your own, or, if this one is a copy, run `waljet copy --dev \
         --yes`.",
    ),
    (
        NOT_OF_DEV,
        "`waljet reset` changed nothing. It deletes all events, so it accepts only a database of `waljet dev`. Either \
         another installation has used this database, or `waljet dev` has never run with it. Check `DATABASE_URL`, and \
         run the command in the directory of `waljet dev`. To drop events on a server, use `waljet dead-letters \
         discard` or `waljet consumers skip`.",
    ),
    (
        COPY_STREAM,
        "`waljet copy` changed nothing, because `nats.stream` may be the stream of the original database. Either the \
         copied database has used this stream before, or the stream has already stored messages. Give the copy its own \
         NATS account or its own stream. If the stream is left over from an earlier copy, delete the stream.",
    ),
];

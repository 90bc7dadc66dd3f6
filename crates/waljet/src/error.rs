//! The codes of the faults that the binary itself finds.

use waljet_fault::Code;

/// The admin endpoint's address is in use, or does not belong to this machine.
pub(crate) const ADMIN_LISTEN: Code = Code::halt("admin-listen");
/// An invalid request to the admin endpoint.
pub(crate) const ADMIN_REQUEST: Code = Code::halt("admin-request");
/// An action over HTTP without a valid token.
pub(crate) const ADMIN_TOKEN: Code = Code::halt("admin-token");
/// A bug ended the process.
pub(crate) const PANIC: Code = Code::halt("panic");
/// Writing the result failed.
pub(crate) const OUTPUT: Code = Code::halt("output");

/// A command about dead letters that cannot be done.
pub(crate) const DEAD_LETTER: Code = Code::halt("dead-letter");

/// A command about a consumer of the crate cannot be done.
pub(crate) const CONSUMER: Code = Code::halt("consumer");
/// The reason of the dead letters of a consumer.
pub(crate) const CONSUMER_HANDLER: Code = Code::halt("consumer-handler");

/// The demo did not finish.
pub(crate) const DEMO: Code = Code::halt("demo-failed");

/// All codes of this crate, with what they mean and what to do.
pub(crate) const CODES: &[(Code, &str)] = &[
    (
        DEMO,
        "The demo or its servers could not start, or a step took too long. The cause says which one. With `WALJET_KEEP=1`, the logs of the servers are kept.",
    ),
    (
        ADMIN_LISTEN,
        "waljet cannot listen at `admin.listen`. Another process uses the port, or the address is not one of this machine. Change the key, or set it to \"off\".",
    ),
    (
        ADMIN_REQUEST,
        "The admin endpoint refused a request and did nothing. An action has to be a POST with the content type `application/json`, and a browser can send it only from the status page itself. If `admin.listen` is an address that only this machine reaches, the header `Host` has to name this machine, too. Otherwise a web site could read the status through your browser.",
    ),
    (
        ADMIN_TOKEN,
        "Actions over HTTP need a token in the header `Authorization: Bearer`. Set `admin.token_file` or `admin.token`, restart the relay, and send that token. `waljet dead-letters` does the same without a token, if you can write to the store of dead letters.",
    ),
    (
        PANIC,
        "waljet ended because of a bug. Nothing is lost: PostgreSQL sends again what was not confirmed. Report the line with its `location`. With the environment variable `RUST_BACKTRACE=1`, it says more.",
    ),
    (OUTPUT, "The result could not be written to standard output. The cause says why. Usually the disk is full."),
    (
        DEAD_LETTER,
        "A command about dead letters cannot be done as you typed it. There is no dead letter with that number, its state does not allow it, or the command does not say which ones or what to change. Nothing was changed.",
    ),
    (
        CONSUMER,
        "A command about a consumer of the crate `waljet-consumer` cannot be done, and nothing was changed. No database has a consumer of that name, several have one, or the stream is not the one that it has read. `waljet consumers --database URL` lists the consumers of a database.",
    ),
    (
        CONSUMER_HANDLER,
        "The handler of a consumer has failed for this event, or for an earlier one of its aggregate. `waljet dead-letters show NUMBER --consumer NAME` prints the handler's error. Fix the service or edit the event, then retry it; or discard it.",
    ),
];

/// Returns the codes of all crates, by the sections of their page.
pub(crate) fn codes() -> [(&'static str, Vec<(Code, &'static str)>); 5] {
    let commands = [
        waljet_config::error::CODES,
        waljet_job::error::CODES,
        CODES,
        waljet_relay::error::CODES,
        waljet_verify::error::CODES,
        waljet_consumer_test::error::CODES,
    ];
    [
        ("Configuration and commands", commands.concat()),
        ("PostgreSQL", waljet_postgres::CODES.to_vec()),
        ("NATS", waljet_jetstream::CODES.to_vec()),
        ("Delivery", waljet_pipeline::error::CODES.to_vec()),
        ("Webhooks", waljet_deliver::error::CODES.to_vec()),
    ]
}

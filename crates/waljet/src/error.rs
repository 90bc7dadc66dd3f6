//! The error codes that this crate raises, and the combined list of all crates' codes for the reference page.

use waljet_fault::Code;

/// A bug ended the process.
pub(crate) const PANIC: Code = Code::halt("panic");
/// Writing the result failed.
pub(crate) const OUTPUT: Code = Code::halt("output");

/// The demo did not finish.
pub(crate) const DEMO: Code = Code::halt("demo-failed");

/// All codes of this crate, with what they mean and what to do.
pub(crate) const CODES: &[(Code, &str)] = &[
    (
        DEMO,
        "The demo did not finish. Either the demo or its servers could not start, or a step timed out. The `cause:` \
         line says what failed. To keep the server logs, run the demo with the environment variable `WALJET_KEEP=1`.",
    ),
    (
        PANIC,
        "The process crashed because of a bug in waljet. No events are lost: after a restart, PostgreSQL resends every \
         event that the relay had not confirmed. Restart the process, and please report the bug with the log line, \
         including its `location` field. Set the environment variable `RUST_BACKTRACE=1` to log more details.",
    ),
    (
        OUTPUT,
        "The command could not write its result to standard output. Usually the disk is full. Fix the problem that \
         the `cause:` line describes, and run the command again.",
    ),
];

/// Returns the codes of all crates, grouped by their section of the errors page.
pub(crate) fn codes() -> [(&'static str, Vec<(Code, &'static str)>); 6] {
    let commands = [
        waljet_config::error::CODES,
        waljet_job::error::CODES,
        CODES,
        waljet_ops::error::CODES,
        waljet_admin::error::CODES,
        waljet_relay::error::CODES,
        waljet_verify::error::CODES,
        waljet_consumer_test::error::CODES,
    ];
    [
        ("Configuration and commands", commands.concat()),
        ("PostgreSQL", waljet_postgres::CODES.to_vec()),
        ("NATS", waljet_jetstream::CODES.to_vec()),
        ("Delivery", waljet_pipeline::error::CODES.to_vec()),
        ("Workers", [waljet_dispatch::error::CODES, waljet_dispatch::error::OF_CONSUMERS].concat()),
        ("Webhooks", waljet_deliver::error::CODES.to_vec()),
    ]
}

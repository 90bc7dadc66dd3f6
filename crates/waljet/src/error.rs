//! The codes of the faults that the binary itself finds.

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
        "The demo or its servers could not start, or a step of the demo took too long. The line `cause:` says what \
         failed. To keep the logs of the servers, run the demo with the environment variable `WALJET_KEEP=1`.",
    ),
    (
        PANIC,
        "waljet ended because of a bug. Nothing is lost: PostgreSQL sends all events again that the relay had not \
         confirmed. Please report the bug with the line of the log, including its field `location`. With the \
         environment variable `RUST_BACKTRACE=1`, the log has more details.",
    ),
    (OUTPUT, "The result could not be written to standard output. The cause says why. Usually the disk is full."),
];

/// Returns the codes of all crates, by the sections of their page.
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

//! The codes of the faults that the binary itself finds.

use waljet_fault::{Action, Code, Fault};

/// A configuration file that is not there or cannot be read.
pub(crate) const CONFIG_FILE: Code = Code::halt("config-file");
/// A configuration file that is not TOML.
pub(crate) const CONFIG_SYNTAX: Code = Code::halt("config-syntax");
/// A key that does not exist.
pub(crate) const CONFIG_UNKNOWN_KEY: Code = Code::halt("config-unknown-key");
/// A value that the key does not allow.
pub(crate) const CONFIG_VALUE: Code = Code::halt("config-value");
/// A key without which nothing can start.
pub(crate) const CONFIG_MISSING: Code = Code::halt("config-missing");
/// Two keys that exclude each other.
pub(crate) const CONFIG_CONFLICT: Code = Code::halt("config-conflict");
/// The file that a secret is read from.
pub(crate) const SECRET_FILE: Code = Code::halt("secret-file");
/// The admin endpoint's address is in use, or does not belong to this machine.
pub(crate) const ADMIN_LISTEN: Code = Code::halt("admin-listen");
/// An invalid request to the admin endpoint.
pub(crate) const ADMIN_REQUEST: Code = Code::halt("admin-request");
/// An action over HTTP without a valid token.
pub(crate) const ADMIN_TOKEN: Code = Code::halt("admin-token");
/// The process could not set itself up.
pub(crate) const START: Code = Code::halt("start");
/// A bug ended the process.
pub(crate) const PANIC: Code = Code::halt("panic");
/// Writing the result failed.
pub(crate) const OUTPUT: Code = Code::halt("output");
/// A command that loses data, or publishes again, was not confirmed.
pub(crate) const CONFIRMATION: Code = Code::halt("confirmation-missing");
/// A second signal ended the relay.
pub(crate) const ABORTED: Code = Code::halt("aborted");

/// A replay that is not possible as requested.
pub(crate) const REPLAY: Code = Code::halt("replay");
/// The outbox cannot be cleaned up now.
pub(crate) const RETENTION: Code = Code::halt("retention");
/// The outbox and the stream cannot be compared.
pub(crate) const VERIFY: Code = Code::halt("verify");

/// A command about dead letters that cannot be done.
pub(crate) const DEAD_LETTER: Code = Code::halt("dead-letter");

/// A command about a consumer of the crate cannot be done.
pub(crate) const CONSUMER: Code = Code::halt("consumer");
/// The reason of the dead letters of a consumer.
pub(crate) const CONSUMER_HANDLER: Code = Code::halt("consumer-handler");
/// A consumer cannot be tested.
pub(crate) const CONSUMER_TEST: Code = Code::halt("consumer-test");

/// Traces do not get to their collector.
pub(crate) const TRACE_EXPORT: Code = Code::retry("trace-export");

/// The demo did not finish.
pub(crate) const DEMO: Code = Code::halt("demo-failed");

/// All codes of this crate, with what they mean and what to do.
pub(crate) const CODES: &[(Code, &str)] = &[
    (
        DEMO,
        "The demo or its servers could not start, or a step took too long. The cause says which one. With `WALJET_KEEP=1`, the logs of the servers are kept.",
    ),
    (
        CONFIG_FILE,
        "The configuration file does not exist or cannot be read. Name another one with `--config`, or set everything with environment variables and use no file.",
    ),
    (
        CONFIG_SYNTAX,
        "The configuration file is not valid TOML. The message names line and column. Often a quote or a bracket is missing.",
    ),
    (
        CONFIG_UNKNOWN_KEY,
        "waljet does not know a key in the file, or an environment variable that begins with `WALJET_`. It refuses it, because otherwise a misspelled key would have no effect and nobody would notice. `waljet config reference` lists all keys.",
    ),
    (
        CONFIG_VALUE,
        "A value does not fit its key. The message says what the key accepts, what was found, and where it came from.",
    ),
    (
        CONFIG_MISSING,
        "A key that has no default is not set. Set it in the file, or with the environment variable that the hint names.",
    ),
    (
        CONFIG_CONFLICT,
        "Two keys exclude each other, or one needs the other. Remove or add the key that the message names.",
    ),
    (
        SECRET_FILE,
        "A file with a secret does not exist, cannot be read, is empty, or is not a text. Check its path, and whether the user that runs waljet may read it.",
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
        START,
        "The process could not start its runtime, its signal handlers or its log. The cause says which call failed. Usually a limit of the operating system was reached.",
    ),
    (
        PANIC,
        "waljet ended because of a bug. Nothing is lost: PostgreSQL sends again what was not confirmed. Report the line with its `location`. With the environment variable `RUST_BACKTRACE=1`, it says more.",
    ),
    (OUTPUT, "The result could not be written to standard output. The cause says why. Usually the disk is full."),
    (
        CONFIRMATION,
        "The command would lose data, or publish events again, so it has only shown what it would do. Read the range and the count that it printed, and add `--yes` to do it.",
    ),
    (
        DEAD_LETTER,
        "A command about dead letters cannot be done as you typed it. There is no dead letter with that number, its state does not allow it, or the command does not say which ones or what to change. Nothing was changed.",
    ),
    (
        RETENTION,
        "`waljet retention` cannot do anything now. Either a relay cleans up by itself, or it is not known which \
         rows are stored. The hint says what helps.",
    ),
    (
        VERIFY,
        "`waljet verify` could not compare the events; this says nothing about whether they are correct. The message names the cause: a wrong time span, a file or a schema that cannot be read, a stream that removes consumed messages, or no space for the temporary file.",
    ),
    (
        REPLAY,
        "A replay cannot be done as you asked, and nothing was published. The message says why. The table has no LSN, so ranges of positions need the WAL. The name of a run has at most 64 letters, digits, `-`, `_` and `.`. A template of subjects begins with fixed text. A relay in mode `chain` or `atomic` needs its stream for itself, so stop it first, or replay to another stream.",
    ),
    (
        CONSUMER,
        "A command about a consumer of the crate `waljet-consumer` cannot be done, and nothing was changed. No database has a consumer of that name, several have one, or the stream is not the one that it has read. `waljet consumers --database URL` lists the consumers of a database.",
    ),
    (
        CONSUMER_HANDLER,
        "The handler of a consumer has failed for this event, or for an earlier one of its aggregate. `waljet dead-letters show NUMBER --consumer NAME` prints the handler's error. Fix the service or edit the event, then retry it; or discard it.",
    ),
    (
        CONSUMER_TEST,
        "`waljet test-consumer` could not test the consumer; this says nothing about whether it is right. The message names what is missing: \
         usually the program did not start, ended by itself, or does not read the stream that the variable `NATS_STREAM` names.",
    ),
    (
        TRACE_EXPORT,
        "Some or all traces do not reach the collector at `tracing.endpoint`. Events do not wait for it. Spans wait in a short queue until the collector answers. Once the queue is full, waljet drops spans and counts them in `waljet_trace_spans_total{outcome=\"dropped\"}`. The log says this once, and again when it is over.",
    ),
    (
        ABORTED,
        "A second signal ended the relay before all events that it had received were acknowledged. Nothing is lost: the next start finds out which of them are stored, and sends the others again.",
    ),
];

/// A fault that needs a change by a person before the process can start.
pub(crate) fn halt(code: Code, message: impl Into<String>) -> Fault {
    Fault::acting(code, Action::Halt, message)
}

/// Returns the codes of all crates.
pub(crate) fn codes() -> [(&'static str, &'static [(Code, &'static str)]); 5] {
    [
        ("Configuration and commands", CODES),
        ("PostgreSQL", waljet_postgres::CODES),
        ("NATS", waljet_jetstream::CODES),
        ("Delivery", waljet_pipeline::error::CODES),
        ("Webhooks", waljet_deliver::error::CODES),
    ]
}

//! The error codes of this crate, and their explanations.

use waljet_fault::Code;
pub use waljet_pipeline::error::RETENTION;

/// A replay that is not possible as requested.
pub const REPLAY: Code = Code::halt("replay");
/// Another relay publishes the same table to the same stream.
pub const SECOND_RELAY: Code = Code::halt("second-relay");
/// Traces are not reaching the collector.
pub(crate) const TRACE_EXPORT: Code = Code::retry("trace-export");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        REPLAY,
        "`waljet replay` rejected the request, and nothing was published. Usually the request breaks one of these \
         rules, and the message says which. A range of LSNs can be read only from the journal (the relay's record of \
         published events) or the WAL, because the outbox table has no LSNs. The name in `--run` has at most 64 \
         characters: letters, digits, `-`, `_` and `.`. The template in `--subject` must begin with fixed text. A \
         relay whose `publisher.mode` is `chain` or `atomic` must be the only publisher of its stream. \
         Correct the arguments and run the command again. If a running relay is \
         the cause, stop it first, or replay to another stream.",
    ),
    (
        RETENTION,
        "`waljet retention` cannot delete old outbox rows at the moment. Either a running relay is already doing the \
         cleanup, or waljet cannot confirm which rows are stored in the stream of each relay that reads the table. If a relay is running, leave the \
         cleanup to it. Otherwise follow the hint, and run the command again.",
    ),
    (
        SECOND_RELAY,
        "A relay with another `postgres.slot` already publishes this table to this stream. A second one would store \
         the events out of order, and some of them twice. A standby needs the same configuration as the active relay, \
         including its slot. A relay for another stream needs its own `nats.stream`. To give a relay another slot, \
         stop it and drop its old slot first.",
    ),
    (
        TRACE_EXPORT,
        "Some or all traces are not reaching the collector at `tracing.endpoint`. Events are not delayed. Spans wait \
         in a short queue, and when it is full, waljet drops them and counts them in \
         `waljet_trace_spans_total{outcome=\"dropped\"}`. Usually the collector is down or too slow, or it rejects the \
         requests. Check that `tracing.endpoint` accepts OTLP over HTTP and that `tracing.headers` is correct, or \
         sample fewer traces. The log has one line when the problem begins, and one when it ends.",
    ),
];

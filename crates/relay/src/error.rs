//! The codes of the faults that this crate finds.

use waljet_fault::Code;
pub use waljet_pipeline::error::RETENTION;

/// A replay that is not possible as requested.
pub const REPLAY: Code = Code::halt("replay");
/// Traces do not get to their collector.
pub const TRACE_EXPORT: Code = Code::retry("trace-export");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        REPLAY,
        "A replay cannot be done as you asked, and nothing was published. The message says why. The table has no LSN, \
         so ranges of positions need the WAL. The name of a run has at most 64 letters, digits, `-`, `_` and `.`. A \
         template of subjects begins with fixed text. A relay in mode `chain` or `atomic` needs its stream for itself, \
         so stop it first, or replay to another stream.",
    ),
    (
        RETENTION,
        "`waljet retention` cannot do anything now. Either a relay cleans up by itself, or it is not known which \
         rows are stored. The hint says what helps.",
    ),
    (
        TRACE_EXPORT,
        "Some or all traces do not reach the collector at `tracing.endpoint`. Events do not wait for it. Spans wait in \
         a short queue until the collector answers. Once the queue is full, waljet drops spans and counts them in \
         `waljet_trace_spans_total{outcome=\"dropped\"}`. The log says this once, and again when it is over.",
    ),
];

//! The scheduling logic of the deliverer: which event is sent to which target (webhook endpoint), and when. It consists
//! of state machines without I/O and without a clock (sans-I/O).
//!
//! ```text
//! stream ── on_page, on_scan_page ──► backlog ──► lanes ── start ──► request ── result ──► circuit breaker, lanes
//!                                        └──────────┴───── changes ──► database
//! ```
//!
//! For each target, an event is in one of three places:
//!
//! 1. In the `backlog`: the target has not started on it. The first events are in memory, the others only in the
//!    stream. The database has one position for all of them, so an outage needs only bounded memory and rows.
//! 2. In a lane (the FIFO queue of its aggregate): it is being sent, waits for a retry, waits for an earlier event, or
//!    is a dead letter. It has a row.
//! 3. Nowhere: it was delivered.
//!
//! An event that is resent takes the same path through the `repeats`, where no other event waits for it.
//!
//! `circuit_breaker` decides whether a target is up, and `retry` when an event becomes a dead letter. `rate_limiter`
//! and `concurrency` adapt to how much a target can handle, and `permits` decides which target is next. The simulation
//! runs all of them.

mod backlog;
mod circuit_breaker;
mod concurrency;
mod lanes;
mod outcome;
mod permits;
mod policy;
mod rate_limiter;
mod repeats;
mod retry;
mod scheduler;
#[cfg(test)]
mod simulation;
mod tail;
mod target;
mod time;

pub(crate) use backlog::{Arrival, Matched, Summary};
pub(crate) use lanes::EventRecord;
pub use outcome::{FailureReason, PauseCause};
pub(crate) use outcome::{Notice, RequestFailure, RequestOutcome};
pub(crate) use policy::Policy;
pub use policy::{AfterDeadLetter, DeliveryLimits, Ordering};
pub(crate) use scheduler::{Handover, Instruction, Scheduler, UnsavedChanges};
pub(crate) use target::{ScheduledRequest, TargetRecord};
pub use time::Time;

/// The sequence of a message in the stream. A dead letter of a stream that was replaced has a negative one.
pub(crate) type Sequence = i64;

/// The id of a target. It is never reused.
pub(crate) type TargetId = i64;

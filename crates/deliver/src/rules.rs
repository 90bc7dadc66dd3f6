//! Which event is sent to which target and when, without servers and without a clock.
//!
//! ```text
//! stream ── read, scanned ──► backlog ──► lanes ── start ──► request ── finished ──► health, lanes
//!                                └──────────┴───── changes ──► database
//! ```
//!
//! For each target, an event is in one of three places:
//!
//! 1. In the `backlog`: it was not looked at yet. The first ones are in memory, the others only in the stream. The
//!    database has one position for all of them, so the memory and the rows of an outage are limited.
//! 2. In a lane: it is being sent, waits for its next try, waits for an earlier event of its aggregate, or is a dead
//!    letter. It has a row.
//! 3. Nowhere: it was delivered.
//!
//! An event that is sent again goes the same way among the `repeats`, where no other event waits for it.
//!
//! `health` decides whether a target is up, and `tries` when an event is a dead letter. `pace` and `concurrency` find
//! out how much a target takes, and `permits` which one is next. The simulation runs all of it.

mod backlog;
mod concurrency;
mod health;
mod lanes;
mod outcome;
mod pace;
mod permits;
mod policy;
mod repeats;
mod scheduler;
#[cfg(test)]
mod simulation;
mod tail;
mod target;
mod time;
mod tries;

pub(crate) use backlog::{Arrival, Matched, Summary};
pub(crate) use lanes::EventRecord;
pub(crate) use outcome::{Failure, Notice, Outcome};
pub use outcome::{PauseCause, Reason};
pub(crate) use policy::Policy;
pub use policy::{AfterDeadLetter, Limits, Ordering};
pub(crate) use scheduler::{Changes, Handover, Instruction, Scheduler};
pub(crate) use target::{Request, TargetRecord};
pub use time::Time;

/// The sequence of a message in the stream. A dead letter of a stream that was replaced has a negative one.
pub(crate) type Sequence = i64;

/// The number of a target. It is never used for another one.
pub(crate) type TargetId = i64;

//! The operations behind waljet's commands and admin routes. Each takes a typed request, and returns a typed report in
//! an [`OperationOutcome`].
//!
//! Commands and HTTP routes call the same functions, so this crate must not print, parse flags or handle HTTP. A report
//! serializes to the JSON that scripts rely on. Long operations show their progress through a
//! [`Reporter`](waljet_job::Reporter).

#![forbid(unsafe_code)]

pub mod admission;
mod cache;
pub mod check;
pub mod consumers;
pub mod copy;
pub mod dead_letters;
pub mod detect;
pub mod dev_locks;
pub mod durable;
pub mod error;
mod history;
pub mod init;
mod json;
mod loss;
pub mod metrics;
pub mod nats_permissions;
mod outcome;
pub mod overview;
mod part_status;
mod problem;
pub mod problem_counts;
mod proposed_columns;
mod redaction;
pub mod repair;
pub mod replay;
pub mod retention;
pub mod route;
pub mod runner;
pub mod running_relay;
pub mod schema;
pub mod seek;
pub mod served;
pub mod servers;
pub mod slot;
pub mod status;
mod streams;
pub mod tail;
pub mod targets;
pub mod timers;
pub mod trace;
mod type_filter;
pub mod wait;
pub mod webhooks;

use std::time::Duration;

use waljet_event::Timestamp;

pub use json::{ExactJson, json_text};
pub use outcome::{Caller, Effect, Operation, OperationOutcome};
pub use part_status::PartStatus;
pub use redaction::Redaction;
pub use type_filter::HOW_TO_ASK;

/// The log target under which the dispatcher and the deliverer report each result at debug level, for `waljet dev`.
pub const RESULTS: &str = "waljet_results";

/// The safety margin of a search by time. The timestamps of a row, its commit and its message differ, and clocks can be
/// adjusted.
const MARGIN: Duration = Duration::from_secs(60);

/// Returns `time` minus [`MARGIN`]: the start of a search for the events of that time.
fn earlier(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(MARGIN.as_micros()).unwrap_or(0)))
}

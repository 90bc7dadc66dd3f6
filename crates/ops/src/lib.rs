//! What operators can do, as functions: each takes a typed request, and returns a typed report in an [`Outcome`].
//!
//! Commands and routes call the same functions. So this crate must not print, and knows neither flags nor HTTP.
//! A report serializes to the JSON that scripts rely on. Long work shows its progress through a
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
pub use outcome::{Caller, Effect, Operation, Outcome};
pub use part_status::PartStatus;
pub use problem::counted;
pub use redaction::Redaction;
pub use type_filter::HOW_TO_ASK;

/// The target of the debug lines with which dispatcher and deliverer report each result. `waljet dev` shows them.
pub const RESULTS: &str = "waljet_results";

/// How much earlier than a known time a search starts. The time in a row, that of its commit and that of its message
/// differ, and clocks can be adjusted.
const MARGIN: Duration = Duration::from_secs(60);

/// Returns where a search for the events of this time starts.
fn earlier(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(MARGIN.as_micros()).unwrap_or(0)))
}

//! What operators can do, as functions: each takes a typed request, and returns a typed report in an [`Outcome`].
//!
//! Commands and routes call the same functions. So this crate must not print, and knows neither flags nor HTTP.
//! A report serializes to the JSON that scripts rely on. Long work shows its progress through a
//! [`Reporter`](waljet_job::Reporter).

#![forbid(unsafe_code)]

pub mod check;
pub mod consumers;
pub mod dead_letters;
pub mod deliverer;
pub mod dev;
mod dispatcher;
pub mod durable;
pub mod error;
mod health;
pub mod init;
mod json;
mod metrics;
mod outcome;
pub mod overview;
pub mod process;
pub mod replay;
pub mod retention;
pub mod route;
pub mod schema;
pub mod seek;
pub mod slot;
pub mod status;
pub mod tail;
pub mod targets;
pub mod trace;

pub use json::json_text;
pub use outcome::{Caller, Effect, Operation, Outcome};

/// The target of the debug lines with which dispatcher and deliverer report each result. [`dev`] shows them.
pub const RESULTS: &str = "waljet_results";

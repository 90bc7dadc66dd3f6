//! What every job needs from the process that runs it, be it the relay or one command: the clock, the request to stop,
//! a way to show progress, and a way to fail.
//!
//! This crate must not know terminals, signals or servers, so that a job runs the same for a command and for a route.

#![forbid(unsafe_code)]

mod clock;
pub mod error;
mod failure;
mod progress;
mod shutdown;
pub mod units;

use std::pin::Pin;

pub use clock::now;
pub use failure::{Exit, Failure, halt};
pub use progress::{Progress, Reporter, Silent};
pub use shutdown::{Phase, Shutdown, Trigger};

/// A job that has not begun yet.
///
/// An `async fn` is compiled again in each crate that polls it. A plain function that returns this is compiled once.
pub type Job<'a, T, E = Failure> = Pin<Box<dyn Future<Output = Result<T, E>> + 'a>>;

//! The running relay: source, pipeline and sink put together, and the tasks around them.
//!
//! This crate must not print, serve HTTP, read the configuration or know webhooks.

#![forbid(unsafe_code)]

/// Calls the same method of whichever store or source an enum has. Their traits have `async` methods without boxes, so
/// they cannot be trait objects.
macro_rules! forward {
    ($value:expr, [$($variant:ident),+], $inner:ident => $call:expr) => {
        match $value {
            $(Self::$variant($inner, ..) => $call,)+
        }
    };
}

pub mod assemble;
mod boundary;
mod broker;
pub mod catch_up;
pub mod checkpoint;
pub mod dead_letters;
pub mod drive;
pub mod durables;
pub mod error;
pub mod existing_slot;
pub mod gap;
pub mod journal;
pub mod make_way;
mod metrics;
pub mod new_slot;
mod options;
pub mod preflight;
pub mod process_state;
pub mod readers;
pub mod replay;
pub mod retention;
pub mod service;
pub mod source;
pub mod spans;
mod standby;
pub mod takeover;
mod timers;

pub use options::{
    CheckpointOptions, CheckpointStore, DeadLetterStore, RelayOptions, Retention, RetentionMode, TimerMode,
    TracingOptions,
};
pub use standby::is_outage;

/// Like a [`Job`](waljet_job::Job), it is compiled once, in this crate. Any thread may run it.
pub type Call<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Boxes a call that does not run for each event. Its code is then generated once, beside this function, and not again
/// with each future that awaits it.
#[inline(never)]
fn boxed<'a, F: Future + Send + 'a>(call: F) -> Call<'a, F::Output> {
    Box::pin(call)
}

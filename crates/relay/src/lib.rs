//! The running relay: wires the source, the pipeline and the sink together, and runs the tasks around them (recovery,
//! replay, outbox cleanup, timers and traces).
//!
//! This crate must not print, serve HTTP, read the configuration or know webhooks.

#![forbid(unsafe_code)]

/// Static dispatch: calls the same method on whichever store or source an enum holds. Their traits have unboxed `async`
/// methods, so they cannot be trait objects.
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
pub mod commit_point;
pub mod coverage;
pub mod dead_letters;
pub mod drive;
pub mod durables;
pub mod error;
pub mod existing_slot;
mod failed_copies;
mod fault_summary;
mod first_rows;
pub mod journal;
mod live_tables;
mod metrics;
pub mod new_slot;
pub mod observe;
mod options;
pub mod patterns;
pub mod preflight;
pub mod process_state;
pub mod readers;
mod readiness;
pub mod replay;
mod replay_handshake;
pub mod retention;
pub mod second_relay;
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

/// A boxed `Send` future. Like a [`Job`](waljet_job::Job), its code is compiled once, in this crate.
pub type Call<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Boxes a future that is not on the per-event path. Its code is then generated once, here, instead of being inlined
/// into every future that awaits it.
#[inline(never)]
fn boxed<'a, F: Future + Send + 'a>(call: F) -> Call<'a, F::Output> {
    Box::pin(call)
}

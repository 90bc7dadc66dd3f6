//! Starts, monitors and stops the parts of a process: the relay (outbox to stream), the dispatcher (stream to workers)
//! and the deliverer (stream to webhooks).
//!
//! 1. [`run`], [`dev`] or [`serve`] builds a `plan`, which also says how to set up and monitor the database.
//! 2. The `supervisor` executes the plan. The state machine in `state` decides what comes next, without any I/O.
//! 3. The supervisor starts `nats`, the `parts`, and the `probes`, which report on the [`process`].
//!
//! It is a crate of its own, so that no operation of `waljet-ops` can start a part or another process.

#![forbid(unsafe_code)]

pub mod deliverer;
pub mod dev;
mod dispatcher;
mod health;
mod machine;
mod nats;
mod parts;
mod plan;
mod probes;
pub mod process;
pub mod repair;
mod role;
pub mod run;
pub mod serve;
#[cfg(test)]
mod simulation;
mod standby;
mod state;
mod supervisor;

pub use plan::AtGap;
pub use role::Role;

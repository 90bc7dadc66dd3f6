//! Starts, watches and stops the parts of a process.
//!
//! 1. [`servers`] waits until it is known which database and which NATS server the process has.
//! 2. [`run`], [`dev`] or [`serve`] fills a `plan`, and says how its database is set up and watched.
//! 3. The one `supervisor` runs that plan. Its `state` decides what comes next, without any I/O.
//! 4. It starts `nats`, the `parts`, and the `probes`, which show the [`process`].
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
pub mod servers;
#[cfg(test)]
mod simulation;
mod standby;
mod state;
mod supervisor;

pub use plan::AtGap;
pub use role::Role;

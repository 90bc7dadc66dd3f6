//! Starts, watches and stops the parts of a process.
//!
//! It is a crate of its own, so that no operation of `waljet-ops` can start a part or another process.

#![forbid(unsafe_code)]

pub mod deliverer;
pub mod dev;
mod dispatcher;
mod health;
mod machine;
pub mod process;
pub mod serve;
pub mod servers;

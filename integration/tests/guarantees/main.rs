//! Each guarantee on real servers. Plain `./test` runs these tests, so they are a small program of their own.

#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test reports by panicking and printing")]

#[path = "../common/mod.rs"]
mod common;

mod atomic;
mod confirmations;
mod dead_letters;
mod delivery;
mod faults;
mod fence;
mod first_event;
mod first_time;
mod memory;
mod modes;
mod other_readers;
mod permissions;
mod replay;
mod soak;
mod streaming;
mod timers;
mod transactions;
mod visibility;
mod webhooks;
mod workers;

//! The crate `waljet-consumer` on real servers. What can be tested without them is in the simulation of `crates/dispatch`.

mod cleanup;
mod commands;
mod drivers;
mod failures;
mod filters;
mod gaps;
mod handlers;
mod monitoring;
mod processes;
mod reading;
mod settings;
mod tables;
mod world;

pub(crate) use monitoring::watched;

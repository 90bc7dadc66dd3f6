//! A deterministic simulation, which runs the rules with an in-memory stream, database and endpoints.
//!
//! `WALJET_SIM_SEEDS` sets the number of random runs, and `WALJET_SEED` repeats one.

mod broken;
mod cases;
mod overload;
mod random;
mod refusals;
mod repeats;
mod world;

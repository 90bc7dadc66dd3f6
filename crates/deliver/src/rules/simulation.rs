//! Runs the rules with a stream, a database and endpoints that exist only in memory.
//!
//! `WALJET_SIM_SEEDS` sets the number of random runs, and `WALJET_SEED` repeats one.

mod broken;
mod cases;
mod overload;
mod random;
mod refusals;
mod repeats;
mod world;

//! The library: what a Rust service calls, and all that runs its handlers.
//!
//! A service sets up a [`consumer`], which gets its events in one of two ways. With [`local`], this process runs the
//! [engine](waljet_engine) and reads the stream itself. As a [`worker`], it asks a dispatcher for
//! each [`task`]. Either way, an event arrives in [`events`] as a [`delivery`]. The [`driver`] of the database opens a
//! transaction for it, with a [`claim`] and a [`guard`]. [`process`] runs its [`body`] with a time limit, and
//! [`failure`] says whose fault an error is.
//!
//! Only this folder may name methods of the crate in its [`hints`]. The engine also runs for workers in other
//! languages.

mod backtrace;
mod body;
mod claim;
pub(crate) mod consumer;
pub(crate) mod delivery;
pub(crate) mod driver;
pub(crate) mod events;
pub(crate) mod failure;
mod guard;
mod hints;
mod local;
pub(crate) mod nats;
mod process;
mod revocation;
mod task;
mod tls;
mod worker;

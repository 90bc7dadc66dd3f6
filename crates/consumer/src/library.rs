//! The API that a Rust service calls, and the code that runs its handlers.
//!
//! A service sets up a [`consumer`], which gets its events in one of two ways. With [`local`], this process runs the
//! [engine](waljet_engine) and reads the stream itself. As a [`worker`], it asks a dispatcher for each [`task`].
//! Either way, an event arrives in [`events`] as a [`delivery`]. The [`driver`] of the database opens a transaction for
//! it, with a [`claim`] (the record that the event is done) and a [`commit_guard`] (which keeps the handler from
//! committing). [`process`] runs the transaction's [`body`] with a timeout, and [`failure`] classifies errors.
//!
//! Only this module may name the crate's methods in its [`hints`]. The engine also runs for workers in other
//! languages.

mod backtrace;
mod body;
mod claim;
mod commit_guard;
pub(crate) mod consumer;
pub(crate) mod delivery;
pub(crate) mod driver;
pub(crate) mod events;
pub(crate) mod failure;
mod hints;
mod local;
pub(crate) mod nats;
mod process;
mod revocation;
mod task;
mod tls;
mod worker;

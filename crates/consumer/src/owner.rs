//! The engine: what the one process does that owns a consumer. It runs in a service that reads the stream itself
//! ([`library`](crate::library)), and in `waljet dispatch` ([`dispatcher`](crate::dispatcher)). It uses neither of
//! them.
//!
//! The caller describes the consumer as a [`service`]. The [`engine`] stands by until it gets the [`ownership`], and
//! checks that the stream continues at the stored position. Then a [`session`] reads the stream, asks the [`rules`]
//! which event may start, and gives that event to the caller's [`outlet`]: local handlers, or remote workers. The
//! [`keeper`] runs the statements of [`database`] on a connection of its own. If a person has to act, the caller
//! supplies the [`hints`].

pub(crate) mod database;
pub(crate) mod engine;
pub(crate) mod hints;
pub(crate) mod keeper;
pub(crate) mod outlet;
pub(crate) mod ownership;
pub(crate) mod rules;
pub(crate) mod service;
pub(crate) mod session;

//! Services must not use this crate: it may change in any version. They use `waljet-consumer`.
//!
//! It is the engine: what the one process does that owns a consumer. It runs in two places, and must see neither:
//!
//! ```text
//! a Rust service:    stream ──► [ engine ──► waljet-consumer ──► handler ]
//! waljet dispatch:   stream ──► [ engine ──► waljet-dispatch ] ── protocol ──► [ worker ──► handler ]
//! ```
//!
//! The caller describes the consumer as a [`service`]. In its [`lifecycle`], it stands by until it gets the
//! [`ownership`], and checks that the stream continues at the stored position. Then a session reads the stream, asks the
//! [`rules`] which event may start, and gives that event to the caller's [`outlet`]: local handlers, or remote workers.
//! The [`keeper`] runs the statements of [`database`] on a connection of its own, through the driver behind [`sql`]. If a
//! person has to act, the caller supplies the [`hints`]. A process with many consumers saves heartbeats by a common
//! [`renewal`] of their leases.
//!
//! Both callers also share the [`protocol`] of workers, the [`error`] codes, and [`ticks`].

#![forbid(unsafe_code)]

pub mod database;
pub mod error;
pub mod hints;
pub mod keeper;
pub mod lifecycle;
pub mod outlet;
pub mod ownership;
pub mod protocol;
pub mod renewal;
pub mod rules;
pub mod service;
mod session;
pub mod sql;
mod ticks;

pub use session::ready;
pub use ticks::ticks;

/// The target of this crate's log lines. Services filter their logs by the name of the crate that they use.
const LOG: &str = "waljet_consumer::owner";

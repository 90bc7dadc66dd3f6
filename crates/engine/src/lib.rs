//! The engine runs the one process that owns a consumer: it reads the stream, keeps the order of each aggregate,
//! retries failures, and stores the position. Services must use `waljet-consumer` instead, because this crate may
//! change in any version.
//!
//! The engine has two callers, and depends on neither:
//!
//! ```text
//! a Rust service:    stream ──► [ engine ──► waljet-consumer ──► handler ]
//! waljet dispatch:   stream ──► [ engine ──► waljet-dispatch ] ── protocol ──► [ worker ──► handler ]
//! ```
//!
//! The caller describes the consumer as a [`service`]. In its [`lifecycle`], the service stands by until it gets the
//! [`ownership`], and checks that the stream continues at the stored position. Then a session reads the stream, asks
//! the [`rules`] which event may start, and passes that event to the caller's [`executor`]: local handlers, or remote
//! workers. The [`db_writer`] runs the statements of [`database`] on a dedicated connection, through the driver behind
//! [`sql`]. If a person has to act, the caller supplies the [`hints`]. A process with many consumers replaces most
//! heartbeats with a batched [`renewal`] of their leases.
//!
//! Both callers also share the [`protocol`] of workers, the [`error`] codes, and [`ticks`].

#![forbid(unsafe_code)]

pub mod database;
pub mod db_writer;
pub mod error;
pub mod executor;
pub mod hints;
pub mod lifecycle;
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

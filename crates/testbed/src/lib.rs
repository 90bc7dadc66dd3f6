//! Private, throw-away PostgreSQL and NATS servers and a faulty proxy, for the demo and the tests.
//!
//! The testbed must not depend on the product. It starts the servers that the product connects to, and causes failures.
//! It runs the relay between them as a program, and sees only what users see.
//!
//! Every server is a child process with its own folder, its own leased port and its own log. It ends together with the
//! process that started it, however that ends, and its folder is removed. As root, the servers run as `postgres` or
//! `nobody`, because PostgreSQL refuses root.
//!
//! The types in the order in which a test uses them:
//!
//! - [`Pair`]: which server binaries to use, from the environment or from what is installed.
//! - [`Postgres`]: a cluster, copied from a cached `initdb` template, that can be stopped, killed,
//!   frozen and started again on the same port.
//! - [`Nats`] and [`NatsCluster`]: the same for nats-server with JetStream, alone or as three.
//! - [`Authority`] and [`Operator`]: sign certificates, and the credentials of NATS users.
//! - [`Proxy`]: a TCP proxy that delays, stalls, cuts, resets or refuses.
//! - [`Pooler`]: PgBouncer in transaction mode.
//! - [`Program`]: any other program, such as the relay.
//! - [`Workload`], [`Comparison`] and [`Rig`]: a service that writes an outbox, the comparison of committed with stored
//!   events, and a setup of all these parts.
//! - [`wait_for`]: waits for a condition, and fails with its name if it does not become true.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! use waljet_testbed::{Nats, NatsOptions, Pair, Postgres, PostgresOptions};
//!
//! let pair = Pair::newest()?;
//! let postgres = Postgres::start(PostgresOptions::new(&pair)).await?;
//! let nats = Nats::start(NatsOptions::new(&pair)).await?;
//! postgres.kill().await?; // as a power cut would
//! postgres.start_again().await?; // on the same port, with the same data
//! # Ok(())
//! # }
//! ```

#![allow(unsafe_code, reason = "servers are started, frozen and killed by system calls that have no safe form")]

mod authority;
mod binaries;
mod comparison;
mod evidence;
mod folder;
mod http;
mod log;
mod nats;
mod pooler;
mod port;
mod postgres;
mod process;
mod program;
mod proxy;
mod receiver;
mod rig;
mod spawn;
mod stream;
mod wait;
mod workload;

pub use authority::{Authority, Validity};
pub use binaries::Pair;
pub use comparison::{Comparison, Copied, committed_ids, copies, stored_ids};
pub use http::{HttpResponse, http_get, http_send};
pub use nats::{JetStream, Nats, NatsCluster, NatsOptions, Operator, addresses};
pub use pooler::Pooler;
pub use port::PortLease;
pub use postgres::{Auth, Durability, Postgres, PostgresOptions};
pub use program::{Program, ProgramOptions};
pub use proxy::{Direction, Mode, Proxy};
pub use receiver::{Received, Receiver, Reply};
pub use rig::{Rig, RigOptions, SLOT};
pub use stream::{STREAM, stored};
pub use wait::wait_for;
pub use workload::{Counters, Workload, WorkloadOptions, connect, large_transaction};

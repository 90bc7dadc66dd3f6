//! What happens to each event, without servers and without a clock.
//!
//! ```text
//! stream ── read ──► Flow ── start ──► handler ── succeeded, failed ──► Flow
//!                     │ ▲
//!            Command  ▼ │  stored, loaded
//!                   database
//! ```
//!
//! - [`Flow`]: which event may start, and which one is stored to be tried later.
//! - [`Window`](window::Window): up to where everything is finished.
//! - [`Recent`](recent::Recent): whether the stream has an event twice.
//! - [`Tries`]: when a failed event is tried again.
//! - [`Lease`]: whether this process still is the owner.
//! - [`gap`]: whether the stream still has what was not read.
//! - [`Origin`]: the same for the time before a consumer's first dispatcher.
//!
//! The dispatcher adds [rules of its own](crate::dispatcher::rules) for workers. The tests in `src/simulation` run all
//! rules with crashes at each step.

mod flow;
mod lane;
mod lease;
mod origin;
mod queues;
mod recent;
mod retry;
mod window;

use std::time::Duration;

pub(crate) use flow::{Command, Flow, Hurry, Limits, NO_HANDLER, Opened, Read, Schedule, Work};
pub(crate) use lane::{Arrived, Item, Loaded, Place, StoredEvent, Waiting};
pub(crate) use lease::{LEASE, Lease};
pub(crate) use origin::Origin;
pub(crate) use queues::{Queue, Spot, Tenant};
pub(crate) use recent::REMEMBERED;
pub(crate) use retry::{Failure, Record, Retries, Setback, Tried, Tries};
pub(crate) use waljet_stream::StreamPosition as Position;
pub(crate) use waljet_stream::gap;

/// Time since the process became the owner.
pub(crate) type Time = Duration;

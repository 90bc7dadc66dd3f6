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
//! - [`Schedule`]: those methods of a flow that cannot finish or discard an event.
//! - `Window`: up to where everything is finished.
//! - `Marks`: what earlier owners have finished after that.
//! - [`Recent`]: whether the stream has an event twice.
//! - [`Tries`]: when a failed event is tried again.
//! - `Lease`: whether this process still is the owner.
//! - [`gap`]: whether the stream still has what was not read.
//! - [`Origin`]: the same for the time before a consumer's first dispatcher.
//!
//! The dispatcher adds rules of its own for workers. The simulation in `waljet-dispatch` runs both with crashes at each
//! step.

mod flow;
mod lane;
mod last_tries;
mod lease;
mod marks;
mod origin;
mod queues;
mod recent;
mod retry;
mod window;

use std::time::Duration;

pub use flow::{Command, EarlyRetry, Flow, Limits, Opened, Read, Schedule, Work};
pub use lane::{Arrived, EventLocation, Item, Loaded, StoredEvent, Waiting};
pub use last_tries::{AttemptCounts, KEPT_TRIES, LONGEST_REASON, LONGEST_STACK, LastTries};
pub(crate) use lease::{LEASE, Lease};
pub(crate) use marks::{ASIDE, is_refill_of};
pub use marks::{IdHash, MovedMark};
pub use origin::Origin;
pub use queues::{Queue, QueuePosition, Tenant};
pub use recent::{REMEMBERED, Recent};
pub(crate) use retry::LONGEST_PAUSE;
pub use retry::{FailedTry, Failure, OnDead, Record, Retries, Tried, Tries};
pub use waljet_stream::StreamPosition as Position;
pub use waljet_stream::gap;

/// Time since the process became the owner.
pub type Time = Duration;

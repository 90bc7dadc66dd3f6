//! The scheduling and retry logic of a consumer, as state machines without I/O and without a clock (sans-I/O). They run
//! in the *owner*, the one process that currently runs the consumer.
//!
//! ```text
//! stream ── accept ──► KeyedScheduler ── start ──► handler ── success, failure ──► KeyedScheduler
//!                           │ ▲
//!           StorageCommand  ▼ │  stored, loaded
//!                         database
//! ```
//!
//! - [`KeyedScheduler`]: which event may start, and which one is stored to be retried later. It also applies
//!   backpressure.
//! - [`SchedulerView`]: the scheduler's methods that cannot finish or discard an event.
//! - `Window`: the low watermark, up to which every message is finished.
//! - `Marks`: the events after the watermark that earlier owners have finished.
//! - [`Recent`]: deduplication of events that the stream contains twice.
//! - `RetryState`: when a failed event is retried.
//! - `LocalLease`: whether this process is still the owner.
//! - [`gap`]: whether the stream still has all unread messages.
//! - [`DeclarationOrigin`]: whether the stream lost messages before a consumer's first dispatcher ran.
//!
//! The dispatcher adds rules of its own for workers. The simulation in `waljet-dispatch` runs both with crashes at each
//! step.

mod attempt_history;
mod keyed_scheduler;
mod lane;
mod lease;
mod marks;
mod origin;
mod queues;
mod recent;
mod retry;
mod window;

use std::time::Duration;

pub use attempt_history::{AttemptCounts, MAX_REASON_CHARS, MAX_STACK_CHARS};
pub(crate) use attempt_history::{AttemptHistory, KEPT_ATTEMPTS};
pub use keyed_scheduler::{
    EarlyRetry, KeyedScheduler, Opened, Read, SchedulerLimits, SchedulerView, StorageCommand, Work,
};
pub use lane::{Arrived, EventLocation, EventToStore, Item, Loaded, StoredEvent};
pub(crate) use lease::{LEASE, LocalLease};
pub(crate) use marks::{ASIDE, is_refill_of};
pub use marks::{IdHash, MovedMark};
pub use origin::DeclarationOrigin;
pub use queues::{QueueId, QueuePosition, Tenant};
pub use recent::{REMEMBERED, Recent};
pub(crate) use retry::MAX_QUICK_BACKOFF;
pub(crate) use retry::RetryState;
pub use retry::{FailedTry, FailureKind, OnDead, Retries, RetryRecord, RetryUpdate};
pub use waljet_stream::StreamPosition as Position;
pub use waljet_stream::gap;

/// Time since the process became the owner.
pub type Time = Duration;

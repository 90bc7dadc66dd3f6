//! Executes the plan that the [diagnosis](crate::diagnosis) has made for a *gap* (events may be missing from the
//! stream). There are three ways to bring events back:
//!
//! - A *refill* ([`Refill`]) stores lost messages at their old sequences, from the [journal](crate::journal) and the
//!   outbox rows.
//! - A *republication* ([`Refill::republish`]) stores them at new sequences, in the journal's order, if the old ones
//!   are taken or unknown.
//! - A [`catch_up`] publishes the rows of the outbox tables that the slot no longer sends.
//!
//! [`main_loop()`] alternates between publishing and these steps, and [`place`] decides what becomes of each durable
//! consumer.

pub mod catch_up;
mod main_loop;
mod placement;
pub(crate) mod publisher;
pub(crate) mod refill;
mod remains;
mod repair;
mod republish;
mod room;

pub use self::main_loop::{LoopOptions, Refilled, Relay, is_transient, main_loop};
pub use self::placement::{ConsumerFacts, Obstacle, Placement, Sequences, StreamLoss, place};
pub use self::refill::{Refill, RefillBlockReason, RefillPolicy, RefillProgress, can_refill, refill_gap};
pub use self::remains::{Remains, count_foreign, foreign_subjects};
pub use self::republish::{Republication, consumed_or_lost, lost_end};
pub use self::room::count_evicted;

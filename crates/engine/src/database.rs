//! The SQL statements that the engine runs in the consumer's database. Each function runs in a transaction that its
//! caller opens and commits. Most are methods of `OwnerToken`, the fencing token of the *owner*: the one process that
//! currently runs the consumer.
//!
//! `waljet consumers` and `waljet dead-letters --consumer` use the same tables and the same lock.

mod backfills;
mod clean_up;
mod disposition;
mod due;
mod facts;
mod failed_attempts;
mod handover;
mod long_jobs;
mod marks;
mod ownership;
mod report;
mod shelf;
mod skip;
mod subscription;
mod termination;
mod tickets;
mod type_range;
mod waiting;
pub(crate) mod watchdog;
mod workers;

pub use self::backfills::{CheckedType, CoverageChange};
pub(crate) use self::clean_up::block_cleanup;
pub use self::disposition::EventDisposition;
pub(crate) use self::due::{DueCursor, DuePage, InventoryPage};
pub use self::facts::{CommitTime, EventFacts, RelativePosition};
pub use self::failed_attempts::StoredTry;
pub use self::handover::HandoverChange;
pub use self::long_jobs::{JobChanges, JobReport, JobTable, NewJob, StoredJob, TicketId};
pub(crate) use self::marks::{journal_end, store_floor};
pub use self::ownership::{Abandoned, ClaimResult, begin, begin_statement};
pub(crate) use self::ownership::{ConsumerListing, OwnerToken, Takeover};
pub(crate) use self::ownership::{STANDBY_POLL_INTERVAL, add_consumer, find_consumer, prepare, renew, take_over};
pub use self::report::{Failures, HandlerReport, HandlerResults, OwnerReport, WaitReason};
pub use self::shelf::{BackfilledRows, SHELVED};
pub use self::skip::Skip;
pub use self::subscription::{RECENT_MICROS, SkippedEvents, Subscription, TypeState};
pub use self::tickets::{FormerSeries, Issuer};
pub use self::type_range::{Backfill, TypeRange};
pub use self::workers::{Declaration, OperatorPauses, OwnerStatus};

/// Planner settings for all transactions of an owner. While another session has an old snapshot, the tables can have a
/// million dead rows and only a few live ones. The planner would then scan a whole table to find one row.
const NO_FULL_SCAN: &str = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off";
/// Planner settings for a query that reads a small part of `waljet.consumer_event`. The table can grow to a million
/// rows in a minute, and with stale statistics the planner would read all of them each time.
const BY_INDEX: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off";

/// The SQL script that creates the consumer's tables and functions.
///
/// A consumer creates and upgrades them itself when it starts. If its role may not, run the script with the role that
/// owns schema `waljet`, and then run the grants that are listed in the script's comments.
pub const SCHEMA: &str = waljet_schema::CONSUMERS_SCRIPT;

/// Joins values with commas.
fn list(numbers: impl Iterator<Item = impl std::fmt::Display>) -> String {
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

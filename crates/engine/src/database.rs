//! What the crate keeps in the consumer's database. Each function runs in a transaction that its caller opens and
//! commits.
//!
//! `waljet consumers` and `waljet dead-letters --consumer` use the same tables and the same lock.

mod backfills;
mod clean_up;
mod due;
mod facts;
mod failed_tries;
mod handover;
mod layout;
mod long_jobs;
mod marks;
mod ownership;
mod report;
mod shelf;
mod skip;
mod subscription;
mod tickets;
mod type_range;
mod verdict;
mod waiting;
pub(crate) mod watchdog;
mod workers;

pub use self::backfills::CoverageChange;
pub(crate) use self::clean_up::hold_clean_up;
pub use self::due::{DueCursor, DuePage, InventoryPage};
pub use self::facts::{CommitTime, EventFacts, Place};
pub use self::failed_tries::StoredTry;
pub use self::handover::HandoverChange;
pub use self::layout::Layout;
pub use self::long_jobs::{JobChanges, JobReport, JobTable, NewJob, StoredJob, TicketId};
pub(crate) use self::marks::{journal_end, store_floor};
pub use self::ownership::{Abandoned, Claim, Listing, Owned, Takeover, begin, begin_statement};
pub(crate) use self::ownership::{STAND_BY, add, look, prepare, renew, take_over};
pub use self::report::{Failures, HandlerReport, HandlerResults, Hindrance, Report};
pub use self::shelf::{BackfilledRows, SHELVED};
pub use self::skip::Skip;
pub use self::subscription::{SkippedEvents, Subscription, TypeState};
pub use self::tickets::{FormerSeries, Issuer};
pub use self::type_range::{Backfill, TypeRange};
pub use self::verdict::Verdict;
pub use self::workers::{Declaration, OperatorPauses, OwnerStatus};

/// Holds for all transactions of an owner. While another session has an old snapshot, the tables can have a million
/// dead rows and only a few live ones. The planner would then read a whole table to find one row.
const NO_FULL_SCAN: &str = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off";
/// Comes before a query that reads a small part of `waljet.consumer_event`. That table can grow to a million rows in a
/// minute, and with its old statistics the planner would read all of them each time.
const BY_INDEX: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off";

/// What the crate creates in the database, as SQL.
///
/// It does so by itself at the first start. If its role may not create a schema, run this with another role, and then
/// the grants that stand in its comments.
pub const SCHEMA: &str = waljet_schema::CONSUMERS_SCRIPT;

//! What the crate keeps in the consumer's database. Each function runs in a transaction that its caller opens and
//! commits.
//!
//! `waljet consumers` and `waljet dead-letters --consumer` use the same tables and the same lock.

mod due;
mod ownership;
mod tickets;
mod waiting;
pub(crate) mod watchdog;
mod workers;

pub(crate) use self::due::{DueCursor, DuePage, Inventory};
pub(crate) use self::ownership::{
    Abandoned, Claim, LOCK_NOT_AVAILABLE, Listing, Owned, STAND_BY, Takeover, add, begin, begin_statement, look,
    prepare, take_over,
};
pub(crate) use self::tickets::Issuer;
pub use self::workers::Census;
pub(crate) use self::workers::{Declaration, DeclaredType, OperatorPauses};

/// What the crate creates in the database, as SQL.
///
/// It does so by itself at the first start. If its role may not create a schema, run this with another role, and then
/// the grants that stand in its comments.
pub const SCHEMA: &str = waljet_schema::CONSUMERS_SCRIPT;

//! The SQL for the tables of `schema/webhooks.sql`.
//!
//! Each change is one statement in one protocol message. So a process that freezes never holds a lock that its
//! successor needs.

mod attempts;
mod credentials;
mod database;
mod dead_letters;
mod decisions;
mod exposure;
mod history;
mod journaled;
mod lease;
mod lock_wait;
mod losses;
mod master_key;
mod progress;
mod recent;
mod resends;
mod rows;
mod save;
mod targets;

pub(crate) use database::WebhookDatabase;
pub(crate) use dead_letters::CopyCandidates;
pub use exposure::ExemptTarget;
pub(crate) use lease::{DeliveryLease, LEASE, SavedProgress};
pub use progress::DeliveryTotals;
pub(crate) use recent::Recent;
pub use rows::TargetRow;
pub(crate) use rows::{ChangeId, NewChanges, PAGE, TargetChange};
pub(crate) use save::{Next, Save};
pub use targets::{Overview, TargetStatus, TargetStore};

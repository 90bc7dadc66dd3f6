//! The journal: which event has which sequence in the stream. With it, the database has all that the stream has, and a
//! stream that has lost messages can be *refilled*: the same events get the same sequences.
//!
//! ```text
//!  sequences:  1 ········ floor ───────────── checkpoint ───── end of the pages ───── end of the plan
//!              expired,         only the journal          the source also has         written ahead, because the source
//!              or cleaned up    knows the order           them, in the same order     cannot repeat their order
//! ```
//!
//! - [`Recorder`] writes the journal while the relay publishes. A checkpoint is stored only after the journal has
//!   reached its sequence.
//! - [`upkeep`] follows what the stream removes, and builds the pages that are missing from its messages.
//! - [`Sweep`] names the events whose rows the cleanup should delete.
//! - [`trim`] follows the rows that the database removes.
//! - [`Boundary`] tells a catch-up about the rows of the events that the journal has forgotten.
//! - [`Refill`] stores lost messages again: at their old sequences, or else [at new ones](Refill::republish).
//! - [`Reader`] gives the message at any kept sequence.
//! - [`Cache`] bounds a stream whose readers can use that.
//!
//! If no refill is possible, the journal is [record-only](Head::is_record_only): it still lists the published events
//! for catch-ups, repairs and replays, but without their exact sequences.
//!
//! The servers are accessed through [`Journal`], [`JournaledStream`] and [`Originals`], which decide nothing. See
//! `docs/contributing/decisions/0023`.

mod attach;
mod boundary;
mod cache;
mod catch_up;
mod comparison;
mod completion;
mod floor;
mod id_rules;
mod opening;
pub(crate) mod page;
mod pending_record;
mod publisher;
mod reader;
mod record;
mod recorder;
mod refill;
mod removals;
mod repair;
mod republish;
pub(crate) mod sequences;
mod servers;
mod sweep;
mod trimming;
pub mod upkeep;

pub use self::boundary::{Boundary, InheritedSnapshot, Limit, Limits, Survey, Surveyor};
pub use self::cache::{Backing, Cache, Capacity, Holder, LateReader, ReaderPosition, ReplayRoom, Shortfall};
pub(crate) use self::cache::{Room, stored_size};
pub use self::completion::complete;
pub use self::id_rules::{IdRule, TableIds};
pub(crate) use self::opening::{Mismatch, Opening};
pub use self::page::{Entry, Origin, Page, PageWriter, Source};
pub use self::reader::Reader;
pub(crate) use self::recorder::Status;
pub use self::recorder::{JournalMode, ModeView, Recorder};
pub use self::refill::{Consent, Obstacle, Progress, Refill};
pub use self::removals::{Holes, accept_holes, find_holes};
pub use self::republish::{can_refill, consumed_or_lost, lost_end};
pub use self::servers::{
    Call, Change, Copies, Head, Journal, JournaledStream, Messages, Originals, OutboxRows, StreamState,
};
pub use self::sweep::Sweep;
pub use self::trimming::trim;

#[cfg(test)]
pub(crate) mod tests;

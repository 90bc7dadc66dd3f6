//! The journal: an index in PostgreSQL of which event has which sequence in the stream. Together with the outbox, it
//! lets the relay *refill* (rebuild) a stream that has lost messages, with the same events at the same sequences. The
//! *floor* is the journal's low watermark: the first sequence that it covers. The entries are stored in *pages*, each
//! for a range of sequences. The *head* holds the floor and all other metadata. The *checkpoint* is the relay's saved
//! position, and a *catch-up* publishes missing events from the outbox tables at new sequences.
//!
//! ```text
//!  sequences:  1 ········ floor ───────────── checkpoint ───── end of the pages ───── end of the plan
//!              expired,         only the journal          the source also has         written ahead, because the source
//!              or cleaned up    knows the order           them, in the same order     cannot repeat their order
//! ```
//!
//! - [`Recorder`] writes the journal while the relay publishes. A checkpoint is stored only after the journal has
//!   reached its sequence. Its state machine is in `state`, and its decisions are in `attach` and `reconcile`.
//! - `upkeep` tracks which messages the stream removes, and rebuilds missing pages from the stream.
//! - [`expire`] removes old events from the journal and the stream, as far as [`purge`] allows.
//! - [`Sweep`] lists the events whose rows the cleanup should delete.
//! - [`trim`] drops the entries of rows that the database has removed.
//! - [`Boundary`] tells a catch-up which rows were published, once the journal has dropped their entries.
//! - [`JournalReader`] rebuilds the message at any retained sequence.
//! - [`Cache`] bounds the size of a stream whose readers can fall back to the journal.
//!
//! If the stream's retention allows no refill, the journal is [record-only](Head::is_record_only): it still lists the published events
//! for catch-ups, repairs and replays, but without their exact sequences.
//!
//! All I/O goes through [`Journal`], [`JournaledStream`] and [`Originals`], which contain no logic. See
//! `docs/contributing/decisions/0023`.

mod attach;
mod boundary;
mod cache;
mod catch_up;
mod commit_order;
pub(crate) mod comparison;
mod completion;
mod expiry;
pub(crate) mod floor;
mod id_rules;
mod opening;
pub(crate) mod page;
mod pending_pages;
mod pending_record;
pub mod purge;
mod reader;
mod reconcile;
pub(crate) mod record;
mod recorder;
pub(crate) mod removals;
pub(crate) mod sequences;
mod servers;
mod state;
mod survey;
mod sweep;
mod trimming;
pub(crate) mod upkeep;

pub(crate) use self::attach::unfinished_repair;
pub(crate) use self::boundary::InheritedSnapshot;
pub use self::boundary::{Boundary, Limit, TableLimits};
pub use self::cache::{
    Backing, Cache, Capacity, EvictionBlocker, LateReader, ReaderPosition, ReplayCreditSource, Shortfall,
};
pub(crate) use self::cache::{CreditSource, stored_size};
pub use self::completion::complete;
pub use self::expiry::expire;
pub use self::id_rules::{IdRule, TableIds};
pub(crate) use self::opening::{Mismatch, Opening, Resume};
pub(crate) use self::page::PageWriter;
pub use self::page::{EntryOrigin, JournalEntry, JournalPage, PageSource};
pub use self::reader::JournalReader;
pub use self::recorder::{JournalView, Recorder};
pub use self::removals::{Holes, LISTED, accept_holes, find_holes};
pub use self::servers::{
    Call, Copies, Head, Journal, JournalChange, JournaledStream, Messages, Originals, OutboxRows, StreamState,
};
pub use self::state::JournalMode;
pub(crate) use self::state::JournalStatus;
pub use self::survey::{Survey, Surveyor};
pub use self::sweep::Sweep;
pub use self::trimming::trim;

#[cfg(test)]
pub(crate) mod tests;

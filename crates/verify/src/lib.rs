//! Compares the outbox tables with the stream, or with the output of another relay. See
//! `docs/contributing/decisions/0016`.
//!
//! ```text
//!  rows ───────────────┐
//!  messages or lines ──┼─► entries, sorted by id ─► missing, duplicated, changed, invalid
//!  slot, dead letters ─┘                        └─► events, sorted by aggregate ─► reordered
//! ```
//!
//! The comparison is a sort-merge join by event id. [`run`] reads the inputs in an order that causes no false alarms.
//! `collect` turns each row and message into a small `entry` with `digest`s, `sort` orders the entries in bounded
//! memory, and `compare` and `order` write their findings to the [`report`]. Every record passes through `sort`, so
//! that is where `pace` yields the CPU to the services that write events.

mod collect;
mod compare;
mod digest;
pub mod dump;
mod entry;
pub mod error;
mod metadata;
mod order;
mod pace;
mod pairing;
mod pending;
pub mod report;
pub mod run;
pub mod schemas;
mod sort;
mod subjects;

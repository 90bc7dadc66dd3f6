//! Compares the outbox tables with the stream, or with the output of another relay. See `docs/contributing/decisions/0016`.
//!
//! ```text
//!  rows ───────────────┐
//!  messages or lines ──┼─► entries, sorted by id ─► missing, duplicated, changed, invalid
//!  slot, dead letters ─┘                        └─► events, sorted by aggregate ─► reordered
//! ```
//!
//! [`run`] reads the sides in an order that causes no false alarms. `collect` turns each row and message into a small
//! `entry` with `digest`s, `sort` orders the entries in bounded memory, and `compare` and `order` write their
//! findings to the [`report`]. Every record passes `sort`, so that is where `pace` leaves the core to producers.

mod collect;
mod compare;
mod digest;
pub mod dump;
mod entry;
pub mod error;
mod metadata;
mod order;
mod pace;
mod pending;
pub mod report;
pub mod run;
pub mod schemas;
mod sort;
mod subjects;

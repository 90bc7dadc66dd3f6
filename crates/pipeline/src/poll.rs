//! The source without a slot: it reads the outbox tables in rounds.
//!
//! ```text
//!  checkpoint ── round ── round ── now        a round has the rows that are visible in its snapshot,
//!      S0          S1       S2                and not in the snapshot before
//! ```
//!
//! A committed transaction is in exactly one round, however long it took. PostgreSQL ends a transaction before it
//! releases its locks, so one that waited for another is never in an earlier round. Within a round, the sequence column
//! gives the order.
//!
//! Each round is recorded in the database before its events are published, and reaches the pipeline as one transaction.
//! So a round that is read again has the same events at the same positions, as the WAL has. See `docs/contributing/decisions/0018`.
//!
//! The servers are accessed through [`Lease`], [`Tables`] and [`StreamState`]. These decide nothing, so that all rules
//! run in the simulation.

mod reader;
mod servers;
mod source;
mod start;

pub use reader::PollOptions;
pub use servers::{
    Claim, LEASE, Lease, POLLED, Page, Range, Record, Round, Section, StreamState, Tables, Wanted, keep_lease,
};
pub use source::{PollCheckpoints, PollSource};
pub use start::{compare_checkpoint, never_started};

//! The polling source, for databases without a replication slot. It reads the outbox tables in *rounds*, each of which
//! is the difference between two MVCC snapshots.
//!
//! ```text
//!  checkpoint ── round ── round ── now        a round has the rows that are visible in its snapshot,
//!      S0          S1       S2                and not in the snapshot before
//! ```
//!
//! A committed transaction is in exactly one round, however long it took. PostgreSQL ends a transaction before it
//! releases its locks, so one that waited for another is never in an earlier round. Within a round, a number that each
//! transaction draws at its commit gives the order, and then the sequence column. If a transaction lacks that number,
//! the sequence column alone orders the rows of its table in that round.
//!
//! Each round is recorded in the database before its events are published, and reaches the pipeline as one transaction.
//! So a round that is read again has the same events at the same positions, just like the WAL. See
//! `docs/contributing/decisions/0018`.
//!
//! All I/O goes through [`LeaseStore`], [`Tables`] and [`StreamStateReader`]. They contain no logic, so that all rules
//! can run in the simulation.

mod copy;
mod reader;
mod servers;
mod source;
mod start;

pub use reader::PollOptions;
pub use servers::{
    LEASE, LeaseClaim, LeaseStore, Range, Round, RoundRecording, RowPage, Section, StreamStateReader, Tables, Wanted,
    keep_lease,
};
pub use source::{PollCheckpoints, PollSource};
pub use start::never_started;

pub use crate::identity::POLLED;

//! Deterministic simulation testing: an in-memory database and broker with seeded fault injection, and checks of the
//! results.
//!
//! Everything runs in one thread with tokio's paused clock, so that a seed repeats a run exactly.

mod broker;
mod checkpoints;
mod database;
mod dead_letters;
mod journal;
mod list_source;
mod message;
mod options;
mod recovery;

pub use broker::{Broker, BrokerFaults, Fence, MAX_IN_FLIGHT, SimulatedSink, Together};
pub use checkpoints::MemoryCheckpoints;
pub use database::{ScriptedSource, SimulatedDatabase, SimulatedTransaction, SourceFaults, key};
pub use dead_letters::MemoryDeadLetters;
pub use journal::MemoryJournal;
pub use list_source::ListSource;
pub use message::{letter_search, message};
pub use options::{options, status_tracker};
pub use recovery::{Flaw, Repair};

//! A simulated database and a simulated broker in memory. Both fail according to a seed, and the results are checked.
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
pub use database::{Database, ScriptedSource, SourceFaults, Transaction, key};
pub use dead_letters::MemoryDeadLetters;
pub use journal::{MemoryJournal, SimulatedRows};
pub use list_source::ListSource;
pub use message::{letter_search, message};
pub use options::{monitor, options};
pub use recovery::{Flaw, Repair};

//! The migrations of schema `waljet`, and the rules for its versions.
//!
//! This crate must not depend on a database driver: the program and the crate for consumers install the same files
//! through different ones. Each [`Part`] (a group of objects with one version) has its own migrations. Its
//! [`query`](Part::query) returns the [`State`] of a database, which tells whether this program can use it, and gives
//! the statements that install or upgrade it.
//!
//! [`waiting`] says how the columns of an event that waits for a consumer make up its state, and [`journal`] how a
//! reader of the stream finds the end of the journal (the relay's index of published events).

#![forbid(unsafe_code)]

/// Includes the migration whose file name consists of these parts. The build script locates the directory.
macro_rules! migration {
    ($($name:literal),+) => {
        include_str!(concat!(env!("MIGRATIONS_DIRECTORY"), "/", $($name),+))
    };
}

mod confined;
pub mod journal;
mod locks;
mod part;
mod private;
mod state;
pub mod waiting;

use std::time::Duration;

pub use confined::{confined, dollar_quoted};
pub use part::{CONSUMERS, CONSUMERS_SCRIPT, INBOX, PARTS, Part, RELAY, TIMERS, WEBHOOKS};
pub use private::{OWN_RELATIONS, private_block, private_statement, relations_of};
pub use state::{SCHEMA_NEWER, SCHEMA_OLDER, State};

/// The first half of the advisory locks of consumers, WALJ in ASCII. The second half is a consumer's id, or 0 while the
/// schema is changed.
pub const LOCK: i32 = 1_463_897_418;

/// Marks `public.outbox` as new, unless it has had rows. The first `waljet init` or `waljet serve` publishes its rows from then on.
pub const MARK_OUTBOX: &str = migration!("0049_outbox_mark.up.sql");

/// Removes the mark of [`MARK_OUTBOX`] if it is stored as a comment.
pub const UNMARK_OUTBOX: &str = migration!("0049_outbox_mark.down.sql");

/// Another process may take over a consumer whose owner has not renewed its lease for this long.
pub const CONSUMER_LEASE: Duration = Duration::from_secs(10);

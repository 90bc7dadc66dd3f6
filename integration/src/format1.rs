//! Format 1: what commit 7dbd240 offered and stored. Every later version must stay compatible with it.
//!
//! `integration/tests/fixtures/format1` holds it, as the example `record_format1` recorded it with a program of that commit. The recording
//! and the tests look at a program with the same functions, which are here.

mod answers;
mod configuration;
mod history;
mod messages;
mod servers;

use std::path::PathBuf;

use anyhow::{Context, Result};

pub use answers::{Members, answers, lacking};
pub use configuration::{CONFIGURATIONS, keys, shown};
pub use history::{CONFIRMED, STORED, WAITING, commit, configure, restore};
pub use messages::{has_all, published};
pub use servers::{Commits, commits, read_streams, shape_of_publication};

/// The stores of checkpoints and dead letters, for each of which there is a recording.
pub const STORES: [&str; 2] = ["postgres", "nats"];

/// Returns the path of a file of the recording.
#[must_use]
pub fn fixture(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/format1").join(name)
}

/// Reads a file of the recording.
///
/// # Errors
///
/// It is not there.
pub fn recorded(name: &str) -> Result<String> {
    std::fs::read_to_string(fixture(name)).with_context(|| format!("read {}", fixture(name).display()))
}

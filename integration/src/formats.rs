//! The data that each release stored, which must still open, and the interface of the last release.
//!
//! `integration/tests/fixtures` has a folder for each format, as the example `record_format` recorded it. The recording
//! and the tests look at a program with the same functions, which are here.

mod ages;
mod answers;
mod built_in;
mod configuration;
mod history;
mod jobs;
mod mailing;
mod messages;
mod servers;
mod shop;
mod shop_answers;
mod subscribers;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use waljet_testbed::Rig;

use crate::run_cli;

pub use answers::{Members, add as add_members, answers, lacking};
pub use built_in::serve_with_built_in_nats;
pub use configuration::{keys, shown};
pub use history::{CONFIRMED, STORED, WAITING, commit, configure, restore};
pub use messages::{has_all, published};
pub use servers::{Commits, commits, read_streams, shape_of_publication};
pub use shop::Shop;
pub use shop_answers::shop_answers;

/// The stores of checkpoints and dead letters, for each of which there is a recording.
pub const STORES: [&str; 2] = ["postgres", "nats"];

/// A recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// Commit 7dbd240: the relay. The events that all recordings use are in its folder.
    One,
    /// Commit 1b60e6f: also polling, consumers and webhooks.
    Two,
    /// Commit 0e46b62: also workers. Only a [`Shop`] is recorded.
    Four,
    /// Commit 5d47763a: also timers, and pauses of consumers. Only a [`Shop`] is recorded.
    Six,
    /// Commit 0621d164, which is release 0.4.0: also the journal, `waljet serve`, and repeating timers.
    Eight,
    /// Commit 3d9be68c, which stores the same as fe1f9ab0: also which variables have named the servers.
    Nine,
    /// Commit 51b53cc3: also the journal's holes and boundary, marks by id, and long jobs.
    Ten,
    /// Commit 6cf8b71d, which stores the same as bf68b723: also backfills and aliases.
    Eleven,
    /// Commit a11812f7: also the log of used quotas. A relay alone stores format 11, so its data is not recorded again.
    Twelve,
    /// Release 0.5.0: also repairs, the first start, expiry beside a paused target, and withdrawn backfills.
    Thirteen,
    /// Release 0.6.0: also the rows that an earlier relay has sent, and the mark of a new outbox as a row.
    Fourteen,
    /// Release 0.7.0: also durable consumers, a journal without stream sequences, and the columns of templates.
    Fifteen,
    /// Release 0.8.0: also the low watermark, covered tables, the order of polled commits, and restricted targets.
    Sixteen,
}

impl Format {
    /// The only format whose interface is recorded: commands, answers, error codes, metrics and messages.
    pub const INTERFACE: Self = Self::Fifteen;

    /// Those that have configurations. Each has only the keys that it added, so together they cover today's keys.
    pub const WITH_CONFIGURATIONS: [Self; 8] =
        [Self::One, Self::Two, Self::Eight, Self::Twelve, Self::Thirteen, Self::Fourteen, Self::Fifteen, Self::Sixteen];

    /// Returns the path of a file of the recording.
    #[must_use]
    pub fn fixture(self, name: &str) -> PathBuf {
        let folder = match self {
            Self::One => "format1",
            Self::Two => "format2",
            Self::Four => "format4",
            Self::Six => "format6",
            Self::Eight => "format8",
            Self::Nine => "format9",
            Self::Ten => "format10",
            Self::Eleven => "format11",
            Self::Twelve => "format12",
            Self::Thirteen => "format13",
            Self::Fourteen => "format14",
            Self::Fifteen => "format15",
            Self::Sixteen => "format16",
        };
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(folder).join(name)
    }

    /// Reads a file of the recording.
    pub fn recorded(self, name: &str) -> Result<String> {
        let path = self.fixture(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    /// Returns the configurations: a file of each name with `.toml`, and what is shown of it with `.json`.
    #[must_use]
    pub fn configurations(self) -> &'static [&'static str] {
        match self {
            Self::One => &["credentials", "files", "nkey", "nkey-files", "parts", "password-file", "token"],
            Self::Two | Self::Eight => &["files", "parts"],
            Self::Twelve | Self::Thirteen | Self::Fourteen | Self::Fifteen | Self::Sixteen => &["parts"],
            Self::Four | Self::Six | Self::Nine | Self::Ten | Self::Eleven => &[],
        }
    }
}

/// Runs a command whose arguments have no spaces, and returns its output.
pub async fn succeeds(rig: &Rig, command: &str) -> Result<String> {
    let printed = run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await?;
    ensure!(printed.code == 0, "{command}: {}", printed.err);
    Ok(printed.out)
}

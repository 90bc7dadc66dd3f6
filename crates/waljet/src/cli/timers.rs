//! `waljet timers`: resumes the timers of a copy.

use clap::Subcommand;
use waljet_job::{Exit, Failure};
use waljet_ops::timers;

use super::{Global, wait};
use crate::render::{lines, print};

/// Change the timers.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Resume the timers that `waljet copy` has paused; timers that are already due fire at once
    Resume {
        /// Only timers of this event type, or of the types that match a pattern such as 'order.*'
        #[arg(value_name = "TYPE")]
        pattern: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub(crate) fn run(global: &Global, Command::Resume { pattern, json }: &Command) -> Result<Exit, Failure> {
    let resumed = wait(timers::resume(&global.load_quietly()?.relay, pattern.as_deref()))?;
    print(resumed, *json, |of| lines([("type", of.pattern.clone()), ("resumed", of.resumed.to_string())]))
}

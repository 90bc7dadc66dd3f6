//! `waljet reset`: deletes all events, timers and dead letters of a `waljet dev` installation.

use clap::Args;
use waljet_job::{Exit, Failure};
use waljet_supervisor::dev::{self, Reset};

use super::{Global, block_on, effect};
use crate::render::labelled_lines;

/// Delete all events.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Make the change; without this flag, the command is a dry run
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<Exit, Failure> {
    let config = dev::config_of_dev(&global.inputs())?;
    global.print(block_on(dev::reset(&config, effect(args.yes), &global.terminal()))?, args.json, text)
}

fn text(reset: &Reset) -> String {
    let removed = |count: u64| format!("{count} {}", if reset.done { "removed" } else { "would be removed" });
    labelled_lines([
        ("database", reset.database.clone()),
        ("events", removed(reset.events)),
        ("timers", removed(reset.timers)),
        ("dead letters", removed(reset.dead_letters)),
        ("waiting events", removed(reset.waiting)),
    ])
}

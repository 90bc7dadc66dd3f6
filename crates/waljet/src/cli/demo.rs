//! `waljet demo`: replaces this process with `waljet-demo`, a separate binary.

use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use waljet_job::{Exit, Failure, halt};

use crate::error::DEMO;

/// The file name of the demo binary, which is in the same directory as `waljet`.
const DEMO_BINARY: &str = "waljet-demo";

/// Run a crash test on temporary servers.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Print the results as one JSON object instead of a table
    #[arg(long)]
    json: bool,
    /// Keep everything running afterwards until Ctrl-C, and print commands that you can try
    #[arg(long)]
    keep: bool,
    /// Wait one second between injected failures instead of four
    #[arg(long)]
    short: bool,
    /// The number of rows in the large transaction
    #[arg(long, value_name = "ROWS", default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..))]
    large: u32,
}

/// Returns whether the demo binary exists. Only the `./demo` script builds it.
pub(super) fn is_installed() -> bool {
    std::env::current_exe().is_ok_and(|waljet| waljet.with_file_name(DEMO_BINARY).exists())
}

/// Runs the command.
pub(crate) fn run(args: &Demo) -> Result<Exit, Failure> {
    let found = std::env::current_exe().map(|waljet| waljet.with_file_name(DEMO_BINARY));
    let program =
        found.map_err(|error| halt(DEMO, "could not find the directory that contains waljet").cause(error))?;
    let flags = [("--json", args.json), ("--keep", args.keep), ("--short", args.short)];
    let mut command = Command::new(&program);
    command.args(flags.iter().filter(|(_, given)| *given).map(|(flag, _)| flag));
    command.args(["--large", &args.large.to_string()]);
    // Replaces this process, so that signals reach the demo. Returns only if the demo cannot be started.
    let error = command.exec();
    let hint = "get waljet's repository with git clone, then run ./demo in it to build and start the demo";
    Err(halt(DEMO, format!("could not start the demo binary {}", program.display())).cause(error).hint(hint).into())
}

//! The program behind `waljet demo`: a service, the relay, and a comparison of committed with stored events. It uses
//! disposable servers, and kills them during the demo.
//!
//! It is a separate program, so that the released `waljet` does not contain the code that starts and kills servers.

#![forbid(unsafe_code)]

mod progress;
mod report;
mod run;
mod webhooks;
mod workers;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;

use crate::run::DemoOptions;

/// Show waljet's main task on disposable servers: every part is killed once, and each committed event must be stored
/// exactly once.
///
/// Needs the program waljet in the same folder.
#[derive(Debug, Parser)]
#[command(version)]
struct Demo {
    /// Print one JSON object with the numbers instead of a table
    #[arg(long)]
    json: bool,
    /// Keep everything running afterwards until Ctrl-C, and print commands to explore it
    #[arg(long)]
    keep: bool,
    /// Wait only one second between two faults instead of four
    #[arg(long)]
    short: bool,
    /// Rows of the large transaction
    #[arg(long, value_name = "ROWS", default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..))]
    large: u32,
}

fn main() -> ExitCode {
    match demo(&Demo::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            let causes = error.chain().skip(1).map(ToString::to_string).collect::<Vec<_>>().join(": ");
            let causes = if causes.is_empty() { "no further cause".to_owned() } else { causes };
            progress::note(&format!(
                "error: {error} [demo-failed]\ncause: {causes}\nhint: ./demo in waljet's repository finds or fetches \
                 the servers"
            ));
            ExitCode::FAILURE
        }
    }
}

/// Runs the demo. Returns whether each committed event was stored once and in order.
fn demo(args: &Demo) -> Result<bool> {
    let phase = Duration::from_secs(if args.short { 1 } else { 4 });
    let options = DemoOptions { phase, large: args.large, keep: args.keep, json: args.json };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("could not start the runtime")?;
    let report = runtime.block_on(run::run(options))?;
    Ok(report.comparison.is_correct())
}

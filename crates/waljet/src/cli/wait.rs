//! `waljet wait`: blocks until all committed events have been published, processed and delivered.

use std::time::Duration;

use clap::Args;
use waljet_job::{Exit, Failure};
use waljet_ops::wait::{self, WaitRequest, Waited};

use super::{Global, duration};
use crate::render::plain_text;

/// Wait for the effects of all events.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// After this time, list what is still pending and exit with code 3
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    timeout: Duration,
    /// Do not wait for events committed after the command starts, including those that handlers publish. Use this if
    /// your services are still publishing
    #[arg(long)]
    no_follow: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<Exit, Failure> {
    let (config, request) = (global.load_quietly()?, WaitRequest { timeout: args.timeout, follows: !args.no_follow });
    global.print(super::block_on(wait::wait(&config, request, &global.terminal()))?, args.json, text)
}

fn text(waited: &Waited) -> String {
    if waited.done {
        return "all events are processed by the relay, and by any workers and webhooks; other NATS consumers were not \
                checked\n".to_owned();
    }
    let mut lines = Vec::new();
    for unfinished in &waited.unfinished {
        lines.push(unfinished.line().printed().to_string());
        lines.extend(unfinished.failed.lines().map(|line| format!("  {line}")));
    }
    lines.iter().map(|line| plain_text(line) + "\n").collect()
}

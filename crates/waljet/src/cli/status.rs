//! `waljet status`: what the relay is doing. If no relay runs, the state of the slot and the stream.

mod text;
mod watch;

use std::io;
use std::time::Duration;

use clap::{Args, ValueEnum};
use waljet_job::units::parse_duration;
use waljet_job::{Exit, Failure};
use waljet_ops::status;

use self::text::text;
use super::{Global, read_quietly, until_stopped, wait};
use crate::render::Style;

/// Show what the relay is doing.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Ask the running relay one question; the exit code is 3 if the answer is no. `live` asks whether the relay
    /// responds, `ready` whether it publishes events, and `standby` whether it publishes or is ready to take over
    #[arg(long, value_name = "QUESTION", conflicts_with = "json")]
    probe: Option<Probe>,
    /// Refresh the status until Ctrl-C. A terminal is redrawn; a file or a pipe gets one line for each refresh
    #[arg(long, conflicts_with = "probe")]
    watch: bool,
    /// The time between two refreshes
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval, requires = "watch")]
    interval: Duration,
}

/// Reads the time between two refreshes.
fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).filter(|interval| *interval >= Duration::from_millis(100));
    interval.ok_or_else(|| "expected a duration of at least 100ms, such as 5s".to_owned())
}

/// What a probe asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Probe {
    /// Does the relay respond? If not, restart it
    Live,
    /// Are events published?
    Ready,
    /// Are events published, or does this relay stand by for another one?
    Standby,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Status) -> Result<Exit, Failure> {
    // A probe asks only the local process, whatever the servers do.
    let config = if args.probe.is_some() { read_quietly(global.inputs())?.config } else { global.load_quietly()? };
    let path = match args.probe {
        Some(Probe::Live) => "/livez".to_owned(),
        Some(Probe::Ready) => "/readyz".to_owned(),
        Some(Probe::Standby) => format!("/readyz?{}", status::STANDBY_TOO),
        None if args.watch => return until_stopped(async |shutdown| watch::watch(&config, args, shutdown).await),
        None => {
            return global
                .print(wait(status::status(&config))?, args.json, |status| text(status, Style::of(&io::stdout())));
        }
    };
    global.print(wait(status::probe(&config, path))?, false, |answer| waljet_fault::plain_output(answer).into_owned())
}

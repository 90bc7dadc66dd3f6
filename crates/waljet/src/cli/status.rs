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
    /// responds, `ready` whether it publishes events, and `standby` whether it publishes or is ready to take over.
    /// `container` is `live` for a container, whose process may also be a dispatcher or a deliverer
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
    /// Does the process of this container respond, whichever command it runs?
    Container,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Status) -> Result<Exit, Failure> {
    if let Some(question) = args.probe {
        return probe(global, question);
    }
    if args.watch {
        let config = global.load_quietly()?;
        return until_stopped(async |shutdown| watch::watch(&config, args, shutdown).await);
    }
    let choice = read_quietly(global.inputs())?;
    let outcome = wait(async { status::status(&Box::pin(global.settle(choice)).await?.config).await })?;
    global.print(outcome, args.json, |status| text(status, Style::of(&io::stdout())))
}

/// Asks only the local process, whatever the servers do.
fn probe(global: &Global, question: Probe) -> Result<Exit, Failure> {
    let ask_relay = |path: &str| -> Result<_, Failure> {
        let config = read_quietly(global.inputs())?.config;
        wait(status::probe(&config, path.to_owned()))
    };
    let answer = match question {
        Probe::Live => ask_relay("/livez"),
        Probe::Ready => ask_relay("/readyz"),
        Probe::Standby => ask_relay(&format!("/readyz?{}", status::STANDBY_TOO)),
        // A health check does not get the flags of the process, so its configuration may be incomplete.
        Probe::Container => wait(status::probe_container(&waljet_config::read(&global.inputs()).0)),
    };
    global.print(answer?, false, |answer| waljet_fault::plain_output(answer).into_owned())
}

//! `waljet status`: shows what the relay is doing or, if no relay is running, the state of the slot and the stream.

mod text;
mod watch;

use std::io;
use std::time::Duration;

use clap::{Args, ValueEnum};
use waljet_job::units::parse_duration;
use waljet_job::{Exit, Failure};
use waljet_ops::status;

use self::text::text;
use super::{Global, block_on, read_quietly, until_stopped};
use crate::render::Style;

/// Show what the relay is doing.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Run a health check against the running relay, and exit with code 3 if it fails. `live` checks that the relay
    /// responds, `ready` that it is publishing events, and `standby` that it is publishing or ready to take over.
    /// `container` is like `live`, but the process may also be a dispatcher or a deliverer
    #[arg(long, value_name = "QUESTION", conflicts_with = "json")]
    probe: Option<Probe>,
    /// Refresh the status until Ctrl-C. Redraws a terminal, or writes one line per refresh to a file or pipe
    #[arg(long, conflicts_with = "probe")]
    watch: bool,
    /// The refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = interval, requires = "watch")]
    interval: Duration,
}

/// Parses the refresh interval.
fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).filter(|interval| *interval >= Duration::from_millis(100));
    interval.ok_or_else(|| "expected a duration of at least 100ms, such as 5s".to_owned())
}

/// The health checks of `--probe`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Probe {
    /// Does the relay respond? If not, restart it
    Live,
    /// Is the relay publishing events?
    Ready,
    /// Is the relay publishing events, or waiting as a standby?
    Standby,
    /// Does the process of this container respond, whichever command it runs?
    Container,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &StatusArgs) -> Result<Exit, Failure> {
    if let Some(check) = args.probe {
        return probe(global, check);
    }
    if args.watch {
        let config = global.load_quietly()?;
        return until_stopped(async |shutdown| watch::watch(&config, args, shutdown).await);
    }
    let choice = read_quietly(global.inputs())?;
    let outcome = block_on(async { status::status(&Box::pin(global.resolve_servers(choice)).await?.config).await })?;
    global.print(outcome, args.json, |status| text(status, Style::of(&io::stdout())))
}

/// Runs a health check. It contacts only the local process, never PostgreSQL or NATS.
fn probe(global: &Global, check: Probe) -> Result<Exit, Failure> {
    let probe_relay = |path: &str| -> Result<_, Failure> {
        let config = read_quietly(global.inputs())?.config;
        block_on(status::probe(&config, path.to_owned()))
    };
    let response = match check {
        Probe::Live => probe_relay("/livez"),
        Probe::Ready => probe_relay("/readyz"),
        Probe::Standby => probe_relay(&format!("/readyz?{}", status::STANDBY_TOO)),
        // A container's health check does not get the flags of the process, so its configuration may be incomplete.
        // It is therefore read without validation.
        Probe::Container => block_on(status::probe_container(&waljet_config::read(&global.inputs()).0)),
    };
    global.print(response?, false, |response| waljet_fault::plain_output(response).into_owned())
}

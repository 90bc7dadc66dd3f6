//! The command line: all commands, and the function that runs each.

mod check;
mod config;
mod consumers;
mod copy;
mod dead_letters;
mod demo;
mod dev;
mod docs;
pub(crate) mod help;
mod init;
#[cfg(test)]
#[allow(clippy::panic, reason = "a test may fail by panicking")]
mod mentions;
mod replay;
mod retention;
mod route;
mod run;
mod schema;
mod seek;
mod slot;
mod status;
mod tail;
mod targets;
mod test_consumer;
mod timers;
mod trace;
mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use tokio::runtime::Runtime;
use waljet_config::{Config, Inputs, load};
use waljet_fault::Fault;
use waljet_job::error::START;
use waljet_job::units::{parse_duration, parse_time as time};
use waljet_job::{Exit, Failure, Shutdown, halt};
use waljet_ops::{Caller, Effect};

use crate::render::data;
use crate::{signal, telemetry};

/// Takes events from a PostgreSQL outbox table to a NATS JetStream stream, to your workers, and to webhooks.
///
/// Each committed event is stored once and in order, even if waljet, NATS or PostgreSQL crashes.
#[derive(Debug, Parser)]
#[command(name = "waljet", bin_name = "waljet", version, propagate_version = false, after_help = EXIT_CODES, disable_help_subcommand = true)]
pub(crate) struct Cli {
    /// The flags of all commands.
    #[command(flatten)]
    pub(crate) global: Global,
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The log level of commands that end by themselves. They print their errors.
const QUIET: &str = "error";

/// Shown after the help of the program.
const EXIT_CODES: &str = "Exit codes: 0 done, 1 failed, 2 wrong usage or configuration, 3 a check found a fault, \
4 events may be missing, and a person has to decide.";

/// The flags of all commands.
#[derive(Debug, Args)]
pub(crate) struct Global {
    /// The configuration file; without this flag, `waljet.toml` is read if it exists
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Write the log as text or as JSON [default: log.format]
    #[arg(long, global = true, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
}

/// How the log is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Text on a terminal, JSON elsewhere
    Auto,
    /// One line of text per log entry
    Text,
    /// One JSON object per line
    Json,
}

impl Global {
    /// Returns the configuration values that the flags set.
    pub(crate) fn inputs(&self) -> Inputs {
        let format = self.log_format.and_then(|format| format.to_possible_value());
        let format = format.map(|format| ("log.format", "--log-format", format.get_name().to_owned()));
        Inputs { file: self.config.clone(), flags: format.into_iter().collect() }
    }

    /// Reads and checks the configuration.
    fn load(&self) -> Result<Config, Failure> {
        load(&self.inputs()).map_err(Failure::usage)
    }

    /// Reads the configuration for a command that ends by itself, and logs only errors.
    fn load_quietly(&self) -> Result<Config, Failure> {
        load_quietly(&self.inputs())
    }
}

/// Reads the configuration from `inputs`, and logs only errors.
fn load_quietly(inputs: &Inputs) -> Result<Config, Failure> {
    let mut config = load(inputs).map_err(Failure::usage)?;
    QUIET.clone_into(&mut config.log.level);
    telemetry::start(&config.log).map_err(|fault| Failure::usage([fault]))?;
    Ok(config)
}

/// What waljet can do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run everything on your own machine, and print each event and each result; needs only DATABASE_URL
    ///
    /// DATABASE_URL may be in the file .env, and may have the options of an ORM. It creates missing tables, starts
    /// nats-server unless nats.url or NATS_URL names a running one, and allows webhooks to this machine. Its files are
    /// in the folder .waljet. While it runs, workers and other commands in the same folder use its settings.
    /// It follows a database that is dropped WITH (FORCE) and migrated again. It refuses a database that another
    /// installation has used, until waljet copy --dev says that it is a copy.
    Dev,
    /// Publish events until a signal (SIGTERM, SIGINT or SIGQUIT) stops it; a second signal stops it at once
    Run(run::Run),
    /// Check both servers, then create what is missing: tables, publication, slot and stream
    Init(init::Init),
    /// Say that a database is a copy, such as staging: pause its consumers, targets and timers, and begin a new stream
    ///
    /// Run it before anything else connects to the copy, as the role that runs waljet init. It removes the original's
    /// positions, waiting events and dead letters. It refuses while a process of waljet works with the database, and if
    /// nats.stream may be the original's.
    Copy(copy::Declare),
    /// Print the SQL that a service needs, for its migration tool; needs no configuration
    Schema(schema::Schema),
    /// Check the configuration against both servers, and print how to fix each fault; exit code 3 if there is one
    Check(check::Check),
    /// Show whether events flow, and if not, why: lag, events in flight, slot and stream
    Status(status::Status),
    /// Print the events of the stream as they arrive
    Tail(tail::Tail),
    /// Show, create, drop or advance the replication slot
    #[command(subcommand)]
    Slot(slot::Command),
    /// Publish events again, as marked copies, while the relay runs
    Replay(replay::Replay),
    /// List, show, retry, edit or discard events that cannot be published
    DeadLetters(dead_letters::DeadLetters),
    /// Show which subjects the last events would get, and which stream would store each
    Route(route::RouteSample),
    /// Show which rows the clean-up of the outbox tables would remove, or remove them once
    Retention(retention::Retention),
    /// Follow an event, or all events of an aggregate, from the row to the stream, and to each consumer and target
    Trace(trace::Trace),
    /// Compare the outbox tables with the stream: missing, duplicated, changed and reordered events (exit code 3)
    Verify(verify::Verify),
    /// Find the first event after an LSN or a time in the stream, and let a consumer start there
    Seek(seek::Seek),
    /// Show lag, owner and waiting events of all consumers, also durable ones; change one of workers or of the crate
    Consumers(consumers::Consumers),
    /// Test whether a consumer has one effect for each event, in order, when it is killed and stopped; exit code 3 if
    /// not
    TestConsumer(test_consumer::TestConsumer),
    /// Give the events of the stream to the workers of all declared consumers, until a signal stops it
    Dispatch,
    /// Send the events of the stream to HTTP endpoints as signed webhooks, until a signal stops it
    Deliver(run::Deliver),
    /// List, show, test, pause, resume or remove the endpoints of webhooks; print a secret; send events again
    Targets(targets::Targets),
    /// Resume the timers of a copy
    #[command(subcommand)]
    Timers(timers::Command),
    /// Show, check or explain the configuration
    #[command(subcommand)]
    Config(config::Command),
    /// Run a crash test on temporary servers: kill each process once, then compare committed with stored events
    Demo(demo::Demo),
    /// Print the version
    Version,
    /// Explain an error code, print reference pages, write man pages and shell completions
    #[command(subcommand)]
    Docs(docs::Command),
}

/// Runs the command.
pub(crate) fn dispatch(cli: &Cli) -> Result<Exit, Failure> {
    match &cli.command {
        Command::Dev => dev::run(&cli.global),
        Command::Run(args) => run::relay(&cli.global, args),
        Command::Init(args) => init::run(&cli.global, args),
        Command::Copy(args) => copy::run(&cli.global, args),
        Command::Schema(args) => schema::run(args),
        Command::Check(args) => check::run(&cli.global, args),
        Command::Status(args) => status::run(&cli.global, args),
        Command::Tail(args) => tail::run(&cli.global, args),
        Command::Slot(command) => slot::run(&cli.global, command),
        Command::Replay(args) => replay::run(&cli.global, args),
        Command::DeadLetters(command) => dead_letters::run(&cli.global, command),
        Command::Route(args) => route::run(&cli.global, args),
        Command::Retention(args) => retention::run(&cli.global, args),
        Command::Trace(args) => trace::run(&cli.global, args),
        Command::Verify(args) => verify::run(&cli.global, args),
        Command::Seek(args) => seek::run(&cli.global, args),
        Command::Consumers(args) => consumers::run(&cli.global, args),
        Command::TestConsumer(args) => test_consumer::run(&cli.global, args),
        Command::Dispatch => run::dispatch(&cli.global),
        Command::Deliver(args) => run::deliver(&cli.global, args),
        Command::Targets(args) => targets::run(&cli.global, args),
        Command::Timers(command) => timers::run(&cli.global, command),
        Command::Config(command) => config::run(&cli.global, command),
        Command::Demo(args) => demo::run(args),
        Command::Version => data(concat!("waljet ", env!("CARGO_PKG_VERSION"), "\n")).map(|()| Exit::Done),
        Command::Docs(command) => docs::run(command),
    }
}

/// Reads `--yes`.
fn effect(yes: bool) -> Effect {
    if yes { Effect::Confirmed } else { Effect::DryRun }
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 30s or 15m".to_owned())
}

/// Names the user of this process for a history.
fn caller() -> Caller {
    let user = ["USER", "LOGNAME", "USERNAME"].iter().find_map(|name| std::env::var(name).ok());
    Caller { name: user.unwrap_or_else(|| "somebody".to_owned()), reason: None }
}

/// Runs an operation to its end.
fn wait<T>(operation: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    runtime()?.block_on(operation)
}

/// Runs work that a signal can stop.
fn until_stopped<T>(work: impl AsyncFnOnce(Shutdown) -> Result<T, Failure>) -> Result<T, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(async { work(signal::listen()?).await });
    // A DNS lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Creates a runtime on this thread only. The relay is one task, and the other tasks have little to do. With several
/// threads, wake-ups would cost more than the work.
fn runtime() -> Result<Runtime, Fault> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.map_err(|error| halt(START, "start the runtime").cause(error))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::Timestamp;
    use waljet_job::now;

    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definitions_fit_together() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_time_is_one_of_the_clock_or_how_long_ago() {
        let at = |text: &str| time(text).map(Timestamp::unix_micros);
        assert_eq!(at("2026-01-31T12:00:00.5Z"), Ok(1_769_860_800_500_000));
        assert_eq!(at("2026-01-31T13:00:00+01:00"), Ok(1_769_860_800_000_000));
        for text in ["1h", "1h ago", "60m"] {
            let then = at(text).unwrap();
            let ago = now().unix_micros() - then;
            assert!((3_600_000_000..3_660_000_000).contains(&ago), "{text}: {ago}");
        }
        assert!(at("yesterday").is_err() && at("2026-01-31").is_err());
    }

    #[test]
    fn global_flags_work_before_or_after_the_command() {
        for line in
            ["waljet --config a.toml --log-format json version", "waljet version --config a.toml --log-format json"]
        {
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            let inputs = cli.global.inputs();
            assert_eq!(inputs.file, Some(PathBuf::from("a.toml")));
            assert_eq!(inputs.flags, [("log.format", "--log-format", "json".to_owned())]);
        }
    }
}

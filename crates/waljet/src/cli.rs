//! The command line: all commands, and the function that runs each.

mod check;
mod config;
mod consumers;
mod copy;
mod dead_letters;
mod demo;
mod dev;
mod docs;
mod help;
mod init;
#[cfg(test)]
#[allow(clippy::panic, reason = "a test may fail by panicking")]
mod mentions;
mod repair;
mod replay;
mod reset;
mod retention;
mod route;
mod run;
mod schema;
mod seek;
mod serve;
mod slot;
mod status;
mod tail;
mod targets;
mod test_consumer;
mod timers;
mod trace;
mod verify;
mod wait;

use std::cell::{Cell, OnceCell};
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use tokio::runtime::Runtime;
use waljet_config::{Config, Inputs};
use waljet_fault::{Fault, Invocation, Runner};
use waljet_job::error::START;
use waljet_job::units::{parse_duration, parse_time as time};
use waljet_job::{Exit, Failure, Shutdown, halt};
use waljet_ops::servers::{Access, Choice, OfServe, UnnamedSlot};
use waljet_ops::{Caller, Effect, Outcome, runner};

use crate::progress::Terminal;
use crate::render::{data, print};
use crate::{signal, telemetry};

/// Takes events from a PostgreSQL outbox table to a NATS JetStream stream, to your workers, and to webhooks.
///
/// Each committed event is stored once and in order, even if waljet, NATS or PostgreSQL crashes.
#[derive(Debug, Parser)]
#[command(name = "waljet", bin_name = "waljet", version, propagate_version = false, after_help = EXIT_CODES, disable_help_subcommand = true)]
#[command(override_help = help::overview())]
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

/// Shown in the man page and in the reference.
const EXIT_CODES: &str = "Exit codes: 0 means success, 1 a failure, 2 wrong usage or a wrong configuration, and 3 that \
a check found a problem. 4 means that events may be missing, and that a person has to decide how to continue.";

/// The flags of all commands.
#[derive(Debug, Args)]
pub(crate) struct Global {
    /// The configuration file; without this flag, `waljet.toml` is read if it exists
    // A hint repeats the flag, and may be pasted into an alias that has it, too.
    #[arg(long, global = true, value_name = "FILE", overrides_with = "config")]
    pub(crate) config: Option<PathBuf>,
    /// Write the log as text or as JSON [default: log.format]
    #[arg(long, global = true, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// The replication slot: an existing one, or the name for a new one [default: postgres.slot]
    #[arg(long, global = true, value_name = "NAME")]
    slot: Option<String>,
    /// The publication that contains the outbox [default: postgres.publication]
    #[arg(long, global = true, value_name = "NAME")]
    publication: Option<String>,
    /// What the command does with its servers.
    #[arg(skip)]
    access: Access,
    #[arg(skip)]
    repeated_sigterm: signal::RepeatedSigterm,
    /// Whether the hints may name the process of the relay, and the command line does not say which one that is.
    #[arg(skip)]
    needs_runner: bool,
    #[arg(skip)]
    needs_of_serve: OfServe,
    /// What runs the relay, as far as that is known by now.
    #[arg(skip)]
    runner: Cell<Runner>,
    /// Whether the command needs no more than `SELECT` in PostgreSQL.
    #[arg(skip)]
    only_reads: bool,
    /// Whether it takes the slot of the database's only relay, if none is named.
    #[arg(skip)]
    unnamed_slot: UnnamedSlot,
    /// The slot and the publication that hints name, once the database was asked.
    #[arg(skip)]
    names: OnceCell<(Option<String>, Option<String>)>,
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
        let names =
            [("postgres.slot", "--slot", &self.slot), ("postgres.publication", "--publication", &self.publication)];
        let names = names.into_iter().filter_map(|(key, flag, value)| Some((key, flag, value.clone()?)));
        Inputs {
            file: self.config.clone(),
            flags: format.into_iter().chain(names).collect(),
            invocation: self.invocation(),
            ..Inputs::default()
        }
    }

    /// Returns what the commands in hints have to repeat.
    pub(crate) fn invocation(&self) -> Invocation {
        let config = self.config.as_ref().map(|file| file.to_string_lossy().into_owned());
        let (slot, publication) = self.names.get().cloned().unwrap_or((self.slot.clone(), self.publication.clone()));
        Invocation { runner: self.runner.get(), config, slot, publication }
    }

    fn terminal(&self) -> Terminal {
        Terminal(self.invocation())
    }

    /// [Prints](print()) an outcome, with the flags of this installation in its hints.
    fn print<R: Serialize>(
        &self,
        outcome: Outcome<R>,
        json: bool,
        text: impl FnOnce(&R) -> String,
    ) -> Result<Exit, Failure> {
        self.invocation().printing(|| print(outcome, json, text))
    }

    /// Reads the configuration for a command that ends by itself, and logs only errors.
    fn load_quietly(&self) -> Result<Config, Failure> {
        Ok(wait(self.settle(read_quietly(self.inputs())?))?.config)
    }

    /// Makes the final choice of the servers.
    async fn settle(&self, mut choice: Choice) -> Result<Choice, Failure> {
        choice.settle(self.access, &load, &self.terminal()).await?;
        let is_served = choice.follow(self.needs_of_serve, self.unnamed_slot, &self.terminal()).await?;
        if is_served && (self.needs_runner || choice.config.servers.is_store_elsewhere) {
            self.runner.set(Runner::Serve { has_command: false });
        } else if self.needs_runner {
            self.runner.set(runner::find(&choice.config).await.unwrap_or_default());
        }
        let Invocation { slot, publication, .. } = choice.inputs.invocation.clone();
        self.names.get_or_init(|| (slot, publication));
        if self.only_reads {
            choice.config.use_for_reading();
        }
        choice.config.relay.invocation = self.invocation();
        Ok(choice)
    }
}

/// Reads and checks the configuration.
fn load(inputs: &Inputs) -> Result<Config, Failure> {
    waljet_config::load(inputs).map_err(Failure::usage)
}

/// Reads the configuration without asking a server, and logs only errors.
fn read_quietly(inputs: Inputs) -> Result<Choice, Failure> {
    read_logging(inputs, QUIET)
}

/// The same, with another filter for the log.
fn read_logging(inputs: Inputs, filter: &str) -> Result<Choice, Failure> {
    let mut choice = Choice::preliminary(inputs, &load)?;
    filter.clone_into(&mut choice.config.log.level);
    telemetry::start(&choice.config).map_err(|fault| Failure::usage([fault]))?;
    Ok(choice)
}

/// What waljet can do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run all parts of waljet on your own machine, and print each event and each result; needs only `DATABASE_URL`.
    ///
    /// The command creates missing tables, and allows webhooks to this machine. It starts nats-server, unless
    /// `nats.url` or `NATS_URL` names a running server. `DATABASE_URL` may be in the file `.env` or `.env.local`.
    /// Options in the URL that are only for an ORM, such as `?schema=public`, are ignored.
    ///
    /// The command keeps its files in the folder `.waljet`. While it runs, workers and other commands in the same
    /// folder use its settings.
    ///
    /// If you drop the database `WITH (FORCE)` and run your migrations again, the command continues with the new
    /// database. It refuses a database that another installation has used. If that database is a copy, first run
    /// `waljet copy --dev --yes`.
    ///
    /// The program after `--`, such as your tests, starts when the tables exist. When it ends, waljet ends with the same
    /// exit code. The lines of waljet then go to standard error.
    Dev(dev::Arguments),
    /// Wait until each event that was committed before has been processed and delivered.
    ///
    /// The command also waits for timers that are due, for retries, and for the events that handlers publish meanwhile.
    /// It does not wait for timers that are not due, or for durable JetStream consumers. Use it in tests, and before
    /// maintenance.
    ///
    /// The exit code is 3 if there are dead letters, or if events still wait after the timeout. The command lists them.
    Wait(wait::Arguments),
    /// Forget all events, timers and dead letters; only for the database of `waljet dev`.
    ///
    /// The command removes the rows of the outbox, the stream, and all that waits for a consumer or a target. Your own
    /// tables, the declarations of workers and the targets stay. `waljet dev` and your workers can keep running.
    Reset(reset::Arguments),
    /// Run all parts of waljet and your worker in production; needs only `DATABASE_URL`.
    ///
    /// The command creates or upgrades the tables. It runs the relay and the dispatcher, and also the deliverer if
    /// `deliver.master_key` is set. Unless `nats.url` or `NATS_URL` names a server, it starts the built-in NATS server,
    /// and fills it from PostgreSQL. So it needs no volume.
    ///
    /// The program after `--` starts when the tables exist, and gets SIGTERM when waljet is stopped. If that program
    /// ends, waljet ends with the same exit code. A second `waljet serve` for the same database stands by.
    Serve(serve::Arguments),
    /// Run the relay, which publishes the events of the outbox to the stream.
    ///
    /// The relay reads a logical replication slot of the database in `DATABASE_URL`, and publishes to the NATS server
    /// in `NATS_URL`. The keys `postgres.url` and `nats.url` come before these variables. Run `waljet init` once before.
    ///
    /// The relay runs until it gets SIGTERM, SIGINT or SIGQUIT. A second signal stops it at once.
    #[command(after_help = help::RUN_EXAMPLE)]
    Run(run::Run),
    /// Check PostgreSQL and NATS, then create what is missing: tables, publication, slot and stream
    Init(init::Init),
    /// Prepare a copy of a database, such as staging: pause its consumers, targets and timers, and begin a new stream.
    ///
    /// Run this command before anything else connects to the copy. Use the role that runs `waljet init`. The command
    /// removes the positions, waiting events and dead letters that were copied from the original database.
    ///
    /// First set `nats.stream` to a new stream, or give the copy its own NATS account. The command refuses to run if
    /// the copied database has used that stream before, or if the stream has stored messages. It also refuses while a
    /// process of waljet uses the database.
    Copy(copy::Declare),
    /// Print the SQL of waljet's tables and functions, for the migration tool of your service; needs no configuration
    Schema(schema::Schema),
    /// Check the configuration against PostgreSQL and NATS, and print how to fix each problem.
    ///
    /// The exit code is 3 if a check fails.
    Check(check::Check),
    /// Show whether events flow, what stops them, the lag, and the state of the slot and the stream
    Status(status::Status),
    /// Repair what an incident has left: a lost stream or slot, a restored database, stopped consumers or webhooks.
    ///
    /// Without `--yes`, the command shows what has happened, the steps, and what they cannot bring back. With it, the
    /// command runs the steps, publishes the events that are committed by then, and ends. Then start your service as
    /// usual. Give the command the configuration and the variables of that service.
    ///
    /// A relay that starts meanwhile stands by. The command fires no timer, and sends no webhook. If it is interrupted,
    /// repeat it. The exit code is 0 if nothing is left to do, and 4 if a step or a decision is.
    Repair(repair::Arguments),
    /// Print the events of the stream as they arrive
    Tail(tail::Tail),
    /// Show, create, drop or advance the replication slot
    #[command(subcommand)]
    Slot(slot::Command),
    /// Publish earlier events again, marked as copies; the relay can keep running
    Replay(replay::Replay),
    /// List, show, retry, edit or discard dead letters: events that could not be published, processed or delivered.
    ///
    /// By default, these commands work on the dead letters of the relay. Add `--consumer` for events that a consumer
    /// could not process, or `--target` for webhooks that could not be delivered.
    DeadLetters(dead_letters::DeadLetters),
    /// Show which subjects the newest rows of the outbox would get, and which stream would store each subject
    Route(route::RouteSample),
    /// Show which old rows the cleanup would remove from the outbox tables, or remove these rows once
    Retention(retention::Retention),
    /// Follow an event, or all events of an aggregate, from the outbox through the stream to each consumer and target
    Trace(trace::Trace),
    /// Compare the outbox tables with the stream, and list missing, duplicated, changed and reordered events.
    ///
    /// The exit code is 3 if the command finds a difference.
    Verify(verify::Verify),
    /// Find a place in the stream by LSN, time or event id, and let a durable JetStream consumer start there
    Seek(seek::Seek),
    /// Show the lag and the waiting events of all consumers; pause, rewind, move or remove a consumer.
    ///
    /// Without a subcommand, this lists all consumers, including durable JetStream consumers, and shows which process
    /// works for each (its owner). The subcommands change only consumers that use workers or the Rust crate
    /// `waljet-consumer`.
    Consumers(consumers::Consumers),
    /// Test that your consumer processes each event once and in order, even if it is killed or frozen.
    ///
    /// The command starts your program, sends events, and causes faults. Then it compares the events with the effects,
    /// which are the rows that your program has written. The exit code is 3 if the consumer fails the test. Use test
    /// servers.
    TestConsumer(test_consumer::TestConsumer),
    /// Run the dispatcher, which gives the events of the stream to your workers, until a signal stops it
    Dispatch,
    /// Run the deliverer, which sends the events of the stream as signed webhooks, until a signal stops it
    Deliver(run::Deliver),
    /// List, test, pause or remove targets (the endpoints of webhooks), print a secret, or send events again
    Targets(targets::Targets),
    /// List the timers that wait, or resume those that `waljet copy` has paused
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

impl Command {
    /// Returns what runs the relay, as far as the command line shows that.
    fn runner(&self) -> Runner {
        let with = match self {
            Self::Serve(args) => return Runner::Serve { has_command: !args.command.is_empty() },
            Self::Dev(_) | Self::Reset(_) => return Runner::Dev,
            Self::Run(args) => &args.with,
            Self::Init(args) => &args.with,
            Self::Check(args) => &args.with,
            _ => return Runner::default(),
        };
        Runner::Run { dispatch: with.contains(&run::Part::Dispatch), deliver: with.contains(&run::Part::Deliver) }
    }

    fn needs_runner(&self) -> bool {
        match self {
            Self::Check(args) => args.with.is_empty(),
            Self::Status(_) | Self::Wait(_) | Self::Trace(_) | Self::Tail(_) => true,
            Self::Slot(_) | Self::Retention(_) | Self::Consumers(_) | Self::Targets(_) => true,
            _ => false,
        }
    }

    fn needs_of_serve(&self) -> OfServe {
        match self {
            Self::Status(_) => OfServe::Status,
            Self::Trace(_) | Self::Wait(_) | Self::Repair(_) => OfServe::Settings,
            Self::Timers(_) | Self::Consumers(_) | Self::Targets(_) | Self::DeadLetters(_) => OfServe::Tables,
            Self::Check(_) => OfServe::Check,
            Self::Init(_) | Self::Slot(_) => OfServe::Source,
            Self::Retention(args) if args.yes => OfServe::Store("retention --yes"),
            Self::Retention(_) => OfServe::Settings,
            Self::Tail(_) => OfServe::Store("tail"),
            Self::Seek(_) => OfServe::Store("seek"),
            Self::Route(_) => OfServe::Store("route"),
            Self::Replay(args) if args.needs_nats() => OfServe::Store("replay"),
            Self::Replay(_) => OfServe::Source,
            Self::Verify(_) => OfServe::Store("verify"),
            _ => OfServe::Nothing,
        }
    }

    fn unnamed_slot(&self) -> UnnamedSlot {
        match self {
            Self::Init(_) => UnnamedSlot::OfOnlyRun,
            Self::Check(_) | Self::Replay(_) => UnnamedSlot::OfOnlyRelay,
            _ if self.only_reads() => UnnamedSlot::OfOnlyRelay,
            _ => UnnamedSlot::IsDefault,
        }
    }

    fn only_reads(&self) -> bool {
        match self {
            // It tests the privileges of the relay.
            Self::Check(_) => false,
            Self::Wait(_) | Self::Verify(_) | Self::Seek(_) | Self::Timers(timers::Command::List { .. }) => true,
            Self::Retention(args) => !args.yes,
            Self::Replay(args) => !args.yes,
            _ => self.access() == Access::Reads,
        }
    }

    fn access(&self) -> Access {
        match self {
            Self::Check(_) | Self::Status(_) | Self::Tail(_) | Self::Route(_) | Self::Trace(_) | Self::Config(_) => {
                Access::Reads
            }
            Self::Slot(slot::Command::Show { .. }) => Access::Reads,
            Self::Slot(slot::Command::Drop { yes: true, .. } | slot::Command::Advance { yes: true, .. }) => {
                Access::Deletes
            }
            Self::Copy(args) if args.yes => Access::Deletes,
            Self::Repair(args) if args.yes && (args.replace_stream || args.accept_gap) => Access::Deletes,
            Self::Seek(args) if args.yes => Access::Deletes,
            Self::Retention(args) if args.yes => Access::Deletes,
            Self::DeadLetters(args) => args.access(),
            Self::Consumers(args) => args.access(),
            Self::Targets(args) => args.access(),
            _ => Access::Writes,
        }
    }
}

/// Runs the command.
pub(crate) fn dispatch(cli: &mut Cli) -> Result<ExitCode, Failure> {
    cli.global.access = cli.command.access();
    cli.global.only_reads = cli.command.only_reads();
    cli.global.unnamed_slot = cli.command.unnamed_slot();
    cli.global.needs_runner = cli.command.needs_runner();
    cli.global.needs_of_serve = cli.command.needs_of_serve();
    cli.global.runner.set(cli.command.runner());
    if matches!(cli.command, Command::Serve(_)) {
        cli.global.repeated_sigterm = signal::RepeatedSigterm::IsIgnored;
    }
    let exit = match &cli.command {
        // These end with the exit code of the user's program.
        Command::Serve(args) => return serve::run(&cli.global, args),
        Command::Dev(args) => return dev::run(&cli.global, args),
        Command::Wait(args) => wait::run(&cli.global, args),
        Command::Reset(args) => reset::run(&cli.global, args),
        Command::Run(args) => run::relay(&cli.global, args),
        Command::Init(args) => init::run(&cli.global, args),
        Command::Copy(args) => copy::run(&cli.global, args),
        Command::Schema(args) => schema::run(args),
        Command::Check(args) => check::run(&cli.global, args),
        Command::Status(args) => status::run(&cli.global, args),
        Command::Repair(args) => repair::run(&cli.global, args),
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
    };
    exit.map(ExitCode::from)
}

/// Reads `--yes`.
fn effect(yes: bool) -> Effect {
    if yes { Effect::Confirmed } else { Effect::DryRun }
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 30s or 15m".to_owned())
}

/// Reads a value that another tool has printed or saved: psql adds spaces, and Windows a CR and a byte order mark.
fn pasted<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}').parse()
}

/// Names the user of this process for a history.
fn caller() -> Caller {
    let user = ["USER", "LOGNAME", "USERNAME"].iter().find_map(|name| std::env::var(name).ok());
    Caller { name: user.unwrap_or_else(|| "somebody".to_owned()), reason: None }
}

/// Runs an operation to its end. Its steps pass their database session on, so one call logs in less often than several.
fn wait<T>(operation: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let (runtime, steps) = (runtime()?, waljet_postgres::Steps::begin());
    let result = runtime.block_on(operation);
    drop(steps);
    // A DNS lookup that hangs must not delay the command.
    runtime.shutdown_background();
    result
}

/// Runs work that a signal can stop.
fn until_stopped<T>(work: impl AsyncFnOnce(Shutdown) -> Result<T, Failure>) -> Result<T, Failure> {
    with_signals(signal::RepeatedSigterm::Aborts, work)
}

fn with_signals<T>(
    repeated: signal::RepeatedSigterm,
    work: impl AsyncFnOnce(Shutdown) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let runtime = runtime()?;
    let result = runtime.block_on(async { work(signal::listen(repeated)?).await });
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
    fn an_lsn_is_taken_as_tools_print_it() {
        for flag in ["replay --from-lsn", "replay --to-lsn", "seek --lsn", "slot advance --to"] {
            let read = |lsn| {
                let words = ["waljet"].into_iter().chain(flag.split(' ')).chain([lsn]);
                Cli::try_parse_from(words).ok().map(|cli| format!("{:?}", cli.command))
            };
            for lsn in [" 16/B3\n\n", "\u{feff}16/B3\r\n"] {
                assert_eq!(read(lsn).unwrap(), read("16/B3").unwrap());
            }
            assert_eq!(read("16/B3\n16/B4"), None);
        }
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

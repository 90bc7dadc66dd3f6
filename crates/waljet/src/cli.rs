//! The command-line interface: defines all commands and global flags with clap, and calls the function of each command.
//!
//! `dispatch` first notes in `Global` what the command needs. Most commands then load the configuration, resolve which
//! servers they use (a `Choice`), run an operation of `waljet_ops`, and print its outcome. A hint is the advice under
//! an error. The commands in it have to repeat the user's global flags.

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
use waljet_ops::servers::{Choice, OfServe, ServerAccess, UnnamedSlot};
use waljet_ops::{Caller, Effect, OperationOutcome, runner};

use crate::progress::Terminal;
use crate::render::{print, print_data};
use crate::{signal, telemetry};

/// Relays events from a PostgreSQL outbox table to a NATS JetStream stream, and on to your workers and webhooks.
///
/// Each committed event is stored once and in order, even if waljet, NATS or PostgreSQL crashes.
#[derive(Debug, Parser)]
#[command(name = "waljet", bin_name = "waljet", version, propagate_version = false, after_help = EXIT_CODES)]
#[command(override_help = help::overview(), mut_subcommands = help::complete)]
pub(crate) struct Cli {
    /// The flags that every command accepts.
    #[command(flatten)]
    pub(crate) global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The log filter of one-shot commands. They print their errors themselves, so they need almost no log.
const QUIET_LOG_FILTER: &str = "error";

/// Shown in the man page and in the reference.
const EXIT_CODES: &str = "Exit codes: 0 means success, 1 a failure, 2 invalid usage or configuration, and 3 that \
    a check found a problem. 4 means that events may be missing, and that an operator must decide how to continue.";

/// The flags that every command accepts, and facts about the command that `dispatch` fills in before running it.
#[derive(Debug, Args)]
pub(crate) struct Global {
    /// The configuration file; without this flag, `waljet.toml` is read if it exists
    // Commands in hints repeat this flag, and may be pasted after a shell alias that already passes it.
    #[arg(long, global = true, value_name = "FILE", overrides_with = "config", help_heading = help::COMMON)]
    pub(crate) config: Option<PathBuf>,
    /// Write the log as text or as JSON [default: log.format]
    #[arg(long, global = true, value_name = "FORMAT", help_heading = help::COMMON)]
    pub(crate) log_format: Option<LogFormat>,
    /// The name of the replication slot to use or create [default: postgres.slot]
    #[arg(long, global = true, value_name = "NAME", help_heading = help::COMMON)]
    slot: Option<String>,
    /// The publication that contains the outbox [default: postgres.publication]
    #[arg(long, global = true, value_name = "NAME", help_heading = help::COMMON)]
    publication: Option<String>,
    /// Whether the command reads, writes or deletes data on its servers.
    #[arg(skip)]
    access: ServerAccess,
    // Whether a second SIGTERM aborts the shutdown.
    #[arg(skip)]
    repeated_sigterm: signal::RepeatedSigterm,
    /// Whether hints may need to name the command that runs the relay, which then has to be looked up.
    #[arg(skip)]
    needs_runner: bool,
    // What the command needs from an installation that `waljet serve` runs.
    #[arg(skip)]
    needs_of_serve: OfServe,
    /// The command that runs the relay (`run`, `serve` or `dev`), as far as it is known so far.
    #[arg(skip)]
    runner: Cell<Runner>,
    /// Whether the command needs no more than `SELECT` in PostgreSQL.
    #[arg(skip)]
    only_reads: bool,
    /// Whether the command falls back to the slot of the database's only relay if no slot is specified.
    #[arg(skip)]
    unnamed_slot: UnnamedSlot,
    /// The slot and publication names to use in hints. Set after the database has been queried.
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

    /// Returns the global flags that commands in hints must repeat to address the same installation.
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
        outcome: OperationOutcome<R>,
        json: bool,
        text: impl FnOnce(&R) -> String,
    ) -> Result<Exit, Failure> {
        self.invocation().printing(|| print(outcome, json, text))
    }

    /// Loads the configuration for a one-shot command, and sets up a log that shows only errors.
    fn load_quietly(&self) -> Result<Config, Failure> {
        Ok(block_on(self.resolve_servers(read_quietly(self.inputs())?))?.config)
    }

    /// Completes the configuration with the settings that the installation has stored.
    async fn resolve_servers(&self, choice: Choice) -> Result<Choice, Failure> {
        let mut choice = Box::pin(self.resolve_with_all_tables(choice)).await?;
        if self.needs_of_serve != OfServe::Nothing {
            Box::pin(choice.leave_out_unread_tables()).await;
        }
        Ok(choice)
    }

    /// Like [`resolve_servers`](Self::resolve_servers), but keeps the outbox tables that the relay does not read.
    async fn resolve_with_all_tables(&self, mut choice: Choice) -> Result<Choice, Failure> {
        choice.check(self.access, &self.terminal())?;
        // Whether `waljet serve` runs this installation. Hints then name that command.
        let is_served = choice.follow(self.needs_of_serve, self.unnamed_slot, &self.terminal()).await?;
        // Find out which command runs the relay, so that hints tell the user to start the right one.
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

/// Reads the configuration without contacting a server, and sets up a log that shows only errors.
fn read_quietly(inputs: Inputs) -> Result<Choice, Failure> {
    read_with_log_filter(inputs, QUIET_LOG_FILTER)
}

/// Reads the configuration without contacting a server, and sets up the log with `filter`.
fn read_with_log_filter(inputs: Inputs, filter: &str) -> Result<Choice, Failure> {
    let mut choice = Choice::load(inputs, &load)?;
    filter.clone_into(&mut choice.config.log.level);
    telemetry::start(&choice.config).map_err(|fault| Failure::usage([fault]))?;
    Ok(choice)
}

/// The top-level commands. Their doc comments are the help text.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run all of waljet for local development, and print each event and its result; needs only `DATABASE_URL`.
    ///
    /// Creates any missing tables, and allows webhooks to this machine. Starts nats-server, unless `nats.url` or
    /// `NATS_URL` points to a running server. You can set `DATABASE_URL` in `.env` or `.env.local`. ORM-specific URL
    /// parameters, such as `?schema=public`, are ignored.
    ///
    /// Keeps its files in the `.waljet` directory. While the command runs, workers and other commands started from the
    /// same working directory use its settings.
    ///
    /// If you drop the database `WITH (FORCE)` and rerun your migrations, the command continues with the new database.
    /// It rejects a database that another waljet installation has used. If the database is a copy, run
    /// `waljet copy --dev --yes` first.
    ///
    /// To run a program such as your tests, put it after `--`. The program starts once the tables exist, and waljet
    /// exits with its exit code. waljet then writes its own output to standard error.
    Dev(dev::Arguments),
    /// Wait until all events committed so far have been processed and delivered.
    ///
    /// Also waits for due timers, for retries, and for events that handlers publish in the meantime. Does not wait for
    /// future timers or for durable JetStream consumers. Use it in tests and before maintenance.
    ///
    /// If there are dead letters, or events are still pending after the timeout, lists them and exits with code 3.
    Wait(wait::Arguments),
    /// Delete all events, timers and dead letters from the database of `waljet dev`.
    ///
    /// Deletes the outbox rows, the stream, and everything that is pending for a consumer or a webhook target. Keeps
    /// your own tables, the workers' declarations and the targets. `waljet dev` and your workers can keep running.
    Reset(reset::Arguments),
    /// Run all of waljet and your worker in production; needs only `DATABASE_URL`.
    ///
    /// Creates or upgrades the tables, then runs the relay and the dispatcher. If `deliver.master_key` is set, also
    /// runs the deliverer, which sends webhooks. Unless `nats.url` or `NATS_URL` specifies a server, starts the
    /// built-in NATS server and loads its events from PostgreSQL, so no persistent volume is needed.
    ///
    /// To run a program such as your worker, put it after `--`. The program starts once the tables exist, and receives
    /// SIGTERM when waljet is stopped. If the program exits, waljet exits with the same code.
    ///
    /// A second `waljet serve` for the same database waits as a standby.
    Serve(serve::Arguments),
    /// Run the relay, which publishes events from the outbox table to the stream.
    ///
    /// Reads a logical replication slot of the database at `DATABASE_URL`, and publishes to the NATS server at
    /// `NATS_URL`. The `postgres.url` and `nats.url` keys take precedence over these variables. Run `waljet init` once
    /// before the first start.
    ///
    /// The relay runs until it receives SIGTERM, SIGINT or SIGQUIT. A second signal stops it immediately.
    #[command(after_help = help::RUN_EXAMPLE)]
    Run(run::RunArgs),
    /// Check PostgreSQL and NATS, then create what is missing: tables, publication, slot and stream
    Init(init::Init),
    /// Prepare a database copy, such as staging: pause its consumers, webhook targets and timers, and start a new
    /// stream.
    ///
    /// Run this before anything else connects to the copy, as the role that runs `waljet init`. It deletes the
    /// positions, pending events and dead letters that were copied from the original database.
    ///
    /// First set `nats.stream` to a new stream, or give the copy its own NATS account. The command fails if the copied
    /// database has used the stream before, if the stream has stored messages, or while a waljet process is using the
    /// database.
    Copy(copy::CopyArgs),
    /// Print the SQL for waljet's tables and functions, to use with your migration tool; needs no configuration
    Schema(schema::Schema),
    /// Check the configuration against PostgreSQL and NATS, and print how to fix each problem.
    ///
    /// The exit code is 3 if a check fails.
    Check(check::Check),
    /// Show whether events are flowing, what is blocking them, the lag, and the state of the slot and the stream.
    ///
    /// The exit code is 3 if no relay is publishing, or if the relay or a consumer of workers has dead letters or has
    /// stopped. It is 4 if events may be missing from the stream.
    Status(status::StatusArgs),
    /// Recover from an incident: a lost stream or slot, a restored database, or stopped consumers or webhooks.
    ///
    /// Without `--yes`, shows what happened, the planned steps, and what they cannot recover. With `--yes`, runs the
    /// steps, publishes the events committed so far, and exits. Afterwards, start your service as usual. Run the
    /// command with the same configuration and environment variables as your service.
    ///
    /// A relay that starts during the repair waits as a standby. The command fires no timers and sends no webhooks. If
    /// it is interrupted, run it again. The exit code is 0 if nothing is left to do, and 4 if a step or a decision is
    /// still outstanding.
    Repair(repair::Arguments),
    /// Print the events of the stream as they arrive
    Tail(tail::Tail),
    /// Show, create, drop or advance the replication slot
    #[command(subcommand)]
    Slot(slot::Command),
    /// Republish past events, marked as copies; the relay can keep running.
    ///
    /// The exit code is 3 if events of the range are known to be missing, or if NATS has dropped copies.
    Replay(replay::Replay),
    /// List, show, retry, edit or discard dead letters: events that could not be published, processed or delivered.
    ///
    /// By default, these commands apply to events that the relay could not publish. Add `--consumer` for events that a
    /// consumer could not process, or `--target` for webhooks that could not be delivered.
    DeadLetters(dead_letters::DeadLetters),
    /// Show the subject that each of the newest outbox rows would be published to, and the stream that would store it
    Route(route::RouteSample),
    /// Show which old rows the cleanup would delete from the outbox tables, or run the cleanup once
    Retention(retention::Retention),
    /// Follow an event, or all events of an aggregate, from the outbox through the stream to each consumer and target
    Trace(trace::Trace),
    /// Compare the outbox tables with the stream, and list missing, duplicated, changed and reordered events.
    ///
    /// The exit code is 3 if any difference is found, or if rows are dead letters or wait behind one.
    Verify(verify::Verify),
    /// Find a stream sequence by LSN, time or event id, and optionally start a durable JetStream consumer there
    Seek(seek::Seek),
    /// Show the lag and pending events of all consumers; pause, rewind, move or remove a consumer.
    ///
    /// Without a subcommand, lists all consumers, including durable JetStream consumers, with the process that is
    /// currently running each one (its owner). The subcommands apply only to consumers that use workers or the
    /// `waljet-consumer` Rust crate.
    Consumers(consumers::Consumers),
    /// Test that your consumer processes each event once and in order, even if it is killed or frozen.
    ///
    /// Starts your program, sends events, and injects failures. Then compares the events with their effects, which are
    /// the rows that your program wrote. The exit code is 3 if the consumer fails the test. Use test servers only.
    TestConsumer(test_consumer::TestConsumer),
    /// Run the dispatcher, which distributes events from the stream to your workers
    Dispatch,
    /// Run the deliverer, which sends events from the stream as signed webhooks
    Deliver(run::Deliver),
    /// List, test, pause or remove targets (webhook endpoints), print a signing secret, or resend events
    Targets(targets::TargetsArgs),
    /// List pending timers, or resume the timers that `waljet copy` paused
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
    /// Returns the command that runs the relay, as far as the command line alone reveals it.
    fn runner(&self) -> Runner {
        let with = match self {
            Self::Serve(args) => return Runner::Serve { has_command: !args.command.is_empty() },
            Self::Dev(_) | Self::Reset(_) => return Runner::Dev,
            Self::Run(args) => &args.with,
            Self::Init(args) => &args.with,
            Self::Check(args) => &args.with,
            _ => return Runner::default(),
        };
        Runner::Run {
            dispatch: with.contains(&run::CompanionPart::Dispatch),
            deliver: with.contains(&run::CompanionPart::Deliver),
        }
    }

    /// Returns whether the command's hints may name the command that runs the relay, and its arguments do not reveal
    /// it.
    fn needs_runner(&self) -> bool {
        match self {
            Self::Check(args) => args.with.is_empty(),
            Self::Status(_) | Self::Wait(_) | Self::Trace(_) | Self::Tail(_) => true,
            Self::Slot(_) | Self::Retention(_) | Self::Consumers(_) | Self::Targets(_) => true,
            _ => false,
        }
    }

    /// Returns what the command needs from an installation that `waljet serve` runs. `Store` means that it needs the
    /// built-in NATS server of that process. Its text is the command's name, for the error if that server is not there.
    fn needs_of_serve(&self) -> OfServe {
        match self {
            Self::Status(_) => OfServe::Status,
            Self::Trace(_) | Self::Wait(_) | Self::Repair(_) => OfServe::Settings,
            Self::Timers(_) | Self::Consumers(_) | Self::Targets(_) | Self::DeadLetters(_) => OfServe::Tables,
            Self::Check(_) => OfServe::Check,
            Self::Init(args) if args.consumer => OfServe::Nothing,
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

    /// Returns which slot the command uses if none is specified.
    fn unnamed_slot(&self) -> UnnamedSlot {
        match self {
            Self::Init(_) => UnnamedSlot::OfOnlyRun,
            Self::Check(_) | Self::Replay(_) => UnnamedSlot::OfOnlyRelay,
            _ if self.only_reads() => UnnamedSlot::OfOnlyRelay,
            _ => UnnamedSlot::IsDefault,
        }
    }

    /// Returns whether the command needs no more than `SELECT` in PostgreSQL.
    fn only_reads(&self) -> bool {
        match self {
            // `check` tests the relay's privileges, so it needs all of them.
            Self::Check(_) => false,
            Self::Wait(_) | Self::Verify(_) | Self::Seek(_) | Self::Timers(timers::Command::List { .. }) => true,
            Self::Retention(args) => !args.yes,
            Self::Replay(args) => !args.yes,
            _ => self.access() == ServerAccess::Reads,
        }
    }

    /// Returns whether the command reads, writes or deletes data on its servers.
    fn access(&self) -> ServerAccess {
        match self {
            Self::Check(_) | Self::Status(_) | Self::Tail(_) | Self::Route(_) | Self::Trace(_) | Self::Config(_) => {
                ServerAccess::Reads
            }
            Self::Slot(slot::Command::Show { .. }) => ServerAccess::Reads,
            Self::Slot(slot::Command::Drop { yes: true, .. } | slot::Command::Advance { yes: true, .. }) => {
                ServerAccess::Deletes
            }
            Self::Copy(args) if args.yes => ServerAccess::Deletes,
            Self::Repair(args) if args.yes && (args.replace_stream || args.accept_gap) => ServerAccess::Deletes,
            Self::Seek(args) if args.yes => ServerAccess::Deletes,
            Self::Retention(args) if args.yes => ServerAccess::Deletes,
            Self::DeadLetters(args) => args.access(),
            Self::Consumers(args) => args.access(),
            Self::Targets(args) => args.access(),
            _ => ServerAccess::Writes,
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
        Command::Version => print_data(concat!("waljet ", env!("CARGO_PKG_VERSION"), "\n")).map(|()| Exit::Done),
        Command::Docs(command) => docs::run(command),
    };
    exit.map(ExitCode::from)
}

/// Converts the `--yes` flag: without it, a command is a dry run.
fn effect(yes: bool) -> Effect {
    if yes { Effect::Confirmed } else { Effect::DryRun }
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 30s or 15m".to_owned())
}

/// Parses a value that another tool printed or saved: psql adds spaces, and Windows adds a CR and a byte order mark.
fn pasted<T: FromStr>(text: &str) -> Result<T, T::Err> {
    waljet_tls::decode_lossy(text.as_bytes()).trim().parse()
}

/// Returns the login name of the current user, to record who made a change.
fn caller() -> Caller {
    let user = ["USER", "LOGNAME", "USERNAME"].iter().find_map(|name| std::env::var(name).ok());
    Caller { name: user.unwrap_or_else(|| "somebody".to_owned()), reason: None }
}

/// Blocks until an operation completes. The steps of one operation share a database session, so a command saves logins
/// by running them all in one call.
fn block_on<T>(operation: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let (runtime, steps) = (runtime()?, waljet_postgres::Steps::begin());
    let result = runtime.block_on(operation);
    drop(steps);
    // A DNS lookup that hangs must not delay the command.
    runtime.shutdown_background();
    result
}

/// Blocks on `work`, which receives a shutdown handle that signals trigger.
fn until_stopped<T>(work: impl AsyncFnOnce(Shutdown) -> Result<T, Failure>) -> Result<T, Failure> {
    with_signals(signal::RepeatedSigterm::Aborts, work)
}

/// Like `until_stopped`, with a choice of what a repeated SIGTERM does.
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

/// Creates a single-threaded runtime. The relay is one task, and the other tasks have little to do. With several
/// threads, wake-ups would cost more than the work.
fn runtime() -> Result<Runtime, Fault> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.map_err(|error| halt(START, "could not start the runtime").cause(error))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use clap::CommandFactory;
    use waljet_event::Timestamp;
    use waljet_job::now;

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

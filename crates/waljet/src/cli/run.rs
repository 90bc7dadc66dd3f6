//! `waljet run`, `waljet dispatch` and `waljet deliver`: the processes that run until a signal stops them.
//!
//! They run the relay (outbox to stream), the dispatcher (stream to workers) and the deliverer (stream to webhooks). A
//! gap means that events may be missing.

use std::sync::Arc;

use clap::{Args, ValueEnum};
use waljet_config::{Config, Inputs};
use waljet_job::{Exit, Failure, Shutdown};
use waljet_ops::copy;
use waljet_ops::init::Parts;
use waljet_ops::servers::{Choice, Load, ServerAccess};
use waljet_pipeline::log_fault;
use waljet_relay::spans::Traces;
use waljet_supervisor::{AtGap, Role};

use super::{Global, load, with_signals};
use crate::progress::LogReporter;
use crate::telemetry;

/// Publish events until a signal stops it.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Start even though a gap was detected, accepting that events may be missing or duplicated. Also applies to the
    /// components in `--with`
    #[arg(long)]
    accept_gap: bool,
    /// First publish the outbox rows that are missing from the stream, as `postgres.on_gap = "catch-up"` does
    #[arg(long, conflicts_with = "accept_gap")]
    catch_up: bool,
    /// Run the dispatcher, the deliverer or both (comma-separated) in this process too, each on its own thread. If one
    /// of them fails, it keeps retrying while the relay continues
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    pub(super) with: Vec<CompanionPart>,
}

/// A component that can run in the relay's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum CompanionPart {
    Dispatch,
    Deliver,
}

impl CompanionPart {
    /// Converts the values of `--with` into a set.
    pub(super) fn all(named: &[Self]) -> Parts {
        Parts { dispatch: named.contains(&Self::Dispatch), deliver: named.contains(&Self::Deliver) }
    }
}

/// Send events to HTTP endpoints.
#[derive(Debug, Args)]
pub(crate) struct Deliver {
    /// Start even though the stream has lost events or the database was restored
    #[arg(long)]
    accept_gap: bool,
}

/// Runs the relay.
pub(crate) fn relay(global: &Global, args: &RunArgs) -> Result<Exit, Failure> {
    let at_gap = match args {
        RunArgs { accept_gap: true, .. } => AtGap::AcceptOnce,
        RunArgs { catch_up: true, .. } => AtGap::CatchUp,
        _ => AtGap::AsConfigured,
    };
    run_role(global, "relay", Role::Relay(CompanionPart::all(&args.with)), at_gap)
}

/// Runs the dispatcher.
pub(crate) fn dispatch(global: &Global) -> Result<Exit, Failure> {
    run_role(global, "dispatcher", Role::Dispatcher, AtGap::AsConfigured)
}

/// Runs the deliverer.
pub(crate) fn deliver(global: &Global, args: &Deliver) -> Result<Exit, Failure> {
    run_role(
        global,
        "deliverer",
        Role::Deliverer,
        if args.accept_gap { AtGap::AcceptOnce } else { AtGap::AsConfigured },
    )
}

/// Runs the components of `role` under the supervisor. `name` is the process's name in log messages.
fn run_role(global: &Global, name: &str, role: Role, at_gap: AtGap) -> Result<Exit, Failure> {
    let ended = run_process(global, name, &load, async |config, inputs, traces, shutdown| {
        waljet_supervisor::run::RunCommand { config: Arc::clone(config), inputs, role, at_gap }
            .run(shutdown, traces, &LogReporter)
            .await
    });
    ended.map(|()| Exit::Done)
}

/// Runs `part` as a long-running process: loads the configuration, sets up the log and signals, and exports traces.
/// `name` is the process's name in log messages.
pub(super) fn run_process<T>(
    global: &Global,
    name: &str,
    load: Load<'_>,
    part: impl AsyncFnOnce(&Arc<Config>, Inputs, Option<&Traces>, Shutdown) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let choice = Choice::load(global.inputs(), load)?;
    let log = choice.config.log.clone();
    telemetry::start(&choice.config).map_err(|fault| Failure::usage([fault]))?;
    let mut result = with_signals(global.repeated_sigterm, async |mut shutdown| {
        choice.check(ServerAccess::Writes, &LogReporter)?;
        let config = Arc::new(choice.config);
        let (database, from) = (config.relay.source.connect.describe(), &config.servers.database_origin);
        tracing::info!(database, from, "using the database");
        config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Config::ignored_protections().iter().for_each(|(message, hint)| tracing::warn!(hint, "{message}"));
        let traces = Traces::of(&config.relay);
        let ended = part(&config, choice.inputs, traces.as_ref(), shutdown.clone()).await;
        if let Some(traces) = traces {
            traces.finish(&mut shutdown).await;
        }
        ended
    });
    if let Err(failure) = &mut result {
        failure.faults.iter_mut().for_each(copy::add_to_hint);
    }
    // The error is printed as text later. Log collectors need it as a structured log line too.
    if let Err(failure) = &result
        && telemetry::is_for_machines(&log)
    {
        for fault in &failure.faults {
            log_fault!(error, fault, "the {name} ends");
        }
    }
    result
}

//! `waljet run`, `waljet dispatch` and `waljet deliver`: the processes that run until a signal stops them.

use std::sync::Arc;

use clap::{Args, ValueEnum};
use waljet_config::{Config, Inputs};
use waljet_job::{Exit, Failure, Shutdown};
use waljet_ops::copy;
use waljet_ops::init::Parts;
use waljet_ops::servers::{Choice, Load};
use waljet_pipeline::log_fault;
use waljet_relay::spans::Traces;
use waljet_supervisor::{AtGap, Role, run, servers};

use super::{Global, load, with_signals};
use crate::progress::Log;
use crate::telemetry;

/// Publish events until a signal stops it.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Start although a gap was detected, so events may be missing or duplicated. This also applies to the parts that
    /// `--with` names
    #[arg(long)]
    accept_gap: bool,
    /// First publish the events that the stream lacks from the outbox table, as `postgres.on_gap = "catch-up"` does
    #[arg(long, conflicts_with = "accept_gap")]
    catch_up: bool,
    /// Also run the dispatcher, the deliverer or both (separated by a comma) in this process, each on its own thread.
    /// If such a part fails, it keeps trying, and the relay continues
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    pub(super) with: Vec<Part>,
}

/// What can run in the process of a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    Dispatch,
    Deliver,
}

impl Part {
    /// Returns the parts that `--with` names.
    pub(super) fn all(named: &[Self]) -> Parts {
        Parts { dispatch: named.contains(&Self::Dispatch), deliver: named.contains(&Self::Deliver) }
    }
}

/// Send events to HTTP endpoints.
#[derive(Debug, Args)]
pub(crate) struct Deliver {
    /// Start although the stream has lost events, or the database was restored
    #[arg(long)]
    accept_gap: bool,
}

/// Runs the relay.
pub(crate) fn relay(global: &Global, args: &Run) -> Result<Exit, Failure> {
    let at_gap = match args {
        Run { accept_gap: true, .. } => AtGap::AcceptOnce,
        Run { catch_up: true, .. } => AtGap::CatchUp,
        _ => AtGap::AsConfigured,
    };
    parts(global, "relay", Role::Relay(Part::all(&args.with)), at_gap)
}

/// Runs the dispatcher.
pub(crate) fn dispatch(global: &Global) -> Result<Exit, Failure> {
    parts(global, "dispatcher", Role::Dispatcher, AtGap::AsConfigured)
}

/// Runs the deliverer.
pub(crate) fn deliver(global: &Global, args: &Deliver) -> Result<Exit, Failure> {
    parts(global, "deliverer", Role::Deliverer, if args.accept_gap { AtGap::AcceptOnce } else { AtGap::AsConfigured })
}

fn parts(global: &Global, name: &str, role: Role, at_gap: AtGap) -> Result<Exit, Failure> {
    let ended = process(global, Kind { name, load: &load, role }, async |config, inputs, traces, shutdown| {
        run::Run { config: Arc::clone(config), inputs, role, at_gap }.run(shutdown, traces, &Log).await
    });
    ended.map(|()| Exit::Done)
}

/// What differs between the processes before their work begins.
pub(super) struct Kind<'a> {
    /// What the log calls it.
    pub(super) name: &'a str,
    pub(super) load: Load<'a>,
    /// Whose probes it serves while the servers are not chosen.
    pub(super) role: Role,
}

/// Gives a part what a process has: its servers, the log, traces and signals.
pub(super) fn process<T: Default>(
    global: &Global,
    Kind { name, load, role }: Kind<'_>,
    part: impl AsyncFnOnce(&Arc<Config>, Inputs, Option<&Traces>, Shutdown) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut choice = Choice::preliminary(global.inputs(), load)?;
    let log = choice.config.log.clone();
    telemetry::start(&choice.config).map_err(|fault| Failure::usage([fault]))?;
    let mut result = with_signals(global.repeated_sigterm, async |mut shutdown| {
        tokio::select! {
            settled = servers::settle(&mut choice, load, role, &Log) => settled?,
            () = shutdown.draining() => return Ok(T::default()),
        }
        let config = Arc::new(choice.config);
        config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        config.ignored_protections().iter().for_each(|(message, hint)| tracing::warn!(hint, "{message}"));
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
    // The error is printed as text later. A program that reads the log needs it as a log line, too.
    if let Err(failure) = &result
        && telemetry::is_for_machines(&log)
    {
        for fault in &failure.faults {
            log_fault!(error, fault, "the {name} ends");
        }
    }
    result
}

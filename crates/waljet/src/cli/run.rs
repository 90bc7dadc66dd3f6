//! `waljet run`: checks both servers, then publishes events until it is stopped.

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{error, info, warn};
use waljet_fault::{Action, Fault, Finding};
use waljet_jetstream::JetStreamSink;
use waljet_pipeline::error::{NOT_DRAINED, OTHER_CLUSTER};
use waljet_pipeline::poll::Compare;
use waljet_pipeline::{Part, Pipeline, Stopped, beats};
use waljet_postgres::error::{CATCH_UP, SLOT_ACTIVE};
use waljet_postgres::{Failover, SharedControl};

use super::{Global, runtime};
use crate::admin::{Actions, Admin, Answers, Snapshot};
use crate::consumers::monitor::ConsumerMonitor;
use crate::deliver::monitor::TargetMonitor;
use crate::progress::Progress;
use crate::{signal, telemetry};
use waljet_config::Config;
use waljet_job::Shutdown;
use waljet_job::error::ABORTED;
use waljet_job::halt;
use waljet_job::{Exit, Failure};
use waljet_relay::assemble::{CatchingUp, Gap, Views, assemble};
use waljet_relay::catch_up::Policy;
use waljet_relay::checkpoint::Store;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::drive::Ended;
use waljet_relay::preflight::Preflight;
use waljet_relay::process_state::ProcessState;
use waljet_relay::source::RelaySource;
use waljet_relay::spans::Traces;
use waljet_relay::{catch_up, notify, process_state, retention};

/// How long requests to the admin endpoint may still take once the relay has ended.
const ADMIN_GRACE: Duration = Duration::from_millis(500);

/// Publish events until a signal stops it.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Start despite a detected gap: events may be missing or duplicated
    #[arg(long)]
    accept_gap: bool,
    /// Publish missing events from the table first, as postgres.on_gap = "catch-up" does
    #[arg(long, conflicts_with = "accept_gap")]
    catch_up: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Run) -> Result<Exit, Failure> {
    let config = global.load()?;
    telemetry::start(&config.log).map_err(|fault| Failure::usage([fault]))?;
    let mut gap = if args.accept_gap { Gap::Accept } else { Gap::Refuse };
    let runtime = runtime()?;
    let process = ProcessState::default();
    process.note(format!("waljet {} started", env!("CARGO_PKG_VERSION")));
    let policy = if args.catch_up || config.catches_up { Policy::Any } else { Policy::Publication };
    let result = runtime.block_on(async {
        let (mut shutdown, _signals) = signal::listen()?;
        let traces = Traces::of(&config);
        // The gap that the last catch-up has closed.
        let mut closed = None;
        let ended = async {
            loop {
                let failure = match Box::pin(relay(&config, gap, &process, traces.as_ref(), &mut shutdown)).await {
                    Err(failure) if catch_up::closes(&failure.faults, policy) => failure,
                    // Only on request: a copy of the database for tests must not publish to the stream of the original by itself.
                    Err(failure)
                        if args.catch_up
                            && config.polls()
                            && failure.faults.iter().any(|fault| fault.code == OTHER_CLUSTER) =>
                    {
                        failure
                    }
                    ended => return ended,
                };
                // --accept-gap is about what was found at the start only.
                gap = Gap::Refuse;
                let what: Vec<String> = failure.faults.iter().map(Fault::summary).collect();
                if closed.as_ref() == Some(&what) {
                    // The same gap again: more catch-ups would be an endless loop.
                    return Err(failure);
                }
                let caught_up = Box::pin(caught_up(&config, policy, &process, failure.faults, &mut shutdown)).await?;
                closed = (caught_up == CaughtUp::Here).then_some(what);
                if caught_up == CaughtUp::Stopped {
                    let fault = Fault::new(
                        NOT_DRAINED,
                        "stopped in the middle of a catch-up: some events are not published yet",
                    );
                    return Err(fault.hint("nothing is lost: the next start repeats the catch-up").into());
                }
            }
        };
        let ended = ended.await;
        if let Some(traces) = traces {
            traces.finish(&mut shutdown).await;
        }
        ended
    });
    // A DNS lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    // The error is printed as text later. A program that reads the log needs it as a log line, too.
    if let Err(failure) = &result
        && telemetry::is_for_machines(&config.log)
    {
        for fault in &failure.faults {
            error!(code = %fault.code, error = fault.summary(), hint = fault.hint.as_deref(), "the relay ends");
        }
    }
    result
}

/// Reports that the process is alive while it waits for `other`, such as a server that does not answer.
async fn staying_alive<F: Future>(views: &Views, other: F) -> F::Output {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    tokio::pin!(other);
    loop {
        tokio::select! {
            biased;
            output = &mut other => return output,
            _ = ticks.tick() => views.mark_alive(),
        }
    }
}

/// Counts the connections to NATS that were lost, until it is dropped.
async fn count_lost(views: &Views) -> Infallible {
    let mut sink = views.sink_watch();
    let mut connected = false;
    while sink.changed().await.is_ok() {
        let now = sink.borrow_and_update().connected;
        if connected && !now {
            views.count_lost_sink();
        }
        connected = now;
    }
    std::future::pending().await
}

/// The reason that is shown while missing events are looked for.
const PREPARING: &str = "finding out which events are missing, and waiting for older transactions to end";

/// The pause between a failed catch-up and the next one.
const CATCH_UP_AGAIN: Duration = Duration::from_secs(2);

/// How a catch-up ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CaughtUp {
    /// Nothing is missing any more.
    Here,
    /// Another relay does it, or did.
    Elsewhere,
    /// It was stopped.
    Stopped,
}

/// Publishes the events that the slot lost from the table, and retries as often as necessary.
async fn caught_up(
    config: &Config,
    policy: Policy,
    process: &ProcessState,
    mut lost: Vec<Fault>,
    shutdown: &mut Shutdown,
) -> Result<CaughtUp, Failure> {
    for fault in &lost {
        warn!(code = %fault.code, error = fault.summary(), "publishing the missing events from the table");
        process.changes.note(Part::Relay, Some(fault.code.name()), "publishing the missing events from the table");
    }
    let mut last_warned = None;
    loop {
        let attempt = async {
            let views = assemble(config, Gap::Refuse, process)?.views;
            views.catches_up(CatchingUp { first: Some(PREPARING), ..CatchingUp::default() });
            let admin = serve_views(config, &views).await?;
            let prepared = tokio::select! {
                biased;
                () = shutdown.draining() => Err(None),
                prepared = staying_alive(&views, Box::pin(catch_up::prepare(config, Failover::Off, (policy, Compare::Unconfirmed), process))) => prepared.map_err(Some),
            };
            end_admin(admin).await;
            let prepared = match prepared {
                Ok(Some(prepared)) => prepared,
                Ok(None) => return Ok(Ended::Done),
                Err(None) => return Ok(Ended::Stopped),
                Err(Some(fault)) => return Err(fault.into()),
            };
            let admin = serve_views(config, prepared.views()).await?;
            let progress = Box::new(Progress::logged("catching up"));
            let ended = Box::pin(prepared.run(shutdown, progress)).await;
            end_admin(admin).await;
            ended
        };
        let failure = match Box::pin(attempt).await {
            Ok(Ended::Done) => return Ok(CaughtUp::Here),
            Ok(Ended::Stopped) => return Ok(CaughtUp::Stopped),
            Err(failure) => failure,
        };
        if failure.faults.iter().any(|fault| fault.code == SLOT_ACTIVE) {
            tokio::time::sleep(CATCH_UP_AGAIN).await;
            return Ok(CaughtUp::Elsewhere);
        }
        let again =
            |fault: &Fault| fault.action == Action::Retry || fault.code == CATCH_UP && fault.action == Action::Gap;
        if failure.faults.is_empty() || !failure.faults.iter().all(again) {
            // Report both the gap and why the catch-up could not close it.
            lost.extend(failure.faults);
            return Err(Failure { exit: Exit::Gap, faults: lost });
        }
        for fault in &failure.faults {
            // Some faults last until a person fixes them, so do not repeat the warning.
            if last_warned.replace(fault.code) != Some(fault.code) {
                let hint = fault.hint.as_deref();
                warn!(code = %fault.code, error = fault.summary(), hint, "the catch-up starts again");
            }
        }
        tokio::select! {
            () = shutdown.draining() => return Ok(CaughtUp::Stopped),
            () = tokio::time::sleep(CATCH_UP_AGAIN) => {}
        }
    }
}

/// Serves the admin endpoint, checks both servers and publishes events.
async fn relay(
    config: &Config,
    gap: Gap,
    process: &ProcessState,
    traces: Option<&Traces>,
    shutdown: &mut Shutdown,
) -> Result<Exit, Failure> {
    let mut relay = assemble(config, gap, process)?;
    if let Some(traces) = traces {
        relay = traces.follow(relay)?;
    }
    let admin = serve_views(config, &relay.views).await?;
    info!(
        version = env!("CARGO_PKG_VERSION"),
        slot = config.source.slot,
        publication = (!config.polls()).then_some(&*config.source.publication),
        tables = config.table_names(),
        stream = config.stream.stream,
        subjects = config.stream.subject_space,
        "starting"
    );
    let result = tokio::select! {
        biased;
        () = shutdown.draining() => Err(unreached()),
        checked = staying_alive(&relay.views, checked(config, relay.pipeline.source().control())) => match checked {
            Ok(()) => tokio::select! {
                result = Box::pin(pipeline(relay.pipeline, shutdown)) => {
                    result.and_then(|stopped| confirmed(stopped, &relay.views))
                }
                never = count_lost(&relay.views) => match never {},
                never = Box::pin(retention::keep(config, &relay.views)) => match never {},
            },
            Err(failure) => Err(failure),
        },
    };
    end_admin(admin).await;
    result
}

/// Ends the admin endpoint.
async fn end_admin(admin: Serving) {
    if let Some((end, task)) = admin.answering {
        drop(end);
        // Clients that still read a response after this time are not waited for.
        let _ = tokio::time::timeout(ADMIN_GRACE, task).await;
    }
}

/// What reports the state of the relay.
struct Serving {
    /// An admin endpoint that answers until the sender is dropped.
    answering: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    /// Reports to systemd until it is dropped.
    _notifier: JoinSet<()>,
}

/// Binds the admin endpoint and answers from the views of a relay.
async fn serve_views(config: &Config, views: &Arc<Views>) -> Result<Serving, Fault> {
    let (source, sampled) = (Arc::clone(views), Arc::clone(views));
    let answers = Answers {
        source: Arc::new(move || source.snapshot()),
        registry: views.registry.clone(),
        process: views.process.clone(),
        consumers: ConsumerMonitor::start(config),
        targets: TargetMonitor::start(config),
        actions: Actions::new(config),
    };
    let samples = async move {
        let mut ticks = beats(process_state::EVERY);
        loop {
            ticks.tick().await;
            sampled.sample();
        }
    };
    let notifier = || notify::start(&answers.source);
    let Some(listen) = &config.admin_listen else {
        return Ok(Serving { answering: None, _notifier: notifier() });
    };
    let admin = Admin::bind(listen).await?;
    let address = admin.address();
    info!(%address, "admin endpoint listens");
    if !address.ip().is_loopback() {
        let token = if answers.actions.is_some() { ", and admin.token is sent unencrypted" } else { "" };
        warn!(%address, "the admin endpoint listens on the network: everybody who can reach it can read it{token}");
    }
    let notifier = notifier();
    let (sender, receiver) = oneshot::channel::<()>();
    let task = tokio::spawn(async move {
        let end = async move { drop(receiver.await) };
        let ended = tokio::select! {
            ended = admin.serve(answers, end) => ended,
            () = samples => Ok(()),
        };
        if let Err(error) = ended {
            warn!(%error, "admin endpoint ended");
        }
    });
    Ok(Serving { answering: Some((sender, task)), _notifier: notifier })
}

/// Checks both servers. A fault that may be temporary is left to the pipeline, which retries. Any other fault stops the start.
async fn checked(config: &Config, control: SharedControl) -> Result<(), Failure> {
    let preflight = Preflight::make(config, &control).await;
    for (end, check) in preflight.checks() {
        match &check.finding {
            Finding::Good(found) => tracing::debug!(end, check = check.name, found, "check passed"),
            Finding::Warning { message, hint } => warn!(end, check = check.name, found = message, hint, "check warns"),
            Finding::Fault(fault) if fault.action == Action::Retry => {
                let hint = fault.hint.as_deref();
                warn!(end, check = check.name, code = %fault.code, error = fault.summary(), hint, "waiting until this is fixed");
            }
            // Printed at the end, all together.
            Finding::Fault(_) => {}
        }
    }
    let (faults, _) = preflight.into_faults();
    if faults.is_empty() {
        return Ok(());
    }
    let gap = faults.iter().any(|fault| fault.action == Action::Gap);
    Err(Failure { exit: if gap { Exit::Gap } else { Exit::CheckFault }, faults })
}

/// Runs the pipeline: the first signal lets it drain, the second drops it.
async fn pipeline(
    pipeline: Pipeline<RelaySource, JetStreamSink, Store, RelayDeadLetters>,
    shutdown: &mut Shutdown,
) -> Result<Stopped, Failure> {
    let (stop, stopped) = watch::channel(false);
    // A separate task, so that its wake-ups do not poll the other futures of this process.
    let mut running = JoinSet::new();
    running.spawn(pipeline.run(stopped));
    let mut aborting = shutdown.clone();
    loop {
        tokio::select! {
            biased;
            // 1. Nothing may keep the second signal waiting.
            () = aborting.aborting() => {
                let fault = halt(ABORTED, "aborted by a second signal before all events were acknowledged");
                return Err(fault.hint("nothing is lost: events that were not confirmed are read again at the next start").into());
            }
            // 2. The first signal is passed on once.
            () = shutdown.draining(), if !*stop.borrow() => drop(stop.send_replace(true)),
            // 3. The work itself.
            Some(ended) = running.join_next() => {
                let ended = ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                return ended.map_err(Failure::from);
            }
        }
    }
}

/// Returns the result of a stop. The stream or the subjects may be changed before the next start only if everything is confirmed.
fn confirmed(stopped: Stopped, views: &Views) -> Result<Exit, Failure> {
    let Snapshot { status, standby, .. } = views.snapshot();
    if stopped.drained {
        // If another relay has the slot, that relay is responsible for confirming.
        let knows = standby || !status["source"]["history"].is_null();
        return if knows { Ok(Exit::Done) } else { Err(unreached()) };
    }
    let events = status["window"]["events"].as_u64().filter(|events| *events > 0);
    let events = events.map_or_else(|| "events".to_owned(), |events| format!("{events} events"));
    let position = stopped
        .confirmed
        .map_or_else(|| "none was confirmed".to_owned(), |lsn| format!("all before {lsn} are confirmed"));
    let fault = Fault::new(NOT_DRAINED, format!("stopped with {events} unconfirmed; {position}"));
    Err(fault.hint(NOTHING_LOST).into())
}

/// The hint after a stop with unconfirmed events.
const NOTHING_LOST: &str = "nothing is lost: the next start looks them up in the stream and publishes what is missing; until then, do not \
 change nats.stream or route.subject";

/// The error for a relay that was stopped before it read the position of the previous run from the database.
fn unreached() -> Failure {
    let what = "stopped before the database was reached: an earlier run may have left events unconfirmed";
    Fault::new(NOT_DRAINED, what).hint(NOTHING_LOST).into()
}

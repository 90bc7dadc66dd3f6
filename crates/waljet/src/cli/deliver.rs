//! `waljet deliver`: sends the events of the stream to HTTP endpoints.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use prometheus::Registry;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{error, info, warn};
use waljet_deliver::error::{SETTINGS, TABLES};
use waljet_deliver::{Deliverer, Observer, OnGap, Prepared, Source, State, Targets};
use waljet_fault::{Action, Fault};

use super::{Global, runtime};
use crate::admin::{Admin, DelivererAnswers};
use crate::deliver::observer::ProcessObserver;
use crate::deliver::{checks, reload, source};
use crate::{signal, telemetry};
use waljet_config::Config;
use waljet_job::Shutdown;
use waljet_job::error::{ABORTED, START};
use waljet_job::halt;
use waljet_job::{Exit, Failure};
use waljet_relay::spans::Traces;

/// The pause before a server is tried again at the start.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);

/// Send events to HTTP endpoints.
#[derive(Debug, Args)]
pub(crate) struct Deliver {
    /// Start although the stream has lost events: targets may miss them
    #[arg(long)]
    accept_gap: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Deliver) -> Result<Exit, Failure> {
    let config = global.load()?;
    telemetry::start(&config.log).map_err(|fault| Failure::usage([fault]))?;
    let prepared = Prepared::new(config.deliver.options.clone()).map_err(|fault| Failure::usage([fault]))?;
    if let Some((what, hint)) = checks::missing_headers(&config) {
        warn!(hint, "{what}");
    }
    allow_many_connections();
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let (mut shutdown, _signals) = signal::listen()?;
        let traces = Traces::of(&config);
        let (changes, settings) = watch::channel(Arc::new(prepared));
        let mut tasks = JoinSet::new();
        tasks.spawn(reload::follow(global.inputs(), config.deliver.clone(), changes));
        let answers = serve(&config, traces.as_ref(), &mut tasks).await?;
        let ended = Box::pin(deliver(&config, args, (answers, settings), &mut shutdown)).await;
        tasks.shutdown().await;
        if let Some(traces) = traces {
            traces.finish(&mut shutdown).await;
        }
        ended
    });
    // A DNS lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    if let Err(fault) = &result
        && telemetry::is_for_machines(&config.log)
    {
        error!(code = %fault.code, error = fault.summary(), hint = fault.hint, "the deliverer ends");
    }
    Ok(result.map(|()| Exit::Done)?)
}

/// The usual limit of 1,024 open files is too low for the requests in flight and the idle connections together.
fn allow_many_connections() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum.or(Some(10_240)), maximum })
    {
        warn!(%error, "the limit of open files cannot be raised; requests may fail if it is below 2048");
    }
}

/// Creates the metrics, and starts the admin endpoint.
async fn serve(
    config: &Config,
    traces: Option<&Traces>,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<DelivererAnswers>, Fault> {
    let registry = Registry::new();
    let recorder = traces.map(|traces| traces.recorder(&registry)).transpose()?;
    let observer =
        ProcessObserver::new(registry, recorder).map_err(|error| halt(START, "register the metrics").cause(error))?;
    let answers = Arc::new(DelivererAnswers {
        observer: Arc::new(observer),
        targets: Targets::new(&config.source.connect),
        source: OnceLock::new(),
    });
    let Some(listen) = &config.deliver.listen else { return Ok(answers) };
    let hint = "set deliver.listen to a free address of this machine, or to \"off\"";
    match Admin::bind(&listen.address).await {
        Ok(admin) => {
            info!(address = %admin.address(), "admin endpoint listens");
            tasks.spawn(admin.serve_deliverer(answers.clone()));
        }
        // A standby on the same machine works without further settings.
        Err(fault) if listen.is_default => {
            warn!(code = %fault.code, error = fault.summary(), hint, "running without an admin endpoint");
        }
        Err(fault) => return Err(fault.hint(hint)),
    }
    Ok(answers)
}

async fn deliver(
    config: &Config,
    args: &Deliver,
    (answers, settings): (Arc<DelivererAnswers>, watch::Receiver<Arc<Prepared>>),
    shutdown: &mut Shutdown,
) -> Result<(), Fault> {
    let source = tokio::select! {
        source = wait_for_servers(config, &answers) => source?,
        () = shutdown.draining() => return Ok(()),
    };
    let host = std::env::var("HOSTNAME").or_else(|_| std::fs::read_to_string("/etc/hostname")).unwrap_or_default();
    let (stopping, stop) = watch::channel(false);
    let deliverer = Deliverer {
        database: config.source.connect.clone(),
        source: answers.source.get_or_init(|| source).clone(),
        settings,
        observer: answers.observer.clone(),
        owner: format!("{}:{}", host.trim(), std::process::id()),
        on_gap: if args.accept_gap { OnGap::Accept } else { OnGap::Stop },
        stop,
        drain_timeout: config.drain_timeout,
    };
    let aborted = async {
        shutdown.draining().await;
        stopping.send_replace(true);
        shutdown.aborting().await;
    };
    // In a task: the future of `block_on` is polled only between groups of tasks, and each time after a system call.
    tokio::select! {
        ended = tokio::spawn(deliverer.run()) => ended.map_err(|error| halt(START, "run the deliverer").cause(error))?,
        () = aborted => Err(halt(ABORTED, "a second signal ended the deliverer").hint("nothing is lost: the last events are sent again")),
    }
}

async fn wait_for_servers(config: &Config, answers: &DelivererAnswers) -> Result<Source, Fault> {
    loop {
        let state = match Box::pin(connect(config, &answers.targets)).await {
            Err(fault) if fault.action == Action::Retry => State::from(&fault),
            connected => return connected,
        };
        if answers.observer.current().as_ref() != Some(&state) {
            state.log();
        }
        answers.observer.state(&state);
        tokio::time::sleep(CONNECT_AGAIN).await;
    }
}

async fn connect(config: &Config, targets: &Targets) -> Result<Source, Fault> {
    match targets.overview().await {
        Err(fault) if fault.code == TABLES => {
            let done = waljet_postgres::init_deliver(&config.source.connect, &[]).await?;
            info!("created {}", done.what);
        }
        found => drop(found?),
    }
    match targets.register(&config.deliver.options).await {
        Err(fault) if fault.code != SETTINGS => Err(fault),
        // A name that a row has taken must not stop all other targets. The owner logs it.
        _ => source(config).await,
    }
}

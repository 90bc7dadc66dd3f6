//! One turn of a process: it stands by until it gets a lease for its store, and then runs the parts.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info, warn};
use waljet_config::Settings;
use waljet_dispatch::Monitor;
use waljet_fault::{Action, Code, Fault};
use waljet_job::{Failure, Shutdown, Trigger};
use waljet_ops::error::{MAY_BE_COPY, SERVE};
use waljet_ops::init::create_stream;
use waljet_pipeline::error::{JOURNAL, NOT_DRAINED, OTHER_CLUSTER, STREAM_AHEAD};
use waljet_postgres::installation::served::STORE_LEASE;
use waljet_relay::assemble::{Idle, Views};
use waljet_relay::journal::{self, Filled, Spare};
use waljet_relay::service::{OnGap, Service};
use waljet_relay::source::is_read;

use super::settings::Prepared;
use super::{APPLICATION_NAME, Context};
use crate::deliverer;
use crate::machine::settings_file::{SettingsFile, create_own};
use crate::process::{CompanionHandles, Companions, MainPart};

/// The pause between two looks of a process that stands by.
const LOOK: Duration = Duration::from_millis(200);
/// The pause between two renewals of the lease, and after a fault.
const RENEW: Duration = Duration::from_secs(1);
/// The pause before a relay starts again that has ended. An operator may have repaired something meanwhile.
const START_AGAIN: Duration = Duration::from_secs(10);

/// Why a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The process stops.
    Stopped,
    /// The store may have events that the journal gives other sequences, or the database is another one.
    Outdated,
}

pub(super) struct Turn<'a> {
    context: &'a Context<'a>,
    prepared: &'a Prepared,
    relay: Service<'a>,
    on_gap: OnGap,
    place: String,
}

impl<'a> Turn<'a> {
    pub(super) fn new(context: &'a Context<'a>, prepared: &'a Prepared, is_first: bool) -> Result<Self, Fault> {
        let on_gap = match prepared.config.relay.catches_up {
            _ if is_first && context.request.accepts_gap => OnGap::Accept,
            // The set-up has made sure that the database is no copy.
            true => OnGap::CatchUp,
            false => OnGap::AsConfigured,
        };
        let relay = Service::new(&prepared.config.relay, on_gap)?;
        Ok(Self { context, prepared, relay, on_gap, place: context.base.place() })
    }

    pub(super) async fn take(&self) -> Result<Ended, Failure> {
        let (Context { base, host, database, .. }, config) = (self.context, &self.prepared.config);
        let mut spare = base.own_nats.is_some().then(|| Spare::new(&config.relay));
        let admin = base.start_admin(*host, config, MainPart::Relay(self.relay.handle()), CompanionHandles::default());
        let mut stop = self.context.stop.clone();
        let outdated = async {
            self.database_changed().await;
            // The process that leads needs its lease to complete the journal.
            sleep(STORE_LEASE).await;
        };
        let has_lease = tokio::select! {
            biased;
            () = stop.draining() => return Ok(Ended::Stopped),
            () = outdated => false,
            has_lease = self.relay.idle(async |views| Box::pin(self.stand_by(spare.as_mut(), views)).await) => has_lease?,
        };
        if !has_lease {
            return Ok(Ended::Outdated);
        }

        let [(stopping, shutdown), (releasing, mut workers_ended)] = [(); 2].map(|()| Trigger::new());
        let parts = async {
            // The other process has written the end of its journal since the last look.
            if let Some(mut spare) = spare.take()
                && let Ok(Ok(Filled::Outdated)) = timeout(STORE_LEASE, spare.fill(&mut |_| {})).await
            {
                return Ok(Ended::Outdated);
            }
            drop(admin);
            Box::pin(self.run_parts(workers_ended.draining(), shutdown)).await?;
            Ok(if self.context.stop.has_begun() { Ended::Stopped } else { Ended::Outdated })
        };
        let lease = async {
            tokio::select! {
                () = self.keep_lease() => {}
                // This cannot wait until the parts have stopped: the lease may have ended by then.
                () = self.database_changed() => self.complete_journal().await,
            }
            stopping.drain();
            releasing.drain();
        };
        let signals = async {
            stop.draining().await;
            stopping.drain();
            stop.aborting().await;
            stopping.advance();
        };
        let command = async {
            self.context.command_ended.clone().draining().await;
            releasing.drain();
        };
        let ended = tokio::select! {
            ended = parts => ended,
            (never, ..) = async { tokio::join!(self.keep_stream(), lease, signals, command) } => match never {},
        };
        self.complete_journal().await;
        // If this fails, the lease ends by itself.
        let _ = timeout(STORE_LEASE, database.end_lease()).await;
        ended
    }

    /// Ends when the built-in store may have events that the database has lost. No part can connect to it from then on.
    async fn database_changed(&self) {
        let Some(fence) = &self.prepared.config.relay.source.connect.fence else { return std::future::pending().await };
        fence.outdated().await;
        warn!("the database was restarted, restored or has failed over: the store of NATS is filled from it again");
    }

    /// Saves the order of the last events, which only the built-in store knows if the relay has lost its database.
    async fn complete_journal(&self) {
        let mut relay = self.prepared.config.relay.clone();
        relay.source.connect = relay.source.connect.named(APPLICATION_NAME);
        if relay.source.connect.fence.take().is_none() {
            return;
        }
        let complete = async {
            if self.context.database.renew_lease(&self.place).await? { journal::complete(&relay).await } else { Ok(()) }
        };
        // After that time, another process may lead.
        let error = match timeout(STORE_LEASE, complete).await {
            Ok(Ok(())) => return,
            Ok(Err(fault)) => fault.summary(),
            Err(elapsed) => elapsed.to_string(),
        };
        warn!(code = %JOURNAL, error, "the journal may lack the last events of the store");
    }

    /// Keeps the store filled until the process has a lease. Returns `false` if it has to begin again instead.
    async fn stand_by(&self, mut spare: Option<&mut Spare<'_>>, views: &Views) -> bool {
        let (mut logged, mut is_back, mut has_said): (Option<Code>, _, _) = (None, None, false);
        views.show_idle(Idle::Filling(Default::default()));
        loop {
            let look = async {
                if !self.context.database.is_installed_at(&self.place).await? {
                    return Ok(Some(false));
                }
                if let Some(spare) = &mut spare
                    && self.fill(spare, views, has_said).await? == Filled::Outdated
                {
                    return Ok(Some(false));
                }
                // After a restart of the database, the process that leads gets the time to renew its lease.
                let is_patient = logged.is_some() && is_back.get_or_insert_with(Instant::now).elapsed() < STORE_LEASE;
                Ok::<_, Fault>((!is_patient && self.take_lease().await?).then_some(true))
            };
            match look.await {
                Ok(Some(has_lease)) => return has_lease,
                Ok(None) => {
                    if !std::mem::replace(&mut has_said, true) {
                        info!("standing by: another process works with this database");
                    }
                    views.show_idle(Idle::StandingBy);
                    sleep(LOOK).await;
                }
                Err(fault) => {
                    if is_back.take().is_some() | (logged.replace(fault.code) != Some(fault.code)) {
                        warn!(code = %fault.code, error = fault.summary(), hint = fault.hint, "waiting until this is fixed");
                    }
                    views.show_idle(Idle::from(&fault));
                    sleep(RENEW).await;
                    self.create_missing_stream().await;
                }
            }
        }
    }

    /// Adds the newest events to the store. Only the first time takes long, and keeps the process from being ready.
    async fn fill(&self, spare: &mut Spare<'_>, views: &Views, is_ready: bool) -> Result<Filled, Fault> {
        let mut shown = None;
        let mut show = |progress: waljet_pipeline::journal::Progress| {
            if !is_ready {
                views.show_idle(Idle::Filling(progress));
                shown
                    .get_or_insert_with(|| self.context.host.begin("filling the store of NATS"))
                    .show(progress.done, progress.total);
            }
        };
        spare.fill(&mut show).await
    }

    async fn take_lease(&self) -> Result<bool, Fault> {
        let Context { base, database, .. } = self.context;
        // `waljet run` takes no such lease, and its NATS server is another one.
        let is_used = database.is_used_by_another(base.store()).await?
            || base.own_nats.is_some() && is_read(&self.prepared.config.relay).await?;
        Ok(!is_used && database.take_lease(base.store(), &self.place).await?)
    }

    /// Ends when the lease is lost. While the database does not answer, no part can do anything, so that is no reason.
    async fn keep_lease(&self) {
        let database = self.context.database.beside_parts(&self.prepared.config.relay.source.connect).await;
        loop {
            sleep(RENEW).await;
            match database.renew_lease(&self.place).await {
                Ok(true) => {}
                Ok(false) => break,
                // The parts report the database.
                Err(fault) if fault.action == Action::Retry => continue,
                Err(fault) => break warn!(code = %fault.code, error = fault.summary(), "the lease cannot be renewed"),
            }
            if let Ok(Some(timeline)) = database.new_timeline().await {
                let hint = "if this database is a copy, stop waljet serve, and run: waljet copy --yes";
                warn!(code = %MAY_BE_COPY, timeline, hint, "the database has a new timeline: it has failed over, or was restored");
            }
        }
        warn!(
            "another process has taken over, or the database has changed: the parts stop, and this process stands by"
        );
    }

    /// Creates the stream again whenever NATS has lost it.
    async fn keep_stream(&self) -> Infallible {
        loop {
            sleep(2 * RENEW).await;
            let status = self.relay.handle().views().snapshot();
            if !status.pipeline.ready && !status.is_standby() {
                self.create_missing_stream().await;
            }
        }
    }

    async fn create_missing_stream(&self) {
        // The relay reports a stream that stays missing.
        if let Err(fault) = Box::pin(create_stream(&self.prepared.config.relay)).await {
            debug!(code = %fault.code, error = fault.summary(), "could not look for the stream");
        }
    }

    /// Runs relay, dispatcher and deliverer. After the `shutdown`, the dispatcher stays for the `workers`.
    async fn run_parts(&self, workers: impl Future<Output = ()>, shutdown: Shutdown) -> Result<(), Failure> {
        let (Context { base, host, traces, .. }, Prepared { config, inputs }) = (self.context, self.prepared);
        let of_deliverer =
            if self.on_gap == OnGap::Accept { waljet_deliver::OnGap::Accept } else { waljet_deliver::OnGap::Stop };
        let deliverer = || deliverer::Service::new(Arc::clone(config), inputs.clone(), of_deliverer, *traces);
        let deliverer = config.deliver.is_used().then(deliverer).transpose()?;
        let _settings = inputs.settings.as_ref().and_then(publish);
        let (companions, handles) = Companions::start(config, self.on_gap, Some(Monitor::default()), deliverer)?;
        let _admin = base.start_admin(*host, config, MainPart::Relay(self.relay.handle()), handles);
        Ok(companions.beside_and_until(self.keep_relay_running(shutdown.clone()), workers, shutdown).await?)
    }

    /// Runs the relay. If it ends, the process shows why, and its command continues.
    async fn keep_relay_running(&self, mut shutdown: Shutdown) -> Result<(), Fault> {
        let mut logged = Vec::new();
        while let Err(Failure { mut faults, .. }) =
            self.relay.run(shutdown.clone(), self.context.traces, self.context.host).await
        {
            // The next process continues where the checkpoint is.
            faults.retain(|fault| fault.code != NOT_DRAINED);
            for fault in &mut faults {
                if let Some(hint) = fault.hint.as_mut().filter(|_| fault.action == Action::Gap) {
                    if fault.code == STREAM_AHEAD || fault.code == OTHER_CLUSTER {
                        hint.insert_str(0, "after a move to another server, WALJET_POSTGRES__SOURCE=poll continues from the table; or ");
                    }
                    hint.push_str("; waljet serve takes the flag --accept-gap, too: add it for one start");
                }
                if !logged.contains(&fault.code) {
                    error!(code = %fault.code, error = fault.summary(), hint = fault.hint, "the relay has stopped");
                }
            }
            logged = faults.iter().map(|fault| fault.code).collect();
            let wait = self.relay.idle(async |views| {
                faults.first().into_iter().for_each(|fault| views.show_idle(fault.into()));
                timeout(START_AGAIN, shutdown.draining()).await
            });
            if wait.await?.is_ok() {
                break;
            }
        }
        Ok(())
    }
}

/// Lets other commands on this machine find the process.
fn publish(settings: &Settings) -> Option<SettingsFile> {
    let spare = Settings::spare_folder();
    let written = SettingsFile::write(Path::new(Settings::FOLDER), settings)
        .or_else(|_| create_own(&spare).and_then(|()| SettingsFile::write(&spare, settings)));
    let hint = "start waljet serve in a folder where it may write, or set TMPDIR to one";
    written.inspect_err(|error| warn!(code = %SERVE, %error, hint, "other commands will not find this process")).ok()
}

//! Lease-based leader election for `waljet serve`: how a process acquires, renews and releases the lease for its store
//! during one cycle. While it waits, it keeps its store filled as a warm standby.
//!
//! A store is the temporary data of a process's built-in NATS server. It is filled from the outbox rows and the journal
//! (PostgreSQL's index of published events). Only the leader runs the parts: relay, dispatcher and webhook sender. The
//! fence stops them from connecting to a database that was restarted or restored since the store was filled.

use std::cell::{Cell, OnceCell};
use std::path::Path;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};
use waljet_config::Settings;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_job::Job;
use waljet_ops::check::StandbyChecks;
use waljet_ops::error::{MAY_BE_COPY, SERVE};
use waljet_ops::init::create_stream;
use waljet_pipeline::error::{JOURNAL, SLOT_ACTIVE};
use waljet_pipeline::journal::RefillProgress;
use waljet_pipeline::log_fault;
use waljet_postgres::installation::served::STORE_LEASE;
use waljet_postgres::{RepairLock, SharedControlConnection};
use waljet_relay::assemble::{Idle, StatusViews};
use waljet_relay::journal::{self, Filled, StandbyStream};
use waljet_relay::service::RelayService;
use waljet_relay::{gap, is_outage};

use super::state::StatusPublisher;
use super::{APPLICATION_NAME, Context};
use crate::machine::settings_file::{SettingsFile, create_own};
use crate::plan::{Cycle, CycleConfig, Waited};
use crate::probes::Probes;
use crate::process::{CompanionHandles, MainPart};
use crate::standby::{Standby, StandbyAction};

/// How often a standby polls the lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two renewals of the lease, and after a fault.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// In a smaller store, the files of NATS leave so little space that the relay evicts after every few events.
const SMALL_STORE: u64 = 12 << 20;

pub(super) struct ServeCycle<'a> {
    context: &'a Context<'a>,
    prepared: CycleConfig,
    /// The name or address under which the installation is recorded. A copy of the database has another one.
    location: String,
    has_lease: Cell<bool>,
    /// Whether commands take the state of this process from the database.
    shows_state: Cell<bool>,
}

/// The state of a process while it stands by.
struct StandbyState<'a> {
    views: &'a StatusViews,
    /// Fills the built-in store. `None` with an external NATS server.
    spare: Option<StandbyStream<'a>>,
    /// When the process began to stand by.
    since: Instant,
    rules: Standby,
    checks: StandbyChecks,
    /// The leader's progress from before the last poll, if that poll found a leader and filled this process's store. It
    /// is an empty string if the progress was not read then. While it stays the same, there is nothing new to fill in.
    last_progress: Option<String>,
    /// The result of the last standby checks.
    checked: Option<Result<(), Fault>>,
}

impl Cycle for ServeCycle<'_> {
    fn prepared(&self) -> &CycleConfig {
        &self.prepared
    }

    fn stand_by<'a>(&'a self, relay: &'a RelayService<'a>, probes: &'a Probes<'a>) -> Job<'a, Waited> {
        Box::pin(async move {
            let main = MainPart::Relay(relay.handle());
            let _admin = probes.start_if_possible(&self.prepared.config, main, CompanionHandles::default());
            let outdated = async {
                self.database_changed().await;
                // The process that leads needs its lease to complete the journal.
                sleep(STORE_LEASE).await;
            };
            tokio::select! {
                biased;
                () = outdated => Ok(Waited::Outdated),
                waited = relay.idle(async |views| Box::pin(self.wait_for_lease(views)).await) => Ok(waited?),
            }
        })
    }

    fn watch<'a>(
        &'a self,
        relay: &'a RelayService<'a>,
        companions: &'a OnceCell<CompanionHandles>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let _settings = self.prepared.inputs.settings.as_ref().and_then(publish);
            tokio::select! {
                () = self.keep_lease(StatusPublisher::new(relay, companions)) => {}
                // This cannot wait until the parts have stopped: the lease may have ended by then.
                () = self.database_changed() => self.complete_journal().await,
                () = self.keep_stream(relay) => {}
            }
        })
    }

    fn prepare_release(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.context.database.log_in())
    }

    fn release(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            if self.has_lease.take() {
                self.complete_journal().await;
                // If this fails, the lease ends by itself.
                let _ = timeout(STORE_LEASE, self.context.database.end_lease()).await;
            }
        })
    }
}

impl<'a> ServeCycle<'a> {
    pub(super) fn new(context: &'a Context<'a>, prepared: CycleConfig) -> Self {
        Self {
            context,
            prepared,
            location: context.base.location(),
            has_lease: Cell::new(false),
            shows_state: Cell::new(false),
        }
    }

    /// Keeps the store filled until the process acquires the lease, or has to start over.
    async fn wait_for_lease(&self, views: &StatusViews) -> Waited {
        let (Context { base, database, .. }, relay) = (self.context, &self.prepared.config.relay);
        // Avoid the connection that the tasks of this process share, where the admin endpoint's first queries would
        // slow the filling down. This bypasses the fence, but an outdated store is still never used: no part could log
        // in.
        let common = &relay.source.connect;
        let of_journal = if database.has_settings_of(common) { database.options(None) } else { common.clone() };
        let spare = base.own_nats.is_some().then(|| StandbyStream::new(relay, of_journal));
        let max_store = relay.max_store;
        if spare.is_some() && max_store.is_some_and(|bytes| bytes < SMALL_STORE) {
            let hint = "give serve.max_store 32MiB or more, and the temporary directory twice as much free space";
            warn!(code = %SERVE, max_store, hint, "the built-in store is so small that events are published slowly");
        }
        let mut waiting = StandbyState {
            views,
            spare,
            since: Instant::now(),
            rules: Standby::default(),
            checks: StandbyChecks::default(),
            last_progress: None,
            checked: None,
        };
        let mut logged = None;
        views.set_idle(Idle::Filling(RefillProgress::default()));
        loop {
            match Box::pin(self.poll_lease(&mut waiting)).await {
                Ok(Some(waited)) => return waited,
                Ok(None) => {
                    logged = None;
                    if let Some(checked) = &waiting.checked {
                        views.set_idle(checked.as_ref().map_or_else(Idle::from, |()| Idle::StandingBy));
                    }
                    sleep(LEASE_POLL_INTERVAL).await;
                }
                Err(fault) => {
                    if logged.replace(fault.code) != Some(fault.code) {
                        log_fault!(warn, fault, "waiting until this is fixed");
                    }
                    waiting.rules.record_failed_poll();
                    // An outage affects the leader too, so it is no reason to replace a standby that passed its checks.
                    let stays_ready = matches!(waiting.checked, Some(Ok(()))) && is_outage(fault.code.name());
                    views.set_idle(if stays_ready { Idle::StandingBy } else { Idle::from(&fault) });
                    sleep(RENEW_INTERVAL).await;
                    self.create_missing_stream().await;
                }
            }
        }
    }

    /// Polls the lease once, and fills the store. Returns `None` if the process remains a standby.
    async fn poll_lease(&self, waiting: &mut StandbyState<'_>) -> Result<Option<Waited>, Fault> {
        let Context { base, database, .. } = self.context;
        let (relay, last_progress) = (&self.prepared.config.relay, waiting.last_progress.take());
        let database = database.sharing(&relay.source.connect);
        let progress = match last_progress {
            Some(_) => database.leader_progress(base.store(), &self.location).await?,
            None => None,
        };
        // While the leader is idle, a poll costs only that one query.
        let is_unchanged = progress.is_some() && progress == last_progress;
        let mut has_leader = true;
        if !is_unchanged {
            // `None` if the database no longer has this installation, and otherwise whether another store leads.
            let leader = async {
                let is_installed = database.is_installed_at(&self.location).await?;
                if is_installed { database.is_used_by_another(base.store()).await.map(Some) } else { Ok(None) }
            };
            let (leader, filled) = tokio::join!(leader, self.fill(waiting));
            let Some(is_used) = leader? else { return Ok(Some(Waited::Outdated)) };
            if filled? == Filled::Outdated {
                return Ok(Some(Waited::Outdated));
            }
            has_leader = is_used;
        }
        waiting.last_progress = (has_leader && waiting.spare.is_some()).then(|| progress.unwrap_or_default());
        // `waljet run` takes no such lease, and its NATS server is another one.
        let is_taken = has_leader || base.own_nats.is_some() && RepairLock::reader(&relay.source).await?.is_some();
        let now = waiting.since.elapsed();
        match if is_taken { waiting.rules.lease_is_taken(now) } else { waiting.rules.lease_is_free(now) } {
            StandbyAction::Wait => {}
            StandbyAction::Check => self.check(waiting).await,
            StandbyAction::WarnOfLongWait => {
                let hint = "to let workers on several machines share the work, set NATS_URL to the same server for all \
                            processes; if this process is only meant as a standby, no change is needed";
                warn!(code = %SERVE, hint, "still standing by: the workers of this process get no events");
            }
            StandbyAction::TakeLease => return self.take_lease(waiting).await,
        }
        Ok(None)
    }

    /// Adds the newest events to the store. Only the first time takes long, and keeps the process from being ready.
    async fn fill(&self, StandbyState { views, spare, checked, .. }: &mut StandbyState<'_>) -> Result<Filled, Fault> {
        let Some(spare) = spare else { return Ok(Filled::UpToDate) };
        let (host, is_first, mut shown) = (self.context.host, checked.is_none(), None);
        let mut show = |progress: RefillProgress| {
            if is_first {
                views.set_idle(Idle::Filling(progress));
                shown
                    .get_or_insert_with(|| host.begin("filling the store of NATS"))
                    .show(progress.done, progress.total);
            }
        };
        spare.fill(&mut show).await
    }

    /// Checks whether this process could lead, and logs the result if it has changed.
    async fn check(&self, waiting: &mut StandbyState<'_>) {
        let result = waiting.checks.could_lead(&self.prepared.config).await;
        let code = |result: &Result<(), Fault>| result.as_ref().err().map(|fault| fault.code);
        match &result {
            _ if waiting.checked.as_ref().map(code) == Some(code(&result)) => {}
            Ok(()) => info!("standing by: another process works with this database"),
            Err(fault) => {
                log_fault!(error, fault, "this process could not take over");
            }
        }
        waiting.rules.checked(waiting.since.elapsed(), &result);
        waiting.checked = Some(result);
    }

    /// Tries to take the lease, and then fills the store a last time. Returns `None` if another process was faster.
    async fn take_lease(&self, waiting: &mut StandbyState<'_>) -> Result<Option<Waited>, Fault> {
        // A repair needs the lease for a store of its own. With a shared server, only the relay stands by for it.
        let source = &self.prepared.config.relay.source;
        if waiting.spare.is_some()
            && let Some(holder) = RepairLock::holder(source, &SharedControlConnection::default()).await?
        {
            let fault = Fault::new(SLOT_ACTIVE, format!("a repair is running: {holder}"));
            return Err(fault.hint("no action is needed: this process starts when the repair has ended"));
        }
        if !self.context.database.take_lease(self.context.base.store(), &self.location).await? {
            return Ok(None);
        }
        self.has_lease.set(true);
        // The previous leader has written the end of its journal since the last poll. The lease is not being renewed
        // yet, so the fill has a timeout, and the relay does the rest.
        let (stored, filled) = tokio::join!(self.store_settings(), timeout(STORE_LEASE / 2, self.fill(waiting)));
        stored?;
        Ok(Some(if matches!(filled, Ok(Ok(Filled::Outdated))) { Waited::Outdated } else { Waited::MayLead }))
    }

    /// Lets commands on other machines find the events, if they cannot reach the NATS server.
    async fn store_settings(&self) -> Result<(), Fault> {
        let Context { base, database, .. } = self.context;
        let settings = base.own_nats.is_some().then(|| serde_json::json!(self.prepared.config.stored_settings));
        let database = database.sharing(&self.prepared.config.relay.source.connect);
        self.shows_state.set(database.store_settings(settings.as_ref()).await? && settings.is_some());
        Ok(())
    }

    /// Completes when the built-in store may hold events that the database has lost. From then on, the fence keeps all
    /// parts from connecting to the database.
    async fn database_changed(&self) {
        let Some(fence) = &self.prepared.config.relay.source.connect.fence else { return std::future::pending().await };
        fence.outdated().await;
        warn!("the database was restarted, restored or has failed over: the store of NATS is filled from it again");
    }

    /// Saves the order of the last events, which only the built-in store knows if the relay has lost its database.
    async fn complete_journal(&self) {
        let mut relay = self.prepared.config.relay.clone();
        let (database, connect) = (&self.context.database, &mut relay.source.connect);
        // Only a built-in store has a fence. It is removed here, since it may already reject all connections.
        if connect.fence.take().is_none() {
            return;
        }
        *connect =
            if database.has_settings_of(connect) { database.options(None) } else { connect.named(APPLICATION_NAME) };
        let complete = async {
            if database.renew_lease(&self.location, None).await? { journal::complete(&relay).await } else { Ok(()) }
        };
        // After that time, another process may lead.
        let error = match timeout(STORE_LEASE, complete).await {
            Ok(Ok(())) => return,
            Ok(Err(fault)) => fault.summary(),
            Err(elapsed) => elapsed.to_string(),
        };
        warn!(code = %JOURNAL, error, "the journal may lack the last events of the store");
    }

    /// Renews the lease, and completes when it is lost. An unresponsive database does not end it, since no part can do
    /// anything during that time anyway.
    async fn keep_lease(&self, mut state: StatusPublisher<'_>) {
        let database = self.context.database.beside_parts(&self.prepared.config.relay.source.connect).await;
        let mut next = Instant::now() + RENEW_INTERVAL;
        loop {
            tokio::select! {
                () = sleep_until(next) => {}
                () = state.has_become_ready(), if self.shows_state.get() => {}
            }
            let changed = if self.shows_state.get() {
                self.prepared.config.relay.invocation.printing(|| state.if_changed())
            } else {
                None
            };
            let renewed = database.renew_lease(&self.location, changed.as_ref()).await;
            // The pause includes the next request, which may have to wait for the connection.
            next = Instant::now() + RENEW_INTERVAL;
            match renewed {
                Ok(true) => changed.into_iter().for_each(|changed| state.note_stored(changed)),
                Ok(false) => break,
                // The parts report the database fault.
                Err(fault) if fault.action == Action::Retry => continue,
                Err(fault) => break warn!(code = %fault.code, error = fault.summary(), "the lease cannot be renewed"),
            }
            if let Ok(Some(timeline)) = database.new_timeline().await {
                let hint = hint!("if this database is a copy, stop waljet serve, and run: {}", command("copy --yes"));
                warn!(
                    code = %MAY_BE_COPY,
                    timeline,
                    hint = %hint.printed(),
                    "the database has a new timeline: it has failed over, or was restored"
                );
            }
        }
        warn!(
            "another process has taken over, or the database has changed: the parts stop, and this process stands by"
        );
    }

    /// Recreates the stream whenever NATS has lost it. Completes if a consumer needs a store with earlier events.
    async fn keep_stream(&self, relay: &RelayService<'_>) {
        loop {
            sleep(2 * RENEW_INTERVAL).await;
            // If a new store lacks the same events, another one would, too.
            if let Some(shortfall) = relay.handle().views().shortfall()
                && self.context.base.last_shortfall.replace(Some(shortfall.clone())).as_ref() != Some(&shortfall)
            {
                let (consumer, from) = (shortfall.consumer, shortfall.sequences.start);
                return info!(
                    consumer,
                    from, "a consumer without a dispatcher needs evicted events: filling a new store"
                );
            }
            let status = relay.handle().views().snapshot();
            if !status.pipeline.ready && !status.is_standby() {
                self.create_missing_stream().await;
            }
        }
    }

    async fn create_missing_stream(&self) {
        // A relay that is starting needs the connection to the database, so NATS is asked first.
        if gap::last_stored(&self.prepared.config.relay).await.is_ok() {
            return;
        }
        // The relay reports a stream that stays missing.
        if let Err(fault) = Box::pin(create_stream(&self.prepared.config.relay)).await {
            debug!(code = %fault.code, error = fault.summary(), "could not look for the stream");
        }
    }
}

/// Lets other commands on this machine find the process.
fn publish(settings: &Settings) -> Option<SettingsFile> {
    let spare = Settings::spare_folder();
    let written = SettingsFile::write(Path::new(Settings::FOLDER), settings)
        .or_else(|_| create_own(&spare).and_then(|()| SettingsFile::write(&spare, settings)));
    let hint = "start waljet serve in a writable directory, or set TMPDIR to one";
    written.inspect_err(|error| warn!(code = %SERVE, %error, hint, "other commands will not find this process")).ok()
}

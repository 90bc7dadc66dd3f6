//! Lease-based leader election for `waljet serve`, during one cycle (setup, standby, leading and stop) of a process.
//!
//! By default, each process has a built-in NATS server, whose temporary data is its *store*. Only one store may be in
//! use, so the processes compete for a lease in PostgreSQL. The holder leads, and runs the *parts*: relay, dispatcher
//! and webhook sender. The supervisor calls three methods in turn:
//!
//! 1. `stand_by` polls the lease. Meanwhile it keeps the store filled as a warm standby, from the outbox rows and the
//!    *journal* (PostgreSQL's index of published events). With durable consumers, it restores them and fills the store
//!    only once it has the lease.
//! 2. `watch` renews the lease while the process leads, and returns when the parts have to stop.
//! 3. `release` writes the store's last events and its durable consumers to the journal, and gives up the lease.
//!
//! After a restart, restore or failover of the database, a store may contain events that the database has lost. The
//! *fence* is a check that then rejects the parts' connections, and the process starts over with an empty store.

use std::cell::{Cell, OnceCell};
use std::path::Path;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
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
use waljet_pipeline::log_fault;
use waljet_pipeline::restore::RefillProgress;
use waljet_postgres::installation::served::STORE_LEASE;
use waljet_postgres::{RepairLock, SharedControlConnection};
use waljet_relay::assemble::{Idle, StatusViews};
use waljet_relay::journal::{self, Filled, StandbyStream};
use waljet_relay::service::RelayService;
use waljet_relay::{durables, observe};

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
    /// Whether this process writes its status to the database, for `waljet status` on other machines.
    publishes_status: Cell<bool>,
    /// Notified when the user's command may connect to NATS.
    admits_command: Notify,
}

/// The state of a process while it stands by.
struct StandbyState<'a> {
    views: &'a StatusViews,
    /// Fills the built-in store. `None` with an external NATS server.
    standby_stream: Option<StandbyStream<'a>>,
    /// When the process began to stand by.
    since: Instant,
    /// Decides when to run the checks, and when to take a free lease.
    rules: Standby,
    /// Tests whether this process would be able to lead.
    checks: StandbyChecks,
    /// The leader's progress as read before the last fill. While it stays the same, there is nothing new to fill in.
    /// `None` if the last poll found no leader or filled no store, and an empty string if the progress was not read.
    last_progress: Option<String>,
    /// The result of the last standby checks. `None` before the first.
    last_check: Option<Result<(), Fault>>,
}

/// What a fill puts into the store.
#[derive(Clone, Copy)]
enum Fill {
    Events,
    ConsumersAndEvents,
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
                // Start over only after one lease period: the leader needs that time to complete the journal.
                sleep(STORE_LEASE).await;
            };
            tokio::select! {
                biased;
                () = outdated => Ok(Waited::Outdated),
                waited = relay.idle(async |views| Box::pin(self.wait_for_lease(views)).await) => Ok(waited?),
            }
        })
    }

    fn admits_command(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.admits_command.notified())
    }

    fn watch<'a>(
        &'a self,
        relay: &'a RelayService<'a>,
        companions: &'a OnceCell<CompanionHandles>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let _settings = self.prepared.inputs.settings.as_ref().and_then(write_settings_file);
            tokio::select! {
                () = self.keep_lease(StatusPublisher::new(relay, companions)) => {}
                // Complete the journal at once. If that waited until the parts have stopped, the lease might be over.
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
            publishes_status: Cell::new(false),
            admits_command: Notify::new(),
        }
    }

    /// Keeps the store filled until the process acquires the lease, or has to start over.
    async fn wait_for_lease(&self, views: &StatusViews) -> Waited {
        let Context { base, database, .. } = self.context;
        let relay = &self.prepared.config.relay;
        // Fill the store over a connection of its own if possible. On the one that the process's tasks share, the admin
        // endpoint's first queries would slow it down. This connection has no fence, so it could fill the store from a
        // changed database. That is harmless: the parts' connections are fenced, so they could not use such a store.
        let common = &relay.source.connect;
        let journal_options = if database.has_settings_of(common) { database.options(None) } else { common.clone() };
        let standby_stream = base.own_nats.is_some().then(|| StandbyStream::new(relay, journal_options));
        let max_store = relay.max_store;
        if standby_stream.is_some() && max_store.is_some_and(|bytes| bytes < SMALL_STORE) {
            let hint = "give serve.max_store 32MiB or more, and the temporary directory twice as much free space";
            warn!(code = %SERVE, max_store, hint, "the built-in store is so small that events are published slowly");
        }
        let mut standby_state = StandbyState {
            views,
            standby_stream,
            since: Instant::now(),
            rules: Standby::default(),
            checks: StandbyChecks::default(),
            last_progress: None,
            last_check: None,
        };
        let mut last_logged_code = None;
        views.set_idle(Idle::Filling(RefillProgress::default()));
        let holds_command = match &standby_state.standby_stream {
            Some(stream) => Box::pin(stream.mutes_consumers()).await.unwrap_or(false),
            None => false,
        };
        loop {
            // A service declares its consumers when it starts, which must not happen while they are muted. So it starts
            // after the takeover, unless the lease is still held when that of a killed process would have ended.
            if !holds_command || standby_state.since.elapsed() > STORE_LEASE + RENEW_INTERVAL {
                self.admits_command.notify_one();
            }
            match Box::pin(self.poll_lease(&mut standby_state)).await {
                Ok(Some(waited)) => return waited,
                Ok(None) => {
                    last_logged_code = None;
                    if let Some(checked) = &standby_state.last_check {
                        views.set_idle(checked.as_ref().map_or_else(Idle::from, |()| Idle::StandingBy));
                    }
                    sleep(LEASE_POLL_INTERVAL).await;
                }
                Err(fault) => {
                    if last_logged_code.replace(fault.code) != Some(fault.code) {
                        log_fault!(warn, fault, "waiting until this is fixed");
                    }
                    standby_state.rules.record_failed_poll();
                    // An outage affects the leader too, so it is no reason to replace a standby that passed its checks.
                    let stays_ready = matches!(standby_state.last_check, Some(Ok(()))) && fault.code.is_outage();
                    views.set_idle(if stays_ready { Idle::StandingBy } else { Idle::from(&fault) });
                    sleep(RENEW_INTERVAL).await;
                    self.create_missing_stream().await;
                }
            }
        }
    }

    /// Polls the lease once, and fills the store. Returns `None` if the process remains a standby.
    async fn poll_lease(&self, standby_state: &mut StandbyState<'_>) -> Result<Option<Waited>, Fault> {
        let Context { base, database, .. } = self.context;
        let relay = &self.prepared.config.relay;
        let last_progress = standby_state.last_progress.take();
        let database = database.sharing(&relay.source.connect);
        let progress = match last_progress {
            Some(_) => database.leader_progress(base.store(), &self.location).await?,
            None => None,
        };
        // If the leader has published nothing since the last fill, skip the fill. The poll then costs only one query.
        let is_unchanged = progress.is_some() && progress == last_progress;
        let mut has_leader = true;
        if !is_unchanged {
            // `None` if the database no longer has this installation, and otherwise whether another store leads.
            let leader = async {
                let is_installed = database.is_installed_at(&self.location).await?;
                if is_installed { database.is_used_by_another(base.store()).await.map(Some) } else { Ok(None) }
            };
            let (leader, filled) = tokio::join!(leader, self.fill(standby_state, Fill::Events));
            let Some(is_used) = leader? else { return Ok(Some(Waited::Outdated)) };
            if filled? == Filled::Outdated {
                return Ok(Some(Waited::Outdated));
            }
            has_leader = is_used;
        }
        standby_state.last_progress =
            (has_leader && standby_state.standby_stream.is_some()).then(|| progress.unwrap_or_default());
        // A `waljet run` takes no store lease, but publishes to another NATS server, so it also counts as a leader.
        let is_taken = has_leader || base.own_nats.is_some() && RepairLock::reader(&relay.source).await?.is_some();
        let now = standby_state.since.elapsed();
        let rules = &mut standby_state.rules;
        let action = if is_taken { rules.lease_is_taken(now) } else { rules.lease_is_free(now) };
        match action {
            StandbyAction::Wait => {}
            StandbyAction::Check => self.check(standby_state).await,
            StandbyAction::WarnOfLongWait => {
                let hint = "to let workers on several machines share the work, set NATS_URL to the same server for all \
                            processes; if this process is only meant as a standby, no change is needed";
                warn!(code = %SERVE, hint, "still standing by: the workers of this process get no events");
            }
            StandbyAction::TakeLease => return self.take_lease(standby_state).await,
        }
        Ok(None)
    }

    /// Adds the newest events to the store. Only the first time takes long, and keeps the process from being ready.
    async fn fill(
        &self,
        StandbyState { views, standby_stream, last_check, .. }: &mut StandbyState<'_>,
        fill: Fill,
    ) -> Result<Filled, Fault> {
        let Some(standby_stream) = standby_stream else { return Ok(Filled::UpToDate) };
        let host = self.context.host;
        let is_first = last_check.is_none();
        let mut progress_bar = None;
        let mut show = |progress: RefillProgress| {
            if is_first {
                views.set_idle(Idle::Filling(progress));
                progress_bar
                    .get_or_insert_with(|| host.begin("filling the store of NATS"))
                    .show(progress.done, progress.total);
            }
        };
        match fill {
            Fill::Events => standby_stream.fill(&mut show).await,
            Fill::ConsumersAndEvents => Box::pin(standby_stream.fill_with_consumers(&views.process, &mut show)).await,
        }
    }

    /// Checks whether this process could lead, and logs the result if it has changed.
    async fn check(&self, standby_state: &mut StandbyState<'_>) {
        let result = standby_state.checks.could_lead(&self.prepared.config).await;
        let code = |result: &Result<(), Fault>| result.as_ref().err().map(|fault| fault.code);
        match &result {
            _ if standby_state.last_check.as_ref().map(code) == Some(code(&result)) => {}
            Ok(()) => info!("standing by: another process works with this database"),
            Err(fault) => {
                log_fault!(error, fault, "this process could not take over");
            }
        }
        standby_state.rules.checked(standby_state.since.elapsed(), &result);
        standby_state.last_check = Some(result);
    }

    /// Tries to take the lease, and then fills the store a last time. Returns `None` if another process was faster.
    async fn take_lease(&self, standby_state: &mut StandbyState<'_>) -> Result<Option<Waited>, Fault> {
        // With the built-in server, a running repair needs the lease for a store of its own, so leave it free. With a
        // shared server, take it: only the relay has to wait for the repair, which it does by itself.
        let source = &self.prepared.config.relay.source;
        if standby_state.standby_stream.is_some()
            && let Some(holder) = RepairLock::holder(source, &SharedControlConnection::default()).await?
        {
            let fault = Fault::new(SLOT_ACTIVE, format!("a repair is running: {holder}"));
            return Err(fault.hint("no action is needed: this process starts when the repair has ended"));
        }
        if !self.context.database.take_lease(self.context.base.store(), &self.location).await? {
            return Ok(None);
        }
        self.has_lease.set(true);
        let (stored, filled) = tokio::join!(self.store_settings(), Box::pin(self.fill_to_lead(standby_state)));
        stored?;
        Ok(Some(if filled? == Filled::Outdated { Waited::Outdated } else { Waited::MayLead }))
    }

    /// Fills the store with what the previous leader has written to the journal since the last poll.
    async fn fill_to_lead(&self, standby_state: &mut StandbyState<'_>) -> Result<Filled, Fault> {
        let Some(standby_stream) = &standby_state.standby_stream else { return Ok(Filled::UpToDate) };
        if !standby_stream.has_durable_consumers().await? {
            // The lease is not being renewed yet, so the fill has a timeout, and the relay does the rest.
            let filled = timeout(STORE_LEASE / 2, self.fill(standby_state, Fill::Events)).await;
            return Ok(if let Ok(Ok(filled)) = filled { filled } else { Filled::UpToDate });
        }
        // This fill has to complete: a relay that found the consumers missing would record them as deleted.
        let keep_lease = async {
            loop {
                sleep(RENEW_INTERVAL).await;
                if !self.context.database.renew_lease(&self.location, None).await? {
                    return Ok(Filled::Outdated);
                }
            }
        };
        tokio::select! {
            filled = self.fill(standby_state, Fill::ConsumersAndEvents) => filled,
            lost = keep_lease => lost,
        }
    }

    /// Stores the settings in the database, so that commands on other machines, which cannot reach the built-in NATS
    /// server, can find the events there.
    async fn store_settings(&self) -> Result<(), Fault> {
        let Context { base, database, .. } = self.context;
        let settings = base.own_nats.is_some().then(|| serde_json::json!(self.prepared.config.stored_settings));
        let database = database.sharing(&self.prepared.config.relay.source.connect);
        database.store_settings(settings.as_ref()).await?;
        self.publishes_status.set(settings.is_some());
        Ok(())
    }

    /// Completes when the built-in store may hold events that the database has lost. From then on, the fence keeps all
    /// parts from connecting to the database.
    async fn database_changed(&self) {
        let Some(fence) = &self.prepared.config.relay.source.connect.fence else { return std::future::pending().await };
        fence.outdated().await;
        warn!("the database was restarted, restored or has failed over: the store of NATS is filled from it again");
    }

    /// Adds the store's last events to the journal. If the relay has lost its connection to the database, only the
    /// built-in store knows their order. Also records the durable consumers, which the relay does only every few seconds.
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
            if !database.renew_lease(&self.location, None).await? {
                return Ok(());
            }
            let (completed, recorded) = tokio::join!(journal::complete(&relay), durables::record_once(&relay));
            if let Err(fault) = recorded {
                log_fault!(debug, fault, "the durable consumers keep their previous record");
            }
            completed
        };
        // After one lease period, another process may lead, and this one must no longer write the journal.
        let error = match timeout(STORE_LEASE, complete).await {
            Ok(Ok(())) => return,
            Ok(Err(fault)) => fault.summary(),
            Err(elapsed) => elapsed.to_string(),
        };
        warn!(code = %JOURNAL, error, "the journal may lack the last events of the store");
    }

    /// Renews the lease, and completes when it is lost. Each renewal also stores the process's status, if that has
    /// changed. If the database does not respond, the process keeps trying: no part can do any work meanwhile anyway.
    async fn keep_lease(&self, mut state: StatusPublisher<'_>) {
        let database = self.context.database.beside_parts(&self.prepared.config.relay.source.connect).await;
        let mut next_renewal = Instant::now() + RENEW_INTERVAL;
        loop {
            tokio::select! {
                () = sleep_until(next_renewal) => {}
                () = state.has_become_ready(), if self.publishes_status.get() => {}
            }
            let changed = if self.publishes_status.get() {
                self.prepared.config.relay.invocation.printing(|| state.if_changed())
            } else {
                None
            };
            let renewed = database.renew_lease(&self.location, changed.as_ref()).await;
            // Count the pause from now, so that it includes the timeline query below, which may wait for the
            // connection.
            next_renewal = Instant::now() + RENEW_INTERVAL;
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
            // A shortfall is a range of events that the store has evicted, although a consumer can read them only from
            // there. Replace the store only once for the same shortfall. If the new store lacks the same events, so
            // would every further one.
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
        // Ask NATS first whether the stream exists. Creating it needs the database connection, which a starting relay
        // needs too.
        if observe::last_stored(&self.prepared.config.relay).await.is_ok() {
            return;
        }
        // The relay reports a stream that stays missing.
        if let Err(fault) = Box::pin(create_stream(&self.prepared.config.relay)).await {
            debug!(code = %fault.code, error = fault.summary(), "could not look for the stream");
        }
    }
}

/// Lets other commands on this machine find the process.
fn write_settings_file(settings: &Settings) -> Option<SettingsFile> {
    let fallback_folder = Settings::spare_folder();
    let written = SettingsFile::write(Path::new(Settings::FOLDER), settings)
        .or_else(|_| create_own(&fallback_folder).and_then(|()| SettingsFile::write(&fallback_folder, settings)));
    let hint = "start waljet serve in a writable directory, or set TMPDIR to one";
    written.inspect_err(|error| warn!(code = %SERVE, %error, hint, "other commands will not find this process")).ok()
}

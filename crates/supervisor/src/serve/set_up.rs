//! The setup of `waljet serve`: checks that the database belongs to this installation, and creates or upgrades whatever
//! is missing.
//!
//! A restart takes the fast path, `resume`. Otherwise `install` takes the setup lock, chooses between a slot and
//! polling, runs `init`, and records the installation's location, which tells the original database from a copy.
//!
//! The built-in store is the temporary data of the process's own NATS server. It is filled from the journal
//! (PostgreSQL's index of published events), and a fence ties it to the database instance that it was filled from.

use tracing::info;
use waljet_config::Config;
use waljet_fault::Remedy::{Grant, StartRelay};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_job::{Failure, halt};
use waljet_ops::admission::{Applicant, admit};
use waljet_ops::consumers::database_name;
use waljet_ops::error::{MAY_BE_COPY, SERVE};
use waljet_ops::init::{self, ChangesOnlyReporter, InitRequest, Parts, Roles, Start, first_start};
use waljet_ops::repair::AFTER_RESTORE;
use waljet_pipeline::error::{CHECKPOINT_MISSING, DROP_SLOT_WARNING};
use waljet_postgres::Unread;
use waljet_postgres::installation::Installation;
use waljet_postgres::installation::served::{LastStart, Served, SourceChoice};
use waljet_postgres::provision::set_up_alone;
use waljet_relay::{RelayOptions, coverage, journal, patterns};

use super::settings::{BaseSettings, Installed};
use super::{Context, after_dev};
use crate::plan::CycleConfig;

pub(super) struct SetUp<'a> {
    pub(super) context: &'a Context<'a>,
}

impl SetUp<'_> {
    /// Sets up once, and returns the configuration for the parts (relay, dispatcher and webhook sender).
    pub(super) async fn attempt(&self) -> Result<CycleConfig, Failure> {
        match Box::pin(self.resume()).await {
            Ok(Some(prepared)) => Ok(prepared),
            Err(failure) if failure.faults.iter().all(|fault| fault.action == Action::Retry) => Err(failure),
            Ok(None) => Box::pin(self.install()).await,
            // The full setup either repairs the fault, or reports it together with all others.
            Err(failure) => Box::pin(self.install()).await.inspect(|_| {
                for fault in &failure.faults {
                    info!(
                        reason = fault.summary(),
                        "the fast restart was not possible, so this start ran the full setup"
                    );
                }
            }),
        }
    }

    /// The fast path for a restart, when the relay's objects already exist. Events wait during startup and the database
    /// may be far away, so this uses only the two connections that the process needs anyway, concurrently.
    ///
    /// It does not take the setup lock, which guards only the choice of the source and the installation record. Missing
    /// tables of a part are safe to create without it: that takes the lock of `waljet init`, and checks their version
    /// again in the same transaction. Returns `None` if the full setup is needed.
    async fn resume(&self) -> Result<Option<CycleConfig>, Failure> {
        let Context { base, database, host, .. } = self.context;
        // If an earlier attempt of this process has begun to create the installation, the full setup has to finish it.
        let last = database.last_start(&base.location()).await?.filter(|_| !base.is_creating.get());
        let Some(LastStart { polls, created_at, fence }) = last else { return Ok(None) };
        let fence = base.own_nats.is_some().then_some(fence);
        // Check the relay's objects over the session that is already open, to save a login.
        let mut config = Config::clone(&base.complete(Installed { polls, ..Installed::default() })?.config);
        config.relay.source.connect = database.options(fence.clone());
        if polls != config.relay.polls() || !init::is_relay_complete(&config.relay).await? {
            return Ok(None);
        }
        let prepared = self.prepare(&config, Installed { polls, created_at, fence, ..Installed::default() }).await?;
        let relay = &prepared.config.relay;
        if !database.has_settings_of(&relay.source.connect) {
            config.relay.source.connect = relay.source.connect.clone();
        }
        let parts = async {
            if base.own_nats.is_some() {
                check_journal(&config.relay).await?;
            }
            let with = Parts { dispatch: !config.dispatch.names_databases, deliver: false };
            init::beside_relay(&config, &InitRequest { with, ..InitRequest::default() }, &ChangesOnlyReporter(*host))
                .await?;
            self.add_tables_of_readers(&config).await
        };
        let (parts, inherited) = tokio::join!(Box::pin(parts), journal::for_new_stream(relay));
        parts?;
        waljet_jetstream::init(&relay.nats, &relay.stream, inherited?.as_ref()).await?;
        init::note_message_limit(relay).await?;
        Ok(Some(prepared))
    }

    /// Runs the full setup while holding the setup lock.
    async fn install(&self) -> Result<CycleConfig, Failure> {
        let Context { base, database, .. } = self.context;
        set_up_alone(&database.options(None), &base.config.relay.source.slot, Box::pin(self.install_under_lock())).await
    }

    /// The full setup. The caller holds the setup lock.
    async fn install_under_lock(&self) -> Result<CycleConfig, Failure> {
        let Context { base, database, host, .. } = self.context;
        if let Err(refusal) = Box::pin(admit(&base.config, Applicant::Serve)).await {
            if refusal.code == MAY_BE_COPY {
                database.inherit_record().await?;
            }
            return Err(refusal.into());
        }
        Box::pin(init::upgrade(&database.options(None), &ChangesOnlyReporter(*host))).await?;
        // Deal with what an earlier `waljet dev` or `waljet reset` has left, and then choose the source: slot or
        // polling.
        Box::pin(after_dev::take_over(base, database)).await?;
        let slot_config = base.complete(Installed::default())?.config;
        Box::pin(first_start::clear_after_reset(&slot_config.relay, &ChangesOnlyReporter(*host))).await?;
        let source = database.source(&slot_config.relay.source).await?;
        // If the slot cannot be used here, switch to polling, but only with the built-in store. Polling needs a row for
        // each event, and only that store's configuration rules out logical messages.
        let switches_to_polling = matches!(source, SourceChoice::NoSlotHere(_)) && base.own_nats.is_some();
        let polls =
            switches_to_polling || matches!(source, SourceChoice::Kept { polls: true } | SourceChoice::Polling(_));
        let is_new = matches!(source, SourceChoice::Slot | SourceChoice::Polling(_));
        // Remember the creation across attempts: after a lost connection, the next one no longer sees a new database.
        // Without a record of the creation, the outbox would never be cleaned up.
        base.is_creating.set(is_new || base.is_creating.get());
        // Reuse the configuration unless the source has changed, since a newly loaded one has to log in again.
        let config =
            if polls { base.complete(Installed { polls, ..Installed::default() })?.config } else { slot_config };
        if base.own_nats.is_some() && !is_new {
            Box::pin(check_journal(&config.relay)).await?;
        }

        // A dropped table is not created again, and one that is not in the publication holds up no other.
        let mut to_set_up = Box::new(Config::clone(&config));
        to_set_up.relay = patterns::expand(&config.relay).await?;
        let changes = coverage::read(&to_set_up.relay).await?;
        let left_out = [Unread::Dropped, Unread::Unpublished, Unread::Unfit, Unread::Rejected, Unread::TooMany];
        to_set_up.relay = coverage::without(&to_set_up.relay, &changes, &left_out);

        // Create the missing objects. If `dispatch.databases` is set, `add_tables_of_readers` creates the dispatcher's.
        let with = Parts { dispatch: !config.dispatch.names_databases, deliver: false };
        let keeps_position = !is_new && polls == config.relay.polls();
        let request = InitRequest { waits_for_decision: true, keeps_position, with, ..InitRequest::default() };
        let start = init::init(&to_set_up, &request, &ChangesOnlyReporter(*host)).await?;
        // The patterns are recorded before any row is published, so that their tables keep their identities.
        if to_set_up.relay.outbox.has_patterns() {
            coverage::update(&to_set_up.relay).await?;
        }
        let is_later = matches!(start, Start::Publish | Start::Undecided(_));
        if base.is_creating.get() && base.own_nats.is_some() && !config.relay.polls() {
            // If the role may not store the first checkpoint, go on: the relay stores one later.
            let stored = database.store_first_checkpoint(&config.relay.source).await;
            stored.or_else(|fault| if fault.action == Action::Retry { Err(fault) } else { Ok(()) })?;
        }
        self.add_tables_of_readers(&config).await?;
        // Record the installation. If a record exists before the slot, the first start was interrupted, or has waited.
        let is_resumed = is_later && database.record().await?.is_some();
        database.store_location(&base.location(), base.is_creating.get() && !is_resumed).await?;
        base.is_creating.set(false);
        if let Start::Undecided(question) = start {
            return Err(question.into());
        }
        if is_later && first_start::has_own_outbox(&config.relay) {
            Installation::inspect(&config.relay.source).await?.note_first_start().await?;
        }
        if (is_new || switches_to_polling) && !base.is_given("postgres.source") {
            log_source_choice(&source);
        }
        let created_at = database.record().await?.and_then(|record| record.created_at);
        let fence = if base.own_nats.is_some() { Some(database.fence().await?) } else { None };
        let prepared = self.prepare(&config, Installed { polls, created_at, fence, ..Installed::default() }).await?;
        if is_later {
            let relay = Box::new(patterns::expand(&prepared.config.relay).await?);
            Box::pin(first_start::begin(&relay, &ChangesOnlyReporter(*host))).await?;
        }
        Ok(prepared)
    }

    /// Creates the tables that `init` leaves out: for webhooks that may be added later, and for consumers in other
    /// databases.
    async fn add_tables_of_readers(&self, config: &Config) -> Result<(), Failure> {
        let reporter = &ChangesOnlyReporter(self.context.host);
        if !config.deliver.is_used() {
            init::webhook_tables(&config.relay.source.connect, reporter).await?;
        }
        for other in config.dispatch.options.databases.iter().filter(|_| config.dispatch.names_databases) {
            init::subscribers::check_consumer(other, Some(&config.relay.source.slot)).await?;
            init::unless_outdated(init::consumer(other, &Roles::default(), reporter).await)?;
        }
        Ok(())
    }

    /// Inspects the outbox and the database address, and returns the configuration for the parts.
    async fn prepare(&self, config: &Config, installed: Installed) -> Result<CycleConfig, Failure> {
        let Context { base, database, .. } = self.context;
        let has_own_outbox = first_start::has_own_outbox(&config.relay.with_existing_columns().await?);
        // The dispatcher needs a direct connection (without a pooler). If it uses the same address as the relay, and
        // the address is direct, a polling relay may rely on that too.
        let is_direct =
            config.relay.polls() && !config.dispatch.names_databases && Box::pin(database.is_direct()).await;
        base.complete(Installed { is_direct, has_own_outbox, ..installed })
    }
}

/// Records the current location as that of the original database.
pub(super) async fn confirm_original(base: &BaseSettings, database: &Served) -> Result<String, Failure> {
    let (location, address) = (base.location(), database_name(&base.config.relay.source.connect));
    database.inherit_record().await?;
    if database.record().await?.is_none() {
        let fault = halt(
            SERVE,
            format!("cannot confirm this database as the original: waljet serve has never run with {address}"),
        );
        return Err(fault.hint(hint!("check DATABASE_URL; a new installation needs no flag: {}", StartRelay)).into());
    }
    if base.own_nats.is_some() {
        database.note_dump().await?;
    }
    database.store_location(&location, false).await?;
    Installation::inspect(&base.config.relay.source).await?.confirm_cluster(false).await?;
    Ok(format!("{address} now counts as the original; a waiting waljet serve continues by itself\n{AFTER_RESTORE}"))
}

/// Rejects an installation whose events could not all be restored into an empty store.
async fn check_journal(relay: &RelayOptions) -> Result<(), Fault> {
    if journal::covers_stream(relay).await.map_err(explain_slot_without_checkpoint)? {
        return Ok(());
    }
    let stream = &relay.stream.stream;
    let what = format!(
        "the journal does not have all events of stream {stream:?}, so an empty NATS server cannot continue it: the \
         built-in server is refilled from that record in PostgreSQL at each start"
    );
    Err(halt(SERVE, what).hint(
        "set NATS_URL to the server that has the stream, and let waljet serve run until it logs that the journal is \
         complete; then remove NATS_URL",
    ))
}

/// Replaces the advice to run `waljet init`, which needs a NATS server.
fn explain_slot_without_checkpoint(fault: Fault) -> Fault {
    if fault.code != CHECKPOINT_MISSING || fault.remedy == Grant {
        return fault;
    }
    fault.hint(hint!(
        "the slot belongs to an earlier relay; to continue its stream, set NATS_URL; to start over, without the \
         current rows of the outbox ({DROP_SLOT_WARNING}): {}",
        command("slot drop --yes")
    ))
}

/// Logs which source was chosen, and what follows from that.
fn log_source_choice(source: &SourceChoice) {
    match source {
        SourceChoice::Polling(reason) | SourceChoice::NoSlotHere(reason) => info!(
            reason,
            "the outbox is polled, because no slot can be read: its rows must stay until the cleanup removes them; \
             later starts keep this source (docs/reference/polling.md)"
        ),
        SourceChoice::Slot | SourceChoice::Kept { .. } => info!(
            "the outbox is read through a slot, because the server and the role allow one: while waljet does not run, \
             PostgreSQL keeps WAL for it; later starts keep this source; to remove the slot for good \
             ({DROP_SLOT_WARNING}): {}",
            command("slot drop --yes").printed()
        ),
    }
}

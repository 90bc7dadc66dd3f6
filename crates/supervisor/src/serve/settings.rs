//! What `waljet serve` adds to the configuration. All of it is a default: the user's own values have priority.
//!
//! `BaseSettings::read` runs at the start, and `complete` after the setup has inspected the database. Without an
//! external NATS server, the process starts a built-in one. Its store (its data) is temporary, and is refilled from
//! PostgreSQL at each start.

use std::cell::Cell;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use waljet_config::database_url::{DATABASE_URL, DatabaseUrl, exported};
use waljet_config::error::CONFIG_MISSING;
use waljet_config::{Config, Effective, Inputs, ProcessCommand, Settings};
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::ModeChoice;
use waljet_job::{Failure, halt};
use waljet_ops::consumers::database_name;
use waljet_ops::error::SERVE;
use waljet_pipeline::journal::Shortfall;
use waljet_postgres::Fence;
use waljet_postgres::installation::served::SHARED_STORE;
use waljet_relay::service::OnGap;
use waljet_relay::{DeadLetterStore, RelayOptions};

use crate::machine::nats_server::NATS_URL;
use crate::machine::ports::{ADMIN_PORT, HeldPort, reserve_from};
use crate::machine::{random_bytes, temporary_directory};
use crate::nats::Login;
use crate::plan::CycleConfig;

/// The port range for the built-in NATS server. It is below the ephemeral ports of Linux, so the port is
/// still free if the server has to start again.
const NATS_PORTS: std::ops::Range<u16> = 20_000..30_000;
/// The minimum value of `serve.max_store`.
const SMALLEST_STORE: u64 = 5 << 20;
/// The default of `serve.max_store` if temporary files are in memory. A smaller store would slow down a backlog.
const STORE_BYTES_WITH_TMPFS: u64 = 32 << 20;
/// How many bytes of events each consumer keeps in memory if the store is in memory too.
const QUEUE_BYTES_WITH_TMPFS: usize = 16 << 20;
/// How long PostgreSQL keeps the slot for a leader that is cut off. The lease of a polling relay lasts as long.
const SLOT_LEASE: Duration = waljet_pipeline::poll::LEASE;

/// The settings that do not depend on the database.
pub(super) struct BaseSettings {
    pub(super) config: Arc<Config>,
    /// The address and password of the built-in NATS server. `None` with an external one.
    pub(super) own_nats: Option<Login>,
    /// A name that no other process has, also not in another container.
    pub(super) process: String,
    /// Reserves the admin port against another process that starts at the same moment.
    pub(super) admin_port: Cell<Option<TcpListener>>,
    /// Whether this process has begun to create the installation, and has not recorded that yet.
    pub(super) is_creating: Cell<bool>,
    /// The events that a consumer needed when the store was last replaced for that reason. It prevents a second
    /// replacement for the same events.
    pub(super) last_shortfall: Cell<Option<Shortfall>>,
    /// What the user has set.
    given: Effective,
    inputs: Inputs,
    /// What this command adds.
    settings: Settings,
}

/// The settings that depend on the state of the database.
#[derive(Clone, Debug, Default)]
pub(super) struct Installed {
    pub(super) polls: bool,
    /// Whether the address is known to lead to no pooler.
    pub(super) is_direct: bool,
    /// When `waljet serve` has created the installation, if it has.
    pub(super) created_at: Option<Timestamp>,
    /// Whether the outbox is waljet's own table.
    pub(super) has_own_outbox: bool,
    /// Fencing: ties the parts' connections to the database instance from which the built-in store was filled.
    pub(super) fence: Option<Fence>,
}

impl BaseSettings {
    pub(super) fn read(mut inputs: Inputs) -> Result<Self, Failure> {
        let mut settings =
            Settings { command: ProcessCommand::Serve, file: inputs.file.clone(), ..Settings::default() };
        // This hides the settings of another process in the same directory. Faults are reported by `load` below.
        inputs.settings = Some(settings.clone());
        let (given, _) = waljet_config::read(&inputs);
        // 2 bytes choose the NATS port, 16 are its password, and 8 make the process's name unique.
        let random: [u8; 26] =
            random_bytes().map_err(|error| halt(SERVE, "could not read random bytes").cause(error))?;
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();

        add_variables(&mut settings, &given)?;
        for (key, _, value) in inputs.flags.iter().filter(|(key, ..)| key.starts_with("postgres.")) {
            settings.set(key, value);
        }
        let external_url =
            if given.is_given("nats.url") { Some(given.urls("nats.url").join(",")) } else { exported(NATS_URL) };
        let own_nats = external_url.is_none().then(|| {
            let offset = u16::from_le_bytes([random[0], random[1]]) % (NATS_PORTS.end - NATS_PORTS.start);
            Login { port: HeldPort::first_from(NATS_PORTS.start + offset), password: hex(&random[2..18]) }
        });
        settings.has_own_nats = own_nats.is_some();
        settings.nats_url = own_nats.as_ref().map(Login::url).or(external_url).unwrap_or_default();
        let (port, admin_port) = if given.is_given("admin.listen") { (0, None) } else { reserve_from(ADMIN_PORT) };
        let (nats_url, listen) = (settings.nats_url.clone(), format!("127.0.0.1:{port}"));
        let mut defaults = vec![("nats.url", &*nats_url), ("admin.listen", &listen), ("postgres.on_gap", "catch-up")];
        if own_nats.is_some() {
            // NATS keeps each message id in memory for this window. It can be short, because the relay does not rely
            // on it to avoid duplicates.
            defaults.push(("nats.duplicate_window", "2s"));
        }
        add_defaults(&mut settings, &given, defaults);

        inputs.settings = Some(settings.clone());
        let hint_at_database_url = |fault: Fault| match fault.code {
            CONFIG_MISSING if !given.is_set("postgres.url") => {
                fault.hint("export DATABASE_URL; only waljet dev reads it from .env")
            }
            _ => fault,
        };
        let config = waljet_config::load(&inputs)
            .map_err(|faults| Failure::usage(faults.into_iter().map(hint_at_database_url).collect::<Vec<_>>()));
        let config = Arc::new(config?);
        settings.database = Some(config.servers.database.clone());
        if own_nats.is_some() {
            require_refillable(&config.relay)?;
        }
        let process = format!("{} {}", waljet_fault::process_name(), hex(&random[18..]));
        Ok(Self {
            config,
            own_nats,
            process,
            admin_port: Cell::new(admin_port),
            is_creating: Cell::new(false),
            last_shortfall: Cell::new(None),
            given,
            inputs,
            settings,
        })
    }

    pub(super) fn nats_url(&self) -> &str {
        &self.settings.nats_url
    }

    /// Returns the name of this process's store. All processes that use an external server have the same name.
    pub(super) fn store(&self) -> &str {
        if self.own_nats.is_some() { &self.process } else { SHARED_STORE }
    }

    /// Returns the installation's location according to this process: `serve.name`, or else the database address.
    pub(super) fn location(&self) -> String {
        self.config.serve_name.clone().unwrap_or_else(|| database_name(&self.config.relay.source.connect))
    }

    pub(super) fn is_given(&self, key: &str) -> bool {
        self.given.is_given(key)
    }

    /// Returns the final configuration, given the state of the database.
    pub(super) fn complete(&self, installed: Installed) -> Result<CycleConfig, Failure> {
        let mut defaults = vec![("postgres.source", if installed.polls { "poll" } else { "wal" })];
        let relay = &self.config.relay;
        let mut rows_since = None;
        // Only an installation that `waljet serve` has created gets a cleanup by default.
        if installed.created_at.is_some() && relay.why_no_journal().is_none() {
            defaults.push(("retention.stream", "true"));
            let keeps_for_readers = relay.retention.stream || !self.is_given("retention.stream");
            if installed.has_own_outbox && keeps_for_readers && !self.is_given("retention.mode") {
                defaults.push(("retention.mode", "delete"));
                rows_since = installed.created_at;
            }
        }
        // The next start refills the built-in store from the rows. So if rows are cleaned up, keep those of all events
        // that a reader has not passed yet.
        if self.own_nats.is_some() && relay.retention.mode.is_some() {
            defaults.push(("retention.stream", "true"));
        }
        // Limit the store to the available space. The lowered limit also goes into the settings, because a replay that
        // runs alongside this process reads it from there.
        let is_store_in_memory = !self.is_given("serve.max_store") && temporary_directory::is_in_memory();
        let max_store_bytes =
            if is_store_in_memory { space_for_store().min(STORE_BYTES_WITH_TMPFS) } else { space_for_store() };
        let lowered_limit = format!("{}MiB", max_store_bytes >> 20);
        if self.own_nats.is_some() && relay.max_store > Some(max_store_bytes) {
            defaults.push(("serve.max_store", lowered_limit.as_str()));
        }
        let (mut config, inputs) = self.load_with(defaults)?;
        config.relay.max_store = config.relay.max_store.map(|bytes| bytes.min(max_store_bytes));
        config.relay.source.longest_sender_timeout = Some(SLOT_LEASE);
        config.relay.sets_up_tables = true;
        config.relay.retention.rows_since = rows_since;
        for database in &mut config.dispatch.options.databases {
            database.fence = installed.fence.as_ref().map(Fence::for_another_address);
        }
        config.relay.source.connect.fence = installed.fence;
        config.relay.source.connect.is_known_direct = installed.is_direct;
        config.relay.source.connect.use_common_connection();
        config.dispatch.options.queued_bytes =
            (is_store_in_memory && self.own_nats.is_some()).then_some(QUEUE_BYTES_WITH_TMPFS);
        config.dispatch.options.archive = waljet_relay::journal::archive(&config.relay);
        if !config.dispatch.names_databases {
            config.dispatch.options.databases = vec![config.relay.source.connect.direct()];
        }
        // Catch-ups may also follow the database to another cluster, since the setup has made sure that it is no copy.
        let on_gap = if config.relay.catches_up { OnGap::CatchUpUnattended } else { OnGap::AsConfigured };
        Ok(CycleConfig::new(Arc::new(config), inputs, on_gap))
    }

    /// Returns the configuration of a process that only waits.
    pub(super) fn while_waiting(&self) -> Result<Arc<Config>, Failure> {
        Ok(Arc::new(self.load_with(vec![("postgres.application_name", super::APPLICATION_NAME)])?.0))
    }

    fn load_with(&self, defaults: Vec<(&str, &str)>) -> Result<(Config, Inputs), Failure> {
        let mut settings = self.settings.clone();
        add_defaults(&mut settings, &self.given, defaults);
        let inputs = Inputs { settings: Some(settings), ..self.inputs.clone() };
        let config = waljet_config::load(&inputs).map_err(Failure::usage)?;
        Ok((Config { standby_is_ready: true, ..config }, inputs))
    }
}

/// Returns half of the temporary directory's free space. The user's command and the next process need some too.
fn space_for_store() -> u64 {
    temporary_directory::free_space().map_or(u64::MAX, |free| (free / 2).max(SMALLEST_STORE))
}

fn add_defaults(settings: &mut Settings, given: &Effective, defaults: Vec<(&str, &str)>) {
    defaults.into_iter().filter(|(key, _)| !given.is_given(key)).for_each(|(key, value)| settings.set(key, value));
}

/// Adds the values of environment variables, so that a command in a shell without them gets the same configuration.
fn add_variables(settings: &mut Settings, given: &Effective) -> Result<(), Failure> {
    settings.add_variables();
    settings.database_origin = Some(given.database_origin());
    // Record `DATABASE_URL` only if this process uses it. With `PGHOST`, it names another database, and a command for
    // that one must not find this process.
    settings.database_url = exported(DATABASE_URL).filter(|_| given.is_set("postgres.url"));
    if given.is_set("postgres.url") && !given.is_given("postgres.url") {
        let url = DatabaseUrl::of_project(settings.database_url.as_deref().unwrap_or_default(), false);
        settings.set("postgres.url", &url.map_err(|fault| Failure::usage([fault]))?.text);
    }
    Ok(())
}

/// Rejects the settings with which the built-in store could not be refilled from PostgreSQL.
fn require_refillable(relay: &RelayOptions) -> Result<(), Failure> {
    let reasons = [
        relay.why_no_journal(),
        // The search for evicted events among the journal's pages relies on the order of their commits.
        (relay.lane.mode == ModeChoice::Lanes).then_some("publisher.mode is \"lanes\""),
        relay.outbox.message_prefix.as_ref().map(|_| "outbox.message_prefix is set, and logical messages have no rows"),
        (relay.dead_letter_store == DeadLetterStore::Nats).then_some("dead_letter.store is \"nats\""),
    ];
    let refusal = |reason| -> Fault {
        halt(
            SERVE,
            format!("waljet serve could not fill the built-in NATS server again at the next start, because {reason}"),
        )
        .hint("remove that setting, or set NATS_URL to a server that has a disk")
    };
    let faults: Vec<Fault> = reasons.into_iter().flatten().map(refusal).collect();
    if faults.is_empty() { Ok(()) } else { Err(Failure::usage(faults)) }
}

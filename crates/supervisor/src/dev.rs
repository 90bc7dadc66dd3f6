//! `waljet dev`: runs all parts (relay, dispatcher and webhook sender) on a developer's machine, against a database
//! that may be dropped and migrated again at any time.
//!
//! The relay uses polling, so PostgreSQL needs no configuration changes, and no slot retains WAL or blocks
//! `DROP DATABASE`.
//!
//! `Dev::open` completes the configuration, and `Dev::run` hands a plan to the supervisor.

mod admission;
mod cycle;
mod database;
mod directory;
mod env_file;
mod notices;
mod project;
mod reset;
mod settings;
mod stream;

use std::ffi::OsString;
use std::sync::Arc;

use waljet_config::{Config, Inputs, ProcessCommand, Settings};
use waljet_job::{Failure, Job, Shutdown};
use waljet_ops::init::Parts;
use waljet_ops::servers;
use waljet_ops::tail::TailedEvent;

use self::cycle::DevCycles;
use self::directory::Directory;
pub use self::notices::Notice;
use self::project::Project;
pub use self::reset::{Reset, config_of_dev, reset};
pub(crate) use self::settings::CHECKPOINT;
use crate::machine::command::UserCommand;
use crate::nats::NatsMode;
use crate::plan::{AtGap, SupervisorPlan};
use crate::probes::Probes;
use crate::process;
use crate::role::{AtFailure, Role};
use crate::supervisor::supervise;

/// The output callbacks that the CLI provides to [`Dev`].
pub trait Host: process::Host {
    /// Reports that setup is complete and the parts are starting.
    fn ready(&self, config: &Config);

    /// Returns whether output about individual events is suppressed.
    fn is_quiet(&self) -> bool;

    /// Shows an event that the stream has stored.
    fn event(&self, event: &TailedEvent);

    /// Shows why an event has had no effect.
    fn notice(&self, notice: &Notice<'_>);
}

/// An instance of `waljet dev`, with its directory and settings. It is not connected to anything yet.
pub struct Dev {
    /// The configuration, including the settings that `waljet dev` adds.
    pub config: Arc<Config>,
    /// The sources from which the configuration is reloaded.
    inputs: Inputs,
    /// The locked `.waljet` directory.
    directory: Directory,
    /// The port of the NATS server, if this process has to start it.
    nats_port: Option<u16>,
    nats_url: String,
    /// Startup messages about the project's environment variables.
    remarks: Vec<String>,
}

impl Dev {
    /// Locks the `.waljet` directory, and completes the configuration.
    ///
    /// # Errors
    ///
    /// Another process in the directory uses the same database, or the configuration is invalid.
    pub fn open(inputs: Inputs) -> Result<Self, Failure> {
        Self::open_with_port(inputs, None)
    }

    /// Like [`open`](Self::open), but starts the NATS server on `nats_port` if that is given.
    ///
    /// # Errors
    ///
    /// The errors of [`open`](Self::open), or the port is in use.
    pub fn open_with_port(mut inputs: Inputs, nats_port: Option<u16>) -> Result<Self, Failure> {
        // Start from the user's own configuration, and add the project's variables and the defaults for development.
        let given = settings::given(&inputs);
        let project = Project { nats_port, ..Project::read(&given).map_err(|fault| Failure::usage([fault]))? };
        let (mut settings, nats_port) = settings::complete(&inputs, &given, &project);
        // Other instances may run in this directory, each with its own database. Do not collide with them.
        let others: Vec<Settings> =
            Settings::running().into_iter().filter(|other| other.command == ProcessCommand::Dev).collect();
        let nats_port = settings::avoid_other_instances(&mut settings, &others).or(nats_port);
        inputs.settings = Some(settings.clone());
        let mut config = waljet_config::load(&inputs).map_err(Failure::usage)?;
        config.relay.sets_up_tables = true;
        settings::check(&config)?;
        config.admin_is_open = settings::opens_admin(&config);
        config.dispatch.options.checks_start = false;
        let (database, nats_url) = (&config.servers.database, settings.nats_url.clone());
        let directory =
            Directory::acquire(Settings { database: Some(database.clone()), ..settings }, database, &others)?;
        project.nats_port.map_or(Ok(()), |port| settings::check_nats_port(&given, port))?;
        let mut remarks = project.remarks;
        remarks.extend(servers::unread_variable(&config).map(|warning| format!("warning: {warning}")));
        if !directory.is_first() {
            remarks.push("another waljet dev runs in this directory: workers need the NATS_URL of this one".to_owned());
        }
        Ok(Self { config: Arc::new(config), inputs, directory, nats_port, nats_url, remarks })
    }

    /// Returns whether it starts a NATS server of its own.
    pub fn starts_nats(&self) -> bool {
        self.nats_port.is_some()
    }

    /// Runs the parts and the user's command `line` (the arguments after `--`, which may be empty). Ends at shutdown,
    /// at a fault that needs the user, or when the command exits. Returns the command's exit code.
    ///
    /// After a signal, the parts keep running until the command has ended, so that interrupted tests can clean up.
    pub fn run<'a>(&'a self, line: &'a [OsString], signals: Shutdown, host: &'a dyn Host) -> Job<'a, u8> {
        Box::pin(async move {
            self.remarks.iter().for_each(|remark| host.remark(remark));
            let (name, origin) = (&self.config.relay.source.connect, &self.config.servers.database_origin);
            host.remark(&format!("using the database {name} (from {origin})"));
            let cycles = DevCycles::connect(self, host).await?;
            let plan = SupervisorPlan {
                config: &self.config,
                role: Role::Relay(Parts { dispatch: true, deliver: true }),
                nats: self
                    .nats_port
                    .map_or(NatsMode::Shared, |port| NatsMode::Kept(self.directory.nats_server_options(port))),
                at_gap: AtGap::AcceptForWebhooks,
                at_failure: AtFailure::Recover,
                command: Some(UserCommand { line, nats_url: &self.nats_url, beside: ProcessCommand::Dev }),
                installation: &cycles,
                probes: Probes::new(host, None),
                traces: None,
            };
            tokio::select! {
                ended = supervise(plan, signals) => ended,
                never = self.directory.promote_when_first_exits() => match never {},
            }
        })
    }
}

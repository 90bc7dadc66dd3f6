//! All parts on a developer's machine, for a database that is dropped and migrated again at any time.
//!
//! The relay polls. So PostgreSQL needs no other settings, and no slot keeps WAL or prevents `DROP DATABASE`.

mod admission;
mod database;
mod env_file;
mod folder;
mod notices;
mod project;
mod reset;
mod settings;
mod stream;
mod turn;

use std::ffi::OsString;
use std::sync::Arc;

use waljet_config::{Command, Config, Inputs, Settings};
use waljet_job::{Failure, Job, Shutdown};
use waljet_ops::init::Parts;
use waljet_ops::servers;
use waljet_ops::tail::Event;

use self::folder::Folder;
pub use self::notices::Notice;
use self::project::Project;
pub use self::reset::{Reset, config_of_dev, reset};
pub(crate) use self::settings::CHECKPOINT;
use self::turn::Turns;
use crate::machine::command::UserCommand;
use crate::nats::Nats;
use crate::plan::{AtGap, Plan};
use crate::probes::Probes;
use crate::process;
use crate::role::{AtFailure, Role};
use crate::supervisor::supervise;

/// The program around a [`Dev`].
pub trait Host: process::Host {
    /// Says that everything exists, and that the parts start.
    fn ready(&self, config: &Config);

    /// Returns whether it wants to hear nothing about single events.
    fn is_quiet(&self) -> bool;

    /// Shows an event that the stream has stored.
    fn event(&self, event: &Event);

    /// Shows why an event has had no effect.
    fn notice(&self, notice: &Notice<'_>);
}

/// A folder with its settings. Nothing is connected yet.
pub struct Dev {
    /// The configuration with those settings.
    pub config: Arc<Config>,
    inputs: Inputs,
    folder: Folder,
    /// The port of the NATS server, if this process has to start it.
    nats_port: Option<u16>,
    nats_url: String,
    /// What to say at the start about the project's variables.
    remarks: Vec<String>,
}

impl Dev {
    /// Takes the folder `.waljet`, and completes the configuration.
    ///
    /// # Errors
    ///
    /// Another process in the folder has the same database, or the configuration is wrong.
    pub fn open(inputs: Inputs) -> Result<Self, Failure> {
        Self::open_with_port(inputs, None)
    }

    /// The same, with the port on which it has to start its NATS server.
    ///
    /// # Errors
    ///
    /// Also a port that is not free.
    pub fn open_with_port(mut inputs: Inputs, nats_port: Option<u16>) -> Result<Self, Failure> {
        let given = settings::given(&inputs);
        let project = Project { nats_port, ..Project::read(&given).map_err(|fault| Failure::usage([fault]))? };
        let (mut settings, nats_port) = settings::complete(&inputs, &given, &project);
        let others: Vec<Settings> =
            Settings::running().into_iter().filter(|other| other.command == Command::Dev).collect();
        let nats_port = settings::give_way(&mut settings, &others).or(nats_port);
        inputs.settings = Some(settings.clone());
        let mut config = waljet_config::load(&inputs).map_err(Failure::usage)?;
        settings::check(&config)?;
        config.admin_is_open = settings::opens_admin(&config);
        let (database, nats_url) = (&config.servers.database, settings.nats_url.clone());
        let folder = Folder::take(Settings { database: Some(database.clone()), ..settings }, database, &others)?;
        project.nats_port.map_or(Ok(()), |port| settings::check_nats_port(&given, port))?;
        let mut remarks = project.remarks;
        remarks.extend(servers::unread_variable(&config).map(|warning| format!("warning: {warning}")));
        if !folder.is_first() {
            remarks.push("another waljet dev runs in this folder: workers need the NATS_URL of this one".to_owned());
        }
        Ok(Self { config: Arc::new(config), inputs, folder, nats_port, nats_url, remarks })
    }

    /// Returns whether it starts a NATS server of its own.
    pub fn starts_nats(&self) -> bool {
        self.nats_port.is_some()
    }

    /// Runs until it is stopped, until a person has to act, or until the command has ended. Returns its exit code.
    ///
    /// The parts stay for as long as the command runs, so that tests which are interrupted can still clean up.
    pub fn run<'a>(&'a self, line: &'a [OsString], signals: Shutdown, host: &'a dyn Host) -> Job<'a, u8> {
        Box::pin(async move {
            self.remarks.iter().for_each(|remark| host.remark(remark));
            let (name, origin) = (&self.config.relay.source.connect, &self.config.servers.database_origin);
            host.remark(&format!("using the database {name} (from {origin})"));
            let turns = Turns::connect(self, host).await?;
            let plan = Plan {
                config: &self.config,
                role: Role::Relay(Parts { dispatch: true, deliver: true }),
                nats: self.nats_port.map_or(Nats::Shared, |port| Nats::Kept(self.folder.place_of_nats(port))),
                at_gap: AtGap::AcceptForWebhooks,
                at_failure: AtFailure::Recover,
                command: Some(UserCommand { line, nats_url: &self.nats_url, beside: Command::Dev }),
                installation: &turns,
                probes: Probes::new(host, None),
                traces: None,
            };
            tokio::select! {
                ended = supervise(plan, signals) => ended,
                never = self.folder.move_up() => match never {},
            }
        })
    }
}

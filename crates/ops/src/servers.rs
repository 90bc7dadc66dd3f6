//! Completes a command's configuration with what its installation has stored.
//!
//! A `Choice` is the configuration while that happens: `load` reads it, `check` makes sure that the database is
//! unambiguous, and `follow` adds the settings from that database.

mod built_in;
mod installation;
mod slot;
mod table;

use waljet_config::database_url::exported;
use waljet_config::{Config, Inputs, NATS_URL};
use waljet_job::{Failure, Reporter, halt};
use waljet_relay::{coverage, patterns};

pub use self::installation::{OfServe, with_source_of_serve};
pub use self::slot::UnnamedSlot;
pub(crate) use self::slot::{OtherSlots, follow as follow_slot};
pub(crate) use self::table::OtherTables;
use crate::error::TWO_SERVERS;

/// Reads the configuration of a command.
pub type Load<'a> = &'a dyn Fn(&Inputs) -> Result<Config, Failure>;

/// What a command does with its servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerAccess {
    /// The command changes nothing, and must work even when a server is down.
    Reads,
    /// The command creates or changes something.
    #[default]
    Writes,
    /// The command deletes something irreversibly.
    Deletes,
}

/// A configuration, and the inputs with which it can be read again.
#[derive(Debug)]
pub struct Choice {
    /// The flags, variables and files from which the configuration was loaded.
    pub inputs: Inputs,
    /// The configuration.
    pub config: Config,
}

impl Choice {
    /// Loads the configuration without connecting.
    ///
    /// # Errors
    ///
    /// The configuration is invalid.
    pub fn load(inputs: Inputs, load: Load<'_>) -> Result<Self, Failure> {
        Ok(Self { config: load(&inputs)?, inputs })
    }

    /// Warns if the user may mean another database.
    ///
    /// # Errors
    ///
    /// The command deletes something, and the processes in this directory use several databases.
    pub fn check(&self, access: ServerAccess, reporter: &dyn Reporter) -> Result<(), Failure> {
        if let (ServerAccess::Deletes, [first, second, ..]) = (access, self.config.servers.found.as_slice()) {
            let what =
                format!("nothing was deleted: one process in this directory uses {first}, and another one {second}");
            let hint = "specify the database: put DATABASE_URL=URL before the command";
            return Err(Failure::usage([halt(TWO_SERVERS, what).hint(hint)]));
        }
        if let Some(warning) = unread_variable(&self.config) {
            reporter.warn(&warning.into());
        }
        Ok(())
    }

    /// Replaces the patterns with their tables, and leaves out those that the relay does not read. If that cannot be told, all of them stay, and the
    /// command itself reports what it cannot read.
    pub async fn leave_out_unread_tables(&mut self) {
        let Ok(expanded) = patterns::expand(&self.config.relay).await else { return };
        self.config.relay = expanded;
        if let Ok(changes) = coverage::read(&self.config.relay).await {
            self.config.relay = coverage::narrowed(&self.config.relay, changes);
        }
    }

    /// Returns whether the user has named a NATS server.
    pub fn names_nats(&self) -> bool {
        exported(NATS_URL).is_some() || waljet_config::read(&self.inputs).0.is_given("nats.url")
    }
}

/// Returns a warning about a variable with which psql would reach another database.
pub fn unread_variable(config: &Config) -> Option<String> {
    let name = ["PGSERVICE", "PGHOSTADDR"].into_iter().find(|name| exported(name).is_some())?;
    Some(format!("{name} is not read; the database is {}", config.relay.source.connect.describe()))
}

//! Chooses the PostgreSQL and NATS servers for a command, and keeps an upgraded installation on the servers that
//! release 0.4.0 chose.
//!
//! That release preferred `PGHOST` to `DATABASE_URL`, and most of its commands ignored `NATS_URL`. Where the old and
//! the new rule differ, only the servers can show which one is in use. An unreachable server is no evidence either way.
//!
//! A `Choice` is the command's configuration while this is decided: `preliminary` loads it, `settle` picks the
//! servers, and `follow` adds the settings that the installation has stored in its database.

mod built_in;
mod database;
mod installation;
mod nats;
mod slot;
mod table;

use waljet_config::database_url::exported;
use waljet_config::secret::printable_urls;
use waljet_config::{Config, Inputs, LegacyServerRules, NATS_URL, has_pghost_beside_url};
use waljet_fault::Fault;
use waljet_job::{Failure, Job, Reporter, halt};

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

/// Two servers of one kind that a command could mean.
struct CandidateServers {
    /// A sentence that says which setting points to which server.
    both: String,
    /// The server that release 0.4.0 used.
    earlier: String,
    hint: &'static str,
}

impl Choice {
    /// Loads the configuration without connecting. Tolerates, for now, an invalid variable that 0.4.0 ignored.
    ///
    /// # Errors
    ///
    /// The configuration is wrong by both rules.
    pub fn preliminary(mut inputs: Inputs, load: Load<'_>) -> Result<Self, Failure> {
        let config = load(&inputs).or_else(|failure| {
            // Retry with the rule of 0.4.0 for NATS, for the database, and for both.
            for (database, nats) in [(false, true), (true, false), (true, true)] {
                inputs.kept = LegacyServerRules { database, nats };
                let could_help = (!database || has_pghost_beside_url()) && (!nats || exported(NATS_URL).is_some());
                if could_help && let Ok(config) = load(&inputs) {
                    return Ok(config);
                }
            }
            Err(failure)
        })?;
        Ok(Self { inputs, config })
    }

    /// Makes the final choice of servers. Queries them only if the old and the new rule differ.
    pub fn settle<'a>(&'a mut self, access: ServerAccess, load: Load<'a>, reporter: &'a dyn Reporter) -> Job<'a, ()> {
        Box::pin(async move {
            if let (ServerAccess::Deletes, [first, second, ..]) = (access, self.config.servers.found.as_slice()) {
                let what = format!(
                    "nothing was deleted: one process in this directory uses {first}, and another one {second}"
                );
                let hint = "specify the database: put DATABASE_URL=URL before the command";
                return Err(Failure::usage([halt(TWO_SERVERS, what).hint(hint)]));
            }
            let mut warnings = Vec::from_iter(unread_variable(&self.config));
            // If a process is running in this directory, commands use its servers.
            if self.config.servers.found.is_empty() {
                warnings.extend(Box::pin(database::settle(self, access, load)).await?);
                warnings.extend(Box::pin(nats::settle(self, access, load)).await?);
            }
            warnings.iter().for_each(|warning| reporter.warn(&warning.into()));
            Ok(())
        })
    }

    /// Returns whether the user has named a NATS server.
    pub fn names_nats(&self) -> bool {
        exported(NATS_URL).is_some() || waljet_config::read(&self.inputs).0.is_given("nats.url")
    }

    /// Loads the configuration again, with the rules of 0.4.0 for the servers that `kept` selects.
    fn with(&self, kept: LegacyServerRules, load: Load<'_>) -> Result<Self, Failure> {
        let inputs = Inputs { kept, ..self.inputs.clone() };
        Ok(Self { config: load(&inputs)?, inputs })
    }

    fn nats_servers(&self) -> String {
        printable_urls(&self.config.relay.nats.servers).join(",")
    }
}

impl CandidateServers {
    /// Returns the warning for a command that uses the earlier server. Fails for a command that deletes something.
    fn keep(&self, access: ServerAccess) -> Result<String, Failure> {
        let Self { both, earlier, hint } = self;
        if access == ServerAccess::Deletes {
            let what = format!("nothing was deleted: {both}, which has an installation");
            return Err(Failure::usage([halt(TWO_SERVERS, what).hint(*hint)]));
        }
        Ok(format!("{both}; using {earlier}, since it has an installation; {hint} [{TWO_SERVERS}]"))
    }

    /// Returns the fault for when `cause` prevents finding out which server is in use.
    fn undecided(&self, cause: Fault) -> Fault {
        let what = format!("could not find out which server has the installation: {}", self.both);
        Fault::acting(TWO_SERVERS, cause.action, what).hint(self.hint).cause(cause)
    }
}

/// Returns a warning about a variable with which psql would reach another database.
pub fn unread_variable(config: &Config) -> Option<String> {
    let name = ["PGSERVICE", "PGHOSTADDR"].into_iter().find(|name| exported(name).is_some())?;
    Some(format!("{name} is not read; the database is {}", config.relay.source.connect.describe()))
}

//! Keeps an installation on the servers that release 0.4.0 chose for it.
//!
//! That release preferred `PGHOST` to `DATABASE_URL`, and most of its commands ignored `NATS_URL`. Where the two rules
//! differ, only the servers can say which one is in use. One that does not answer says nothing.

mod built_in;
mod database;
mod installation;
mod nats;
mod slot;
mod table;

use waljet_config::database_url::exported;
use waljet_config::secret::printable_urls;
use waljet_config::{Config, Inputs, Kept, NATS_URL, has_pghost_beside_url};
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
pub enum Access {
    /// It changes nothing, and is needed most when a server is down.
    Reads,
    /// It creates or changes something.
    #[default]
    Writes,
    /// It removes something that cannot be brought back.
    Deletes,
}

/// A configuration, and the inputs with which it can be read again.
#[derive(Debug)]
pub struct Choice {
    /// The inputs.
    pub inputs: Inputs,
    /// The configuration.
    pub config: Config,
}

/// Two servers of one kind that a command could mean.
struct Rivals {
    /// Which setting names which of them.
    both: String,
    /// The one of release 0.4.0.
    earlier: String,
    hint: &'static str,
}

impl Choice {
    /// Reads the configuration, and connects to nothing. A variable that 0.4.0 has ignored may be wrong for now.
    ///
    /// # Errors
    ///
    /// The configuration is wrong by both rules.
    pub fn preliminary(mut inputs: Inputs, load: Load<'_>) -> Result<Self, Failure> {
        let config = load(&inputs).or_else(|failure| {
            for (database, nats) in [(false, true), (true, false), (true, true)] {
                inputs.kept = Kept { database, nats };
                let could_help = (!database || has_pghost_beside_url()) && (!nats || exported(NATS_URL).is_some());
                if could_help && let Ok(config) = load(&inputs) {
                    return Ok(config);
                }
            }
            Err(failure)
        })?;
        Ok(Self { inputs, config })
    }

    /// Makes the final choice. It asks the servers only if the two rules differ.
    pub fn settle<'a>(&'a mut self, access: Access, load: Load<'a>, reporter: &'a dyn Reporter) -> Job<'a, ()> {
        Box::pin(async move {
            if let (Access::Deletes, [first, second, ..]) = (access, self.config.servers.found.as_slice()) {
                let what =
                    format!("nothing was deleted: one process in this folder has {first}, and another one {second}");
                let hint = "name the database: put DATABASE_URL=URL before the command";
                return Err(Failure::usage([halt(TWO_SERVERS, what).hint(hint)]));
            }
            let mut warnings = Vec::from_iter(unread_variable(&self.config));
            // A running process has made the choice for the commands beside it.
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

    fn with(&self, kept: Kept, load: Load<'_>) -> Result<Self, Failure> {
        let inputs = Inputs { kept, ..self.inputs.clone() };
        Ok(Self { config: load(&inputs)?, inputs })
    }

    fn nats_servers(&self) -> String {
        printable_urls(&self.config.relay.nats.servers).join(",")
    }
}

impl Rivals {
    /// Returns the warning with which a command uses the earlier server, unless it has to stop.
    fn keep(&self, access: Access) -> Result<String, Failure> {
        let Self { both, earlier, hint } = self;
        if access == Access::Deletes {
            let what = format!("nothing was deleted: {both}, which has an installation");
            return Err(Failure::usage([halt(TWO_SERVERS, what).hint(*hint)]));
        }
        Ok(format!("{both}; using {earlier}, since it has an installation; {hint} [{TWO_SERVERS}]"))
    }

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

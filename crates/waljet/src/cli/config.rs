//! `waljet config`: shows the values in use, validates them, or lists all keys.

use clap::Subcommand;
use waljet_config::{read, reference, show, show_json};
use waljet_job::{Exit, Failure};

use super::Global;
use crate::render::{data, note};

/// Show, check or explain the configuration.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of every key and where it comes from, without secrets
    Show {
        /// Print JSON: an object with the value and the origin of each key
        #[arg(long)]
        json: bool,
    },
    /// Check the configuration and report all faults; connects to nothing
    Validate,
    /// Print all keys as Markdown
    Reference,
}

/// Runs the command.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Show { json } => {
            let (effective, _) = read(&global.inputs());
            data(&if *json { show_json(&effective) } else { show(&effective) })?;
            // An invalid value is shown as if it were not set, so its error must be reported, too.
            global.load()?;
        }
        Command::Validate => {
            global.load()?;
            note("the configuration is valid");
        }
        Command::Reference => data(&reference())?,
    }
    Ok(Exit::Done)
}

//! `waljet config`: detects, shows or validates a configuration, lists all keys, or prints the permissions in NATS.

use clap::{Subcommand, ValueEnum};
use waljet_config::detected::parse_table;
use waljet_config::{is_subject_prefix, read, reference, show, show_json};
use waljet_job::{Exit, Failure};
use waljet_ops::detect::detect;
use waljet_ops::nats_permissions::{self, DEFAULT_INBOX, Permissions};
use waljet_postgres::TableName;

use super::{Global, load, read_quietly, wait};
use crate::render::{data, note};

/// Show, check or explain the configuration.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print a configuration for the outbox table and the stream that you already have; only reads.
    ///
    /// The command looks at the table's columns, at a sample of its rows, and at the streams in NATS. A comment marks each
    /// doubt. Standard error shows some rows as messages, and the next commands. With `--slot`, the relay continues
    /// where the present reader of that slot stops.
    Detect {
        /// An outbox table, as schema.name; repeat the flag for several [default: the only one that looks like an outbox]
        #[arg(long, value_name = "NAME", value_parser = table)]
        table: Vec<TableName>,
        /// Print JSON: the configuration, its doubts, the messages and the next commands
        #[arg(long)]
        json: bool,
    },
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
    /// Print the permissions that this configuration needs, for a user in the configuration of nats-server
    NatsPermissions {
        /// Whose permissions to print: `process` for all processes and commands of waljet, `worker` for your workers
        #[arg(long = "for", value_name = "USER", default_value = "process")]
        user: User,
        /// The inbox prefix that your workers set in their NATS client
        #[arg(long, value_name = "PREFIX", default_value = DEFAULT_INBOX, value_parser = inbox_prefix)]
        worker_inbox: String,
        /// Print JSON: an object with the lists publish and subscribe
        #[arg(long)]
        json: bool,
    },
}

/// Who logs in to NATS.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum User {
    /// Relay, dispatcher, deliverer, init and the commands of an operator
    Process,
    /// The workers of the service
    Worker,
}

fn table(text: &str) -> Result<TableName, &'static str> {
    parse_table(text).ok_or("expected a table such as public.outbox")
}

fn inbox_prefix(text: &str) -> Result<String, &'static str> {
    let is_valid = is_subject_prefix(text) && !text.contains(char::is_control);
    is_valid.then(|| text.to_owned()).ok_or("expected tokens separated by dots, without wildcards")
}

/// Runs the command.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Detect { table, json } => {
            let choice = wait(global.settle(read_quietly(global.inputs())?))?;
            return global.print(wait(detect(&choice, table))?, *json, |detected| detected.config.clone());
        }
        Command::Show { json } => {
            // The values are of use even if they are wrong, or if a server does not answer.
            let choice = read_quietly(global.inputs()).and_then(|choice| wait(global.settle(choice)));
            let inputs = choice.map_or_else(|_| global.inputs(), |choice| choice.inputs);
            let (effective, _) = read(&inputs);
            data(&if *json { show_json(&effective) } else { show(&effective) })?;
            // An invalid value is shown as if it were not set, so its error must be reported, too.
            load(&inputs)?;
        }
        Command::Validate => {
            // An installation may keep its servers, and then ignores a wrong variable for others.
            read_quietly(global.inputs())?;
            for fault in load(&global.inputs()).err().into_iter().flat_map(|failure| failure.faults) {
                note(&format!("warning: only an existing installation can ignore this: {}", fault.summary()));
            }
            note("the configuration is valid");
        }
        Command::Reference => data(&reference())?,
        Command::NatsPermissions { user, worker_inbox, json } => {
            let permissions = match user {
                User::Process => nats_permissions::of_process(&read_quietly(global.inputs())?.config, worker_inbox),
                User::Worker => nats_permissions::of_worker(worker_inbox),
            };
            return global.print(permissions, *json, Permissions::server_configuration);
        }
    }
    Ok(Exit::Done)
}

//! `waljet config`: generates, shows or validates a configuration, lists all keys, or prints the NATS permissions.

use clap::{Subcommand, ValueEnum};
use waljet_config::detected::parse_table;
use waljet_config::{AbsentSecrets, Inputs, is_subject_prefix, read, reference, show, show_json};
use waljet_job::{Exit, Failure, Reporter};
use waljet_ops::detect::detect;
use waljet_ops::nats_permissions::{self, DEFAULT_INBOX, Permissions};
use waljet_postgres::TableName;

use super::{Global, block_on, load, read_quietly};
use crate::render::{print_data, print_note};

/// Show, check or explain the configuration.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Generate a configuration for your existing outbox table and stream; changes nothing.
    ///
    /// Inspects the table's columns, a sample of its rows, and the streams in NATS. Uncertain settings are marked with
    /// a comment. Sample messages and the commands to run next go to standard error. With `--slot`, the relay resumes
    /// where the slot's current reader stops.
    Detect {
        /// An outbox table, as schema.name or as a pattern such as `tenant_*.outbox`; may be repeated [default: the only table that looks like an outbox]
        #[arg(long, value_name = "NAME", value_parser = table)]
        table: Vec<TableName>,
        /// If your present relay publishes to several streams: the stream for which to generate the configuration
        #[arg(long, value_name = "NAME")]
        stream: Option<String>,
        /// Print JSON: the configuration, its uncertain settings, the sample messages and the next commands
        #[arg(long)]
        json: bool,
    },
    /// Print the value of every key and where it comes from, without secrets
    Show {
        /// Print JSON: an object with the value and the origin of each key
        #[arg(long)]
        json: bool,
    },
    /// Validate the configuration and report all errors, without connecting to any server.
    ///
    /// If a secret file such as `postgres.password_file` does not exist, the command prints a warning and checks the
    /// rest. You can therefore run it in a CI job that has no secrets.
    Validate,
    /// Print all keys as Markdown
    Reference,
    /// Print the NATS permissions that this configuration needs, in the syntax of the nats-server configuration file
    NatsPermissions {
        /// Whose permissions to print: `process` for all waljet processes and commands, `worker` for your workers
        #[arg(long = "for", value_name = "USER", default_value = "process")]
        user: NatsUser,
        /// The inbox prefix that your workers set in their NATS client
        #[arg(long, value_name = "PREFIX", default_value = DEFAULT_INBOX, value_parser = inbox_prefix)]
        worker_inbox: String,
        /// Print JSON: an object with the publish and subscribe lists
        #[arg(long)]
        json: bool,
    },
}

/// The kind of NATS user to print permissions for.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum NatsUser {
    /// The relay, dispatcher, deliverer, init and operator commands
    Process,
    /// Your workers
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
    let without_secrets = || Inputs { absent_secrets: AbsentSecrets::Allow, ..global.inputs() };
    match command {
        Command::Detect { table, stream, json } => {
            let choice = block_on(global.resolve_servers(read_quietly(global.inputs())?))?;
            return global.print(block_on(detect(&choice, table, stream.as_deref()))?, *json, |detected| {
                detected.config.clone()
            });
        }
        Command::Show { json } => {
            // Show the values even if they are invalid, or if a server does not respond.
            let choice = read_quietly(global.inputs()).and_then(|choice| block_on(global.resolve_servers(choice)));
            let inputs = choice.map_or_else(|_| global.inputs(), |choice| choice.inputs);
            let (effective, _) = read(&inputs);
            print_data(&if *json { show_json(&effective) } else { show(&effective) })?;
            // An invalid value is shown as if it were not set, so its error must be reported, too.
            load(&inputs)?;
        }
        Command::Validate => {
            let (effective, _) = read(&read_quietly(without_secrets())?.inputs);
            for absence in effective.absent_secrets() {
                global.terminal().warn(&format!("{absence}, so its contents were not checked").into());
            }
            print_note("the configuration is valid");
        }
        Command::Reference => print_data(&reference())?,
        Command::NatsPermissions { user, worker_inbox, json } => {
            let permissions = match user {
                NatsUser::Process => {
                    nats_permissions::of_process(&read_quietly(without_secrets())?.config, worker_inbox)
                }
                NatsUser::Worker => nats_permissions::of_worker(worker_inbox),
            };
            return global.print(permissions, *json, Permissions::server_configuration);
        }
    }
    Ok(Exit::Done)
}

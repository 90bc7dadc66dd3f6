//! The report of `waljet copy`: what it has paused, how to resume it, and what to run next.
//!
//! That command separates a copied database, such as a restored dump for staging, from its original. It pauses the
//! copy's consumers, webhook targets and timers, so that they do not repeat the original's work.

use serde::Serialize;
use waljet_config::Config;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint, shell_operand};
use waljet_postgres::installation::{Contents, Unfinished};

use super::Scope;
use crate::Effect;
use crate::consumers::Consumers;
use crate::consumers::reader::database_name;

/// The changes that `waljet copy` makes to a database.
#[derive(Debug, Serialize)]
pub struct Separation {
    /// The address and name of the database, without credentials.
    pub database: String,
    /// The paused consumers.
    pub consumers: Vec<PausedConsumer>,
    /// The number of paused targets; `None` without the tables of webhooks.
    pub targets: Option<u64>,
    /// The number of paused timers.
    pub timers: u64,
    /// The waiting events and dead letters of the original, which are removed.
    pub removed_events: Unfinished,
    /// The number of outbox rows, if a dry run could count them. The copy publishes none of them, whether or not the
    /// original has published them. Only the original's stream could tell the two cases apart.
    pub skipped_rows: Option<u64>,
    /// The slots that came with the copy, which are dropped.
    pub dropped_slots: Vec<String>,
    /// The stream with which the relay begins; `None` if the command sets up no relay.
    pub stream: Option<String>,
    /// `false` in a dry run.
    pub done: bool,
}

/// A consumer that `waljet copy` has paused.
#[derive(Debug, Serialize)]
pub struct PausedConsumer {
    /// The name of the consumer.
    pub name: String,
    /// The command that lets the consumer process the copy's events.
    pub resume: Hint,
}

impl Separation {
    pub(super) fn new(database: String, of: Contents, stream: Option<String>, scope: &Scope, effect: Effect) -> Self {
        // Print a placeholder instead of the real URL, which may contain a password.
        let flag = if matches!(scope, Scope::Database(_)) { " --database URL" } else { "" };
        let paused = |verb: &str, name: String| {
            let resume = command(format!("consumers {verb}{flag} {}", shell_operand(&name)));
            PausedConsumer { name, resume }
        };
        // A consumer with workers can be resumed. One that uses the `waljet-consumer` crate has to be removed instead.
        let of_workers = of.consumers_of_workers.into_iter().map(|name| paused("resume", name));
        let of_crate = of.consumers_of_crate.into_iter().map(|name| paused("remove --yes", name));
        Self {
            database,
            consumers: of_workers.chain(of_crate).collect(),
            targets: of.targets,
            timers: of.timers,
            removed_events: of.unfinished,
            skipped_rows: None,
            dropped_slots: of.slots,
            stream,
            done: effect.is_confirmed(),
        }
    }
}

/// Returns the steps that the operator should take next.
pub(super) fn next_steps(config: &Config, scope: &Scope, contents: &Contents) -> Vec<Hint> {
    let own = database_name(&config.relay.source.connect);
    let mut others: Vec<_> = Consumers::new(config, None).databases.iter().map(database_name).collect();
    others.retain(|name| *name != own && !matches!(scope, Scope::Database(_)));
    let repeat = |name| hint!("{name} was not changed; if it is a copy, too: {}", command("copy --database URL --yes"));
    let next = match scope {
        Scope::Dev { .. } => {
            hint!("next: {}; while it runs, you can use the other commands in the same directory", command("dev"))
        }
        Scope::Serve { .. } => hint!("next: {}; if it is waiting already, it continues by itself", command("serve")),
        Scope::Configured if contents.has_relay => hint!("next: {}", command("check")),
        Scope::Database(_) if contents.has_relay => hint!("next, with a new stream for the copy: {}", Init),
        Scope::Configured | Scope::Database(_) => {
            hint!("next, with the streams of the copies: {}", command("dispatch"))
        }
    };
    others.into_iter().map(repeat).chain([next]).collect()
}

//! `waljet copy`: prepares a copy of a database, such as staging, so that it cannot repeat the original's work.
//!
//! A copy contains the original's positions, timers and webhook targets, and would send webhooks to real customers. The
//! operation in `waljet_ops::copy` pauses or removes them. This file chooses the configuration, which depends on
//! whether `waljet dev`, `waljet serve` or the plain relay will run the copy, and formats the report (a `Separation`).

use clap::Args;
use waljet_config::typed_database;
use waljet_fault::counted;
use waljet_job::{Exit, Failure};
use waljet_ops::copy::{self, Scope, Separation};
use waljet_ops::served;
use waljet_postgres::installation::Unfinished;
use waljet_supervisor::dev::Dev;
use waljet_supervisor::serve::Serve;

use super::{Global, block_on, consumers, effect};
use crate::render::{command, labelled_lines};

/// Mark a database as a copy.
#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Change only this database, and nothing in NATS. Use this for a database that has consumers but no outbox
    /// [default: postgres.url]
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// Prepare the database that `waljet dev` uses in this directory, so that `waljet dev` accepts it
    #[arg(long, conflicts_with = "database")]
    dev: bool,
    /// Make the change; without this flag, the command is a dry run
    #[arg(long)]
    pub(super) yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &CopyArgs) -> Result<Exit, Failure> {
    let effect = effect(args.yes);
    let outcome = if args.dev {
        let dev = Dev::open(global.inputs())?;
        block_on(copy::declare(&dev.config, &Scope::Dev { starts_nats: dev.starts_nats() }, effect))
    } else {
        let (config, _) = consumers::load(global, args.database.as_deref())?;
        let named_database =
            args.database.as_deref().map(typed_database).transpose().map_err(|fault| Failure::usage([fault]))?;
        // If `waljet serve` has used this database, the copy needs that command's configuration. A database error is
        // ignored here: the next step reports it, with a hint.
        if named_database.is_none() && block_on(served::has_used(&config)).unwrap_or(false) {
            let serve = Serve::open(global.inputs())?;
            block_on(copy::declare(serve.config(), &Scope::Serve { starts_nats: serve.starts_nats() }, effect))
        } else {
            let scope = named_database.map_or(Scope::Configured, |database| Scope::Database(Box::new(database)));
            block_on(copy::declare(&config, &scope, effect))
        }
    };
    global.print(outcome?, args.json, separation_text)
}

/// Formats what was paused and removed, or would be. Targets are webhook endpoints.
fn separation_text(separation: &Separation) -> String {
    let [paused, removed, dropped, begins] = if separation.done {
        ["paused", "removed", "dropped", "begins"]
    } else {
        ["would be paused", "would be removed", "would be dropped", "would begin"]
    };
    let mut rows = vec![("copy", separation.database.clone())];
    for consumer in &separation.consumers {
        rows.push(("consumer", format!("{} {paused}; to resume it: {}", consumer.name, consumer.resume.printed())));
    }
    if let Some(count) = separation.targets {
        let resume =
            format!("to resume a target that does not point to a customer: {}", command("targets resume NAME"));
        rows.push(("targets", format!("{count} {paused}, as will any new target; {resume}")));
    }
    if separation.timers > 0 {
        rows.push((
            "timers",
            format!("{} {paused}; to let them fire: {}", separation.timers, command("timers resume [TYPE]")),
        ));
    }
    let Unfinished { relay, consumers, targets } = separation.removed_events;
    let counts = format!("{relay} of the relay, {consumers} of consumers and {targets} of targets");
    rows.push(("unfinished events", format!("{counts} {removed}")));
    let skipped = |rows| {
        format!("{} would be skipped, including any that are not published or processed yet", counted(rows, "row"))
    };
    rows.extend(separation.skipped_rows.filter(|rows| *rows > 0).map(|rows| ("outbox", skipped(rows))));
    if separation.done {
        rows.push(("other events", "are skipped, including those that were not published or processed yet".to_owned()));
    }
    rows.extend(separation.dropped_slots.iter().map(|slot| ("old slot", format!("{slot} {dropped}"))));
    rows.extend(
        separation.stream.iter().map(|stream| ("relay", format!("{begins} with the next event, in stream {stream}"))),
    );
    labelled_lines(rows)
}

//! `waljet repair`: plans and runs the recovery steps after an incident, such as a lost slot or stream.
//!
//! This file has the flags and the text of the report. In the report, a refill stores the messages that NATS has lost
//! at their old sequences, and rows are *in doubt* if it is unknown whether they were published.

use clap::Args;
use waljet_config::Inputs;
use waljet_fault::counted;
use waljet_job::{Exit, Failure};
use waljet_ops::admission::is_outdated_dump;
use waljet_ops::repair::{Repair, RepairRequest};
use waljet_ops::servers::Choice;
use waljet_supervisor::repair::RepairCommand;

use super::{Global, block_on, effect, read_with_log_filter, until_stopped};
use crate::progress::StderrReporter;
use crate::render::{command, labelled_lines, printed};

/// The log filter during a repair. The temporary relay's warnings say what it is waiting for and what it cannot
/// restore. Warnings about the setup are suppressed, because `waljet check` reports them.
const REPAIR_LOG_FILTER: &str = "warn,waljet_checks=off,async_nats=off";

/// Repair after an incident.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Run the steps; without this flag, the command is a dry run
    #[arg(long)]
    pub(super) yes: bool,
    /// If NATS lost events from the middle of the stream (a hole), delete the stream, recreate it and republish its
    /// events. The dry run shows what this deletes. A stream that also has other subjects is never deleted
    #[arg(long)]
    pub(super) replace_stream: bool,
    /// Accept the loss of anything that cannot be repaired, for the relay, all consumers and webhooks. Events may then
    /// be missing or be processed twice
    #[arg(long)]
    pub(super) accept_gap: bool,
    /// Confirm that the database is the original and not a copy, even though it was moved or restored
    #[arg(long)]
    is_original: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<Exit, Failure> {
    let choice = read_with_log_filter(global.inputs(), REPAIR_LOG_FILTER)?;
    let Choice { config, inputs } = block_on(async {
        // `waljet init` upgrades a dump only after this command has confirmed it, which needs no stored settings.
        if Box::pin(is_outdated_dump(&choice.config)).await { Ok(choice) } else { global.resolve_servers(choice).await }
    })?;
    let request = RepairRequest {
        effect: effect(args.yes),
        replaces_stream: args.replace_stream,
        accepts_gap: args.accept_gap,
        is_original: args.is_original,
    };
    let run = RepairCommand {
        config: &config,
        inputs: Inputs { stored: None, ..inputs },
        request,
        reporter: &StderrReporter(global.terminal()),
    };
    global.print(until_stopped(async |signals| run.run(signals).await)?, args.json, text)
}

/// Formats the report: what was found, the steps, what they publish and restore, and what they cannot recover.
fn text(repair: &Repair) -> String {
    let mut rows = Vec::new();
    rows.extend(repair.found.iter().map(|fault| ("found", format!("{} [{}]", fault.summary(), fault.code))));
    rows.extend(repair.steps.iter().map(|step| (if step.done { "done" } else { "to do" }, step.what.clone())));
    if rows.is_empty() {
        let except = if repair.why_incomplete().is_some() { ", apart from what is listed below" } else { "" };
        rows.push(("found", format!("nothing to repair{except}")));
    }
    if let Some(missing) = repair.missing {
        if repair.awaits_refill && missing.refill > 0 {
            let label = if repair.uses_new_sequences() { "to republish" } else { "to refill" };
            rows.push((label, format!("up to {}", counted(missing.refill, "message"))));
        }
        rows.push(("to publish", format!("{} of the outbox", counted(missing.rows, "row"))));
        if missing.rows_in_doubt > 0 {
            let doubt = counted(missing.rows_in_doubt, "further row");
            rows.push(("in doubt", format!("{doubt}; set postgres.in_doubt to \"publish\" or \"skip\"")));
        }
        rows.extend(missing.uncertainty().map(|uncertainty| ("order", uncertainty)));
    }
    for consumer in &repair.durable_consumers {
        let what = format!("durable consumer {:?}, acknowledged up to sequence {}", consumer.name, consumer.ack_floor);
        // A durable consumer that the repair cannot restore has a reason, and an action for the operator.
        match consumer.obstacle.as_ref().zip(consumer.action.as_ref()) {
            None => rows.push((if repair.awaits_refill { "to restore" } else { "restored" }, what)),
            Some((reason, action)) => rows.extend([
                ("not restored", format!("{what}: {reason}")),
                ("settings", consumer.settings.to_string()),
                ("to change", printed(action)),
            ]),
        }
    }
    if repair.dead_letters > 0 {
        let (events, list) = (counted(repair.dead_letters, "event"), command("dead-letters list"));
        rows.push(("held back", format!("{events}, as or behind dead letters: {list}")));
    }
    rows.extend(repair.losses.all.iter().map(|loss| ("lost", printed(loss))));
    rows.extend(repair.copiers.iter().map(|copier| ("repeats", format!("the refill may repeat events for {copier}"))));
    rows.extend(repair.repeats.iter().map(|repeat| ("repeats", printed(repeat))));
    rows.extend(repair.in_the_way.iter().map(|process| ("stop first", process.clone())));
    rows.extend(repair.unchecked.iter().map(|what| ("not checked", printed(what))));
    labelled_lines(repair.why_incomplete().map(|why| ("incomplete", why)).into_iter().chain(rows))
}

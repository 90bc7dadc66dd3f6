//! `waljet retention`: shows what the cleanup would remove, or removes it once.

use clap::Args;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_ops::retention::{TableCleanUp, clean_up_once};

use super::{Global, block_on, effect};
use crate::render::table_of;

/// Show what the cleanup of the outbox would remove, or do it once.
#[derive(Debug, Args)]
pub(crate) struct Retention {
    /// Run the cleanup once, even if `retention.mode` is "off"
    #[arg(long)]
    pub(super) yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Retention) -> Result<Exit, Failure> {
    let relay = global.load_quietly()?.relay;
    global.print(block_on(clean_up_once(&relay, effect(args.yes)))?, args.json, |tables| text(relay.retention, tables))
}

fn text(retention: waljet_relay::Retention, tables: &[TableCleanUp]) -> String {
    let partitions = if retention.detach { "partitions to detach" } else { "partitions to drop" };
    let table = table_of(["table", "rows", "size", "removable rows", partitions, "deleted"], tables, |cleanup| {
        let partitions =
            if cleanup.partitions_due.is_empty() { "-".to_owned() } else { cleanup.partitions_due.join(", ") };
        let [rows, due, deleted] = [cleanup.rows, cleanup.due, cleanup.deleted].map(|count| count.to_string());
        [cleanup.table.clone(), rows, human_bytes(cleanup.bytes), due, partitions, deleted]
    });
    let mode = match retention.mode {
        Some(_) => "a running relay removes them automatically",
        None => "retention.mode is \"off\": the relay removes nothing",
    };
    format!("{table}{mode}\n")
}

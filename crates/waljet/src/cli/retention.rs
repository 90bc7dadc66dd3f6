//! `waljet retention`: shows what the clean-up would remove, or removes it once.

use std::time::Instant;

use clap::Args;
use serde_json::{Value, json};
use waljet_event::{History, Lsn};
use waljet_fault::Fault;
use waljet_pipeline::{Checkpoint, Checkpoints};
use waljet_postgres::{Cleaner, SharedControl, slot, timeline_start};

use super::{Global, runtime};
use crate::render::{data, note, table};
use waljet_config::Config;
use waljet_job::halt;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_relay::RetentionMode;
use waljet_relay::checkpoint::Store;
use waljet_relay::error::RETENTION;
use waljet_relay::retention::{Stored, check_broker, clean_up, dead_letter_ids, old_partitions};
use waljet_relay::source::is_read;

/// Show what the clean-up of the outbox would remove, or do it once.
#[derive(Debug, Args)]
pub(crate) struct Retention {
    /// Clean up once, whatever retention.mode says
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Retention) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    runtime()?.block_on(async {
        let config = Config { relay: config.fitted().await?, ..config.clone() };
        let busy = || {
            halt(RETENTION, "the running relay cleans up by itself (retention.mode)")
                .hint("waljet retention, without --yes, shows the remaining rows")
        };
        let connect = &config.source.connect;
        if args.yes && config.polls() && config.retention.mode.is_some() && is_read(&config).await? {
            return Err(busy().into());
        }
        let mut cleaner = match args.yes {
            true => Cleaner::connect(connect, &config.source.slot).await?.ok_or_else(busy)?,
            false => Cleaner::preview(connect).await?,
        };
        let has_partitions = args.yes && config.retention.mode == Some(RetentionMode::Partitions);
        let (checkpoint, stored) = Box::pin(stored(&config, cleaner.history(), args)).await?;
        // Producers need their partitions also while the broker is away.
        let mut created = Vec::new();
        for (_, name) in config.tables().filter(|_| has_partitions) {
            created.push(cleaner.create_partitions(name, config.retention.partition, config.polls()).await?);
        }
        let dead = dead_letter_ids(&config).await?;
        match Box::pin(check_broker(&config, &checkpoint)).await {
            Err(fault) if !args.yes => note(&format!("--yes would remove nothing now: {}", fault.summary())),
            checked => checked?,
        }
        let mut all = Vec::new();
        for (index, (table, name)) in config.tables().enumerate() {
            let Some(clean_up) = clean_up(&config, (table, name), &stored, &dead) else {
                note(&format!(
                    "{name} has no column with the time of the insert: only a running relay can clean it up"
                ));
                continue;
            };
            let estimate = cleaner.estimate(&clean_up).await?;
            let mut report = json!({
                "table": name.to_string(), "rows": estimate.rows, "due": estimate.due, "bytes": estimate.bytes,
                "partitions_due": estimate.partitions, "deleted": 0,
            });
            if has_partitions {
                let changes = cleaner.remove_partitions(&clean_up, old_partitions(&config)).await?;
                report["deleted"] = json!(changes.deleted);
                report["partitions_created"] = json!(created.get(index));
                report["partitions_dropped"] = json!(changes.dropped);
                report["partitions_detached"] = json!(changes.detached);
            } else if args.yes {
                report["deleted"] = json!(cleaner.delete(&clean_up).await?);
            }
            all.push(report);
        }
        data(&if args.json { format!("{:#}\n", Value::Array(all)) } else { text(&config, &all) })?;
        Ok(Exit::Done)
    })
}

/// Reads which rows of a server with this history are in the stream.
async fn stored(config: &Config, history: History, args: &Retention) -> Result<(Checkpoint, Stored), Fault> {
    let missing = || {
        halt(RETENTION, "no stored checkpoint shows which rows of this server are in the stream")
            .hint("let the relay run for some seconds first")
    };
    let store = Store::new(config, SharedControl::default());
    let checkpoint =
        store.load().await?.filter(|checkpoint| checkpoint.confirmed.history == history).ok_or_else(missing)?;
    if let Some(gap) = &checkpoint.gap {
        let what = format!("no row is removed, since a catch-up may need it: {gap}");
        return Err(halt(RETENTION, what).hint("close the gap first: waljet run --catch-up"));
    }
    // A checkpoint in the database fits its rows after any restore or failover. Another one may show transaction ids that are used again.
    if args.yes && !store.in_database() {
        let connect = &config.source.connect;
        let fits = |lsn: Lsn| {
            lsn <= checkpoint.confirmed.lsn && checkpoint.last_commit.is_none_or(|last| last.is_proven_by(lsn))
        };
        let slot = slot::show(connect, &config.source.slot).await?;
        if !slot.is_some_and(|slot| slot.active_pid.is_some() || slot.confirmed_flush.is_some_and(fits)) {
            let what = "the slot is not at the stored checkpoint: the database may have been restored, or replay.window holds it back";
            return Err(halt(RETENTION, what).hint("repeat this while the relay runs"));
        }
        if let Some(visible) = checkpoint.visible.as_ref().filter(|_| history.timeline > 1)
            && visible.after < timeline_start(connect, history.timeline).await?
        {
            let what = "the snapshot of the stored checkpoint may be from before the last failover";
            return Err(halt(RETENTION, what).hint("let the relay publish events for a minute first"));
        }
    }
    let mut stored = Stored::of(history);
    if stored.add(&checkpoint, Instant::now()) { Ok((checkpoint, stored)) } else { Err(missing()) }
}

fn text(config: &Config, all: &[Value]) -> String {
    let partitions = if config.retention.detach { "partitions to detach" } else { "partitions to drop" };
    let head = ["table", "rows", "size", "removable rows", partitions, "deleted"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for report in all {
        let list = |name: &str| {
            let names = report[name].as_array().into_iter().flatten().filter_map(Value::as_str);
            let names = names.collect::<Vec<_>>().join(", ");
            if names.is_empty() { "-".to_owned() } else { names }
        };
        rows.push(vec![
            report["table"].as_str().unwrap_or_default().to_owned(),
            report["rows"].to_string(),
            human_bytes(report["bytes"].as_u64().unwrap_or(0)),
            report["due"].to_string(),
            list("partitions_due"),
            report["deleted"].to_string(),
        ]);
    }
    let mode = match config.retention.mode {
        Some(_) => "a running relay removes them automatically",
        None => "retention.mode is \"off\": the relay removes nothing",
    };
    format!("{}{mode}\n", table(&rows))
}

//! `waljet retention`: shows what the cleanup of the outbox tables would remove, or removes it once.
//!
//! A row may be removed only if its event is in the stream. The relay's checkpoint (its record of progress) shows that:
//! it has a PostgreSQL snapshot, and all rows that are visible in that snapshot are published. The cleanup can also
//! wait for the readers, which are the consumers, the webhook targets and the durable consumers of NATS.
//!
//! With `--yes`, the command creates due partitions, checks NATS and the readers, removes expired events from the
//! stream, removes rows or partitions, and finally trims the journal (the relay's index of published events).

use serde::Serialize;
use tokio::time::Instant;
use waljet_event::{History, Lsn};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::halt;
use waljet_pipeline::Checkpoint;
use waljet_pipeline::clean_up::{ServerHistory, Snapshots, check_history};
use waljet_postgres::{CleanUp, CleanUpLock, Cleaner, slot, timeline_start};
use waljet_relay::coverage;
use waljet_relay::error::RETENTION;
use waljet_relay::journal::{self, Expiry};
use waljet_relay::readers::Readers;
use waljet_relay::retention::{OtherRelays, check_broker, clean_up, dead_letter_ids, old_partitions};
use waljet_relay::source::is_read;
use waljet_relay::{CheckpointStore, RelayOptions, RetentionMode, checkpoint};

use crate::problem::explain_read_failure;
use crate::{Effect, Operation, OperationOutcome};

/// What can be removed from one table, and what was.
#[derive(Debug, Serialize)]
pub struct TableCleanUp {
    /// The name of the table.
    pub table: String,
    /// The number of rows.
    pub rows: u64,
    /// The number of rows that can be removed.
    pub due: u64,
    /// The size of the table.
    pub bytes: u64,
    /// The partitions that can be removed.
    pub partitions_due: Vec<String>,
    /// The rows that were deleted.
    pub deleted: u64,
    #[serde(flatten)]
    partitions: Option<Partitions>,
}

#[derive(Debug, Serialize)]
struct Partitions {
    partitions_created: Vec<String>,
    partitions_dropped: Vec<String>,
    partitions_detached: Vec<String>,
}

/// Cleans up once, whatever `retention.mode` says.
pub fn clean_up_once(relay: &RelayOptions, effect: Effect) -> Operation<'_, Vec<TableCleanUp>> {
    Box::pin(async move {
        let relay = &coverage::narrow(relay).await?.with_existing_columns().await?;
        // If every table waits, none was left out.
        if let Some(fault) = coverage::first_waiting(relay, &coverage::read(relay).await?) {
            return Err(fault.into());
        }
        let mut cleaner = cleaner(relay, effect).await?;
        let has_partitions = effect.is_confirmed() && relay.retention.mode == Some(RetentionMode::Partitions);
        let (checkpoint, published) = Box::pin(published(relay, cleaner.history(), effect)).await?;
        let tables: Vec<_> = relay.tables().filter(|(_, name)| !relay.source.changes.is_pending(name)).collect();

        // Create partitions before checking NATS, because inserts need them even while NATS is down. `created` has the
        // new partitions of each table, and stays empty if this run does not manage partitions.
        let mut created = Vec::new();
        if has_partitions {
            for (_, name) in &tables {
                created.push(cleaner.create_partitions(name, relay.retention.partition, relay.polls()).await?);
            }
        }

        let dead_letters = dead_letter_ids(relay).await?;
        let (mut reports, mut remarks) = (Vec::new(), Vec::new());
        let others = OtherRelays::read(relay, &cleaner, &checkpoint).await?;
        remarks.extend(others.holdup.iter().map(|fault| hint!("warning: {}", explain_read_failure(fault))));
        let last_sequence = checkpoint.stream.as_ref().map_or(0, |mark| mark.last_sequence);
        let precheck = async {
            if asks_nats(relay, effect) {
                check_broker(relay, &checkpoint).await?;
            }
            check_readers(relay, &checkpoint, effect).await
        };
        // A failed check stops a confirmed run. A dry run only mentions it, and continues without a lock.
        let (lock, expiry) = match precheck.await {
            Err(fault) if !effect.is_confirmed() => {
                remarks.push(hint!("--yes would remove nothing now: {}", fault.summary()));
                (CleanUpLock::default(), None)
            }
            precheck => precheck?,
        };

        let remove_old_rows = async {
            // As in the relay's own cleanup, first remove expired events from the stream. Then limit the deletion to
            // rows that are older than those of the events that remain.
            let until = if effect.is_confirmed() {
                if let Some(expiry) = expiry
                    && let Err(fault) = expiry.run(last_sequence).await
                {
                    remarks.push(hint!("warning: old events stay in the stream: {}", explain_read_failure(&fault)));
                }
                journal::before_kept_rows(relay, last_sequence).await?
            } else {
                None
            };
            for (index, (table, name)) in tables.into_iter().enumerate().filter(|(_, (_, name))| !others.keep(name)) {
                let Some(clean_up) = clean_up(relay, (table, name), &published, &dead_letters, &others) else {
                    remarks.push(hint!(
                        "{name} has no column with the time of the insert: only a running relay can clean it up"
                    ));
                    continue;
                };
                let clean_up = CleanUp { until, ..clean_up };
                let estimate = cleaner.estimate(&clean_up).await?;
                let (deleted, partitions) = match created.get(index).cloned() {
                    Some(partitions_created) => {
                        let changes = Box::pin(cleaner.remove_partitions(&clean_up, old_partitions(relay))).await?;
                        let partitions = Partitions {
                            partitions_created,
                            partitions_dropped: changes.dropped,
                            partitions_detached: changes.detached,
                        };
                        (changes.deleted, Some(partitions))
                    }
                    None if effect.is_confirmed() => (Box::pin(cleaner.delete(&clean_up)).await?, None),
                    None => (0, None),
                };
                reports.push(TableCleanUp {
                    table: name.to_string(),
                    rows: estimate.rows,
                    due: estimate.due,
                    bytes: estimate.bytes,
                    partitions_due: estimate.partitions,
                    deleted,
                    partitions,
                });
            }
            if effect.is_confirmed() {
                let trimmed = journal::trim(relay, last_sequence).await;
                if let Err(fault) = trimmed.and(journal::release_pages(relay, last_sequence).await) {
                    remarks.push(hint!("warning: the journal is not trimmed: {}", explain_read_failure(&fault)));
                }
            }
            Ok(())
        };
        lock.during(Box::pin(remove_old_rows)).await?;
        Ok(OperationOutcome::of(reports).remarks(remarks))
    })
}

/// A dry run does not ask the built-in server, which may be on another machine.
fn asks_nats(relay: &RelayOptions, effect: Effect) -> bool {
    effect.is_confirmed() || !relay.has_own_broker
}

/// With `retention.stream`, fails if a reader has yet to process events up to the checkpoint. Returns the lock to hold
/// during the cleanup, and what removes the events.
async fn check_readers(
    relay: &RelayOptions,
    checkpoint: &Checkpoint,
    effect: Effect,
) -> Result<(CleanUpLock, Option<Expiry>), Fault> {
    let (mut readers, lock) = if effect.is_confirmed() {
        Readers::lock(relay).await?
    } else {
        (Readers::read(relay).await?, CleanUpLock::default())
    };
    let expiry = if asks_nats(relay, effect) { Expiry::prepare(relay).await? } else { None };
    // A durable consumer reads no rows, so it is no obstacle while it needs only events that are too young to expire.
    let have_passed = readers.have_passed(checkpoint);
    if let Some(expiry) = &expiry {
        readers.add_durables(relay, expiry);
    }
    match &readers.hold {
        Some(hold) if !readers.have_passed(checkpoint) => Err(halt(RETENTION, hold.describe()).hint(hold.hint())),
        _ if have_passed => Ok((lock, expiry)),
        _ => Err(halt(
            RETENTION,
            "cannot clean up: a consumer or a webhook target has not processed all stored events yet",
        )
        .hint("repeat the command later, or set retention.mode so that the relay cleans up")),
    }
}

/// Connects for the cleanup. Fails if the relay is cleaning up, because only one process may do so at a time.
async fn cleaner(relay: &RelayOptions, effect: Effect) -> Result<Cleaner, Fault> {
    if !effect.is_confirmed() {
        return Cleaner::preview(&relay.source.connect).await;
    }
    let busy = || {
        halt(RETENTION, "this command was refused, because the running relay cleans up by itself (retention.mode)")
            .hint(hint!("no action is needed; {}, without --yes, shows the remaining rows", command("retention")))
    };
    if relay.polls() && relay.retention.mode.is_some() && is_read(relay).await? {
        return Err(busy());
    }
    Cleaner::connect(&relay.source.connect, &relay.source.slot).await?.ok_or_else(busy)
}

/// Reads the checkpoint, and the snapshots that show which rows are in the stream. Fails if the checkpoint has a gap,
/// or belongs to another cluster or timeline than `history`.
async fn published(relay: &RelayOptions, history: History, effect: Effect) -> Result<(Checkpoint, Snapshots), Fault> {
    let missing = || {
        halt(
            RETENTION,
            "cannot clean up the outbox: no stored checkpoint shows which rows of this server are in the stream",
        )
        .hint(
            "let the relay run for a few seconds, then repeat the command; a running relay records \
             which rows it has published",
        )
    };
    let checkpoint = checkpoint::load(relay)
        .await?
        .filter(|checkpoint| checkpoint.confirmed.history == history)
        .ok_or_else(missing)?;
    if let Some(gap) = &checkpoint.gap {
        let what = format!("no row is removed, since a catch-up may need it: {gap}");
        return Err(
            halt(RETENTION, what).hint(hint!("first close the gap by publishing the missing events: {}", CatchUp))
        );
    }
    // A checkpoint in NATS is not restored together with the database. After a restore or a promotion, its snapshot
    // could cover new rows that were never published, so check that neither has happened.
    if effect.is_confirmed() && relay.checkpoint.store == CheckpointStore::Nats {
        let connect = &relay.source.connect;
        let slot = slot::show(connect, &relay.source.slot).await?;
        let server = ServerHistory {
            is_read: slot.as_ref().is_some_and(|slot| slot.active_pid.is_some()),
            slot: slot.and_then(|slot| slot.confirmed_flush),
            timeline_start: if history.timeline > 1 {
                timeline_start(connect, history.timeline).await?
            } else {
                Lsn::ZERO
            },
        };
        check_history(&checkpoint, server)?;
    }
    // Fails if the checkpoint has no usable snapshot.
    let mut published = Snapshots::of(history);
    if published.add(&checkpoint, Instant::now()) { Ok((checkpoint, published)) } else { Err(missing()) }
}

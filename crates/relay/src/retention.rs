//! Cleans up the outbox tables while the relay runs. A row is removed only if the stored checkpoint (the relay's saved
//! position) shows that it is in the stream, and the stream confirms that checkpoint.
//!
//! Each round checks the stream, finds out how far the readers (consumers, webhook endpoints and durable consumers
//! of NATS) are, expires old events, removes their rows, and trims the journal (PostgreSQL's index of published events).
//! Nothing is removed while events may be missing: after a gap, or with holes in the middle of the stream. A row
//! also stays until the [other relays](OtherRelays) of its table have published it.

mod large;
mod other_relays;
mod schedule;

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, info};
use waljet_fault::{Action, Code, Fault};
use waljet_job::halt;
use waljet_pipeline::clean_up::{self, Snapshots};
use waljet_pipeline::dead_letter::Scope;
use waljet_pipeline::journal::purge::listing_pause;
use waljet_pipeline::{Checkpoint, OutboxTable, log_fault};
use waljet_postgres::error::STANDBY;
use waljet_postgres::{CleanUp, Cleaner, CleansUp, Deletes, OldPartitions, PartitionChanges, ServerError, TableName};

use self::large::{LargeTables, count};
pub use self::other_relays::OtherRelays;
use self::schedule::CleanupSchedule;
use crate::assemble::{FaultSummary, StatusViews};
use crate::broker::NatsStreamView;
use crate::dead_letters::RelayDeadLetters;
use crate::error::RETENTION;
use crate::journal::{Expiry, Tables};
use crate::readers::{PassedCheckpoints, Readers, sequence};
use crate::{Call, CheckpointStore, RelayOptions, RetentionMode};
use crate::{checkpoint, journal};

const FOREIGN_KEY_VIOLATION: &str = "23503";

/// The maximum interval between two checks for rows that something other than waljet has deleted.
const MAX_TRIM_INTERVAL: Duration = Duration::from_secs(600);

/// The delay before trimming the journal again after a full table scan, or after a fault that needs an operator.
const SLOW_TRIM_INTERVAL: Duration = Duration::from_secs(3600);

/// If old rows of a large table can only be found by a full scan, the table is scanned this many times per
/// `retention.keep`. The cost per row is then the same for any retention, and the table grows by only 1 %.
const SCANS_PER_RETENTION: u32 = 100;

/// When the steps that can read whole tables are due.
struct NextScans {
    /// The next trimming of the journal.
    trim: Instant,
    /// The next full scan of the large tables.
    full_scan: Instant,
}

/// What the cleanup keeps from one round to the next.
struct CleanupState {
    /// The open connection, if any, with the relay's options reduced to the columns that exist.
    cleaner: Option<(Cleaner, RelayOptions)>,
    /// The state of a closed cleaner, which the next one continues with.
    deletes: Deletes,
    /// The PostgreSQL snapshots whose visible rows are published, and no longer needed by any reader.
    stored: Snapshots,
    /// Which checkpoints all readers have passed.
    passed: PassedCheckpoints,
    next_scans: NextScans,
    /// The pause before the next round.
    pause: Duration,
    /// How many listings of the durable consumers have failed in a row.
    failed_listings: u32,
}

/// Returns how the relay removes stored rows, which decides the privileges that it needs.
pub fn cleans_up(config: &RelayOptions) -> CleansUp {
    match config.retention.mode {
        None => CleansUp::Not,
        Some(RetentionMode::Delete) => CleansUp::Rows,
        Some(RetentionMode::Partitions) => CleansUp::Partitions,
    }
}

/// Returns what happens to old partitions.
pub fn old_partitions(config: &RelayOptions) -> OldPartitions {
    if config.retention.detach { OldPartitions::Detach } else { OldPartitions::Drop }
}

/// Cleans up at each interval, if `retention.mode` or `retention.stream` is set.
pub(crate) async fn run(config: &RelayOptions, views: &StatusViews) -> Infallible {
    if !config.retention.stream && (config.retention.mode.is_none() || config.outbox.tables.is_empty()) {
        trim_after_external_deletes(config, views).await;
    }
    let mut state = CleanupState {
        cleaner: None,
        deletes: Deletes::default(),
        stored: Snapshots::default(),
        passed: PassedCheckpoints::default(),
        next_scans: NextScans { trim: Instant::now(), full_scan: Instant::now() },
        pause: config.retention.interval,
        failed_listings: 0,
    };
    let mut schedule = CleanupSchedule::new(config);
    let mut last_logged_code: Option<Code> = None;
    let mut missing_since = None;
    loop {
        sleep(std::mem::replace(&mut state.pause, config.retention.interval)).await;
        // A checkpoint in JetStream is not rolled back when the database is restored, and only a relay that reads the
        // source notices that. So with such a checkpoint, and with polling, a relay that is not reading removes
        // nothing.
        if (config.polls() || config.checkpoint.store == CheckpointStore::Nats) && !views.is_reading() {
            state.cleaner = None;
            continue;
        }
        if !Box::pin(schedule.should_run_round()).await {
            continue;
        }
        match clean(config, &mut state, views).await {
            Ok(()) => {
                last_logged_code = None;
                views.set_cleanup_fault(None);
                close(config, &mut state.cleaner, &mut state.deletes);
            }
            Err(fault) => {
                state.cleaner = None;
                schedule.repeat();
                if config.is_change_of_tables(&fault, &mut missing_since) {
                    continue;
                }
                let fault = explain_foreign_key(fault);
                // The relay's readiness already reports an outage.
                if !fault.code.is_outage() {
                    views.set_cleanup_fault(Some(FaultSummary::without_row_values(&fault)));
                }
                // The cleanup is retried at each interval, but the same fault is logged only once.
                if last_logged_code.replace(fault.code) != Some(fault.code) {
                    log_fault!(warn, fault, "the outbox is not cleaned up");
                }
                if fault.code == STANDBY {
                    pending::<!>().await;
                }
            }
        }
    }
}

fn explain_foreign_key(fault: Fault) -> Fault {
    if !ServerError::has_sqlstate(&fault, FOREIGN_KEY_VIOLATION) {
        return fault;
    }
    fault.hint("drop that foreign key, give it ON DELETE CASCADE or ON DELETE SET NULL, or unset retention.mode")
}

/// Trims the journal when the service, or its own cleanup job, deletes the rows. Otherwise it would grow forever.
async fn trim_after_external_deletes(config: &RelayOptions, views: &StatusViews) -> Infallible {
    if config.why_no_journal().is_some() {
        pending::<!>().await;
    }
    let trim = async || {
        let stored = checkpoint::load(config).await?.filter(|checkpoint| checkpoint.gap.is_none());
        let Some(mark) = stored.and_then(|checkpoint| checkpoint.stream) else { return Ok(false) };
        journal::trim(config, mark.last_sequence).await
    };
    loop {
        sleep(config.retention.keep.min(MAX_TRIM_INTERVAL).max(config.retention.interval)).await;
        if !views.is_reading() || views.holes().is_some() {
            continue;
        }
        match trim().await {
            // The trimming had to scan a whole table, so do it less often.
            Ok(true) => sleep(SLOW_TRIM_INTERVAL).await,
            Ok(false) => {}
            // The relay reports an unreachable server, and `waljet check` reports a table that the role may not read.
            Err(fault) => debug!(code = %fault.code, error = fault.summary(), "the journal is not trimmed"),
        }
    }
}

/// Runs one round of the cleanup.
async fn clean(config: &RelayOptions, state: &mut CleanupState, views: &StatusViews) -> Result<(), Fault> {
    let CleanupState { cleaner, deletes, stored, passed, next_scans, pause, failed_listings } = state;
    if cleaner.is_none() {
        // If another relay has the lock, that one cleans up.
        let Some(connected) = Cleaner::connect(&config.source.connect, &config.source.slot).await? else {
            return Ok(());
        };
        *cleaner = Some((connected.after(std::mem::take(deletes)), config.with_existing_columns().await?));
    }
    let Some((open_cleaner, fitted_options)) = cleaner else { return Ok(()) };
    let config = &Box::new(fitted_options.clone());
    // Producers need their partitions even while NATS is down.
    if config.retention.mode == Some(RetentionMode::Partitions) {
        for (_, name) in config.tables() {
            let created = open_cleaner.create_partitions(name, config.retention.partition, config.polls()).await?;
            if !created.is_empty() {
                info!(table = %name, created = created.join(", "), "partitions changed");
            }
        }
    }
    let Some(checkpoint) = checkpoint::load(config).await? else { return Ok(()) };
    if checkpoint.confirmed.history != open_cleaner.history() {
        return Err(Fault::new(
            waljet_postgres::error::UNAVAILABLE,
            "cannot tell which rows are published: the checkpoint belongs to another cluster or timeline",
        ));
    }
    if checkpoint.stream.is_none() || checkpoint.gap.is_some() || views.holes().is_some() {
        return Ok(());
    }
    // Check NATS before taking the lock: both need a database connection, and this way only one is open at a time. A
    // failure counts only later, so that the blocking reader is still reported.
    let checked_dead_letters = async {
        let dead = dead_letter_ids(config).await?;
        check_broker(config, &checkpoint).await.map(|()| dead)
    };
    let dead = checked_dead_letters.await;
    let (mut readers, lock) = Readers::lock(config).await?;
    // List the durable consumers last, so that the purge follows as closely as possible.
    let prepared = async {
        let (dead, expiry) = (dead?, Expiry::prepare(config).await);
        if config.retention.stream {
            *failed_listings = if expiry.is_ok() { 0 } else { *failed_listings + 1 };
            *pause = listing_pause(config.retention.interval, config.retention.keep, *failed_listings);
        }
        // NATS has just responded, so the relay's readiness does not report a listing that gets no response.
        let expiry = expiry.map_err(|mut fault| {
            if fault.code.is_outage() {
                fault.code = RETENTION;
            }
            fault
        });
        Ok::<_, Fault>((dead, expiry?))
    };
    let prepared = prepared.await;
    if let Ok((_, Some(expiry))) = &prepared {
        readers.add_durables(config, expiry);
    }
    views.set_cleanup_blocker(readers.hold.clone());
    let round = async {
        let (dead, expiry) = prepared?;
        // Expire events before deleting their rows, so that an interrupted round leaves no holes among the retained
        // events. The rows are deleted even if the stream rejects the purge, because no reader needs them.
        let expired = match expiry {
            Some(expiry) => expiry.run(sequence(&checkpoint).min(readers.done_to)).await,
            None => Ok(()),
        };
        // Move on to the newest checkpoint that all readers have passed, and add its snapshot to `stored`. If there is
        // no such checkpoint, or its snapshot is unusable, this round removes no rows.
        let passed = passed.advance(&checkpoint, &readers).filter(|passed| stored.add(passed, Instant::now()));
        let Some(last) = passed.as_ref().map(sequence) else { return expired };
        let Some((open_cleaner, _)) = cleaner.as_mut().filter(|_| config.retention.mode.is_some()) else {
            return expired;
        };
        let mut others = OtherRelays::read(config, open_cleaner, &checkpoint).await?;
        let held_up = others.holdup.take().map_or(Ok(()), Err);
        let tables = config.tables().filter(|(_, name)| !config.source.changes.is_pending(name) && !others.keep(name));
        let tables = tables.filter_map(|table| clean_up(config, table, stored, &dead, &others)).collect();
        let mut outbox = Tables::new(config);
        let swept_to =
            Box::pin(remove(config, open_cleaner, &mut outbox, tables, last, &mut next_scans.full_scan, views)).await?;
        close(config, cleaner, deletes);
        Box::pin(trim(config, outbox, last, &mut next_scans.trim)).await;
        journal::release_pages(config, swept_to).await.and(expired).and(held_up)
    };
    lock.during(Box::pin(round)).await
}

/// Closes the cleaner's connection if the process minimizes connections by sharing one among its tasks. The cleaner
/// cannot use that one, because it holds a lock and changes session settings.
fn close(config: &RelayOptions, cleaner: &mut Option<(Cleaner, RelayOptions)>, deletes: &mut Deletes) {
    if let Some((idle, _)) = cleaner.take_if(|_| config.source.connect.has_common_connection()) {
        *deletes = idle.close();
    }
}

/// Trims the journal up to the sequence `last`. After a full scan or a lasting fault, postpones the next time.
async fn trim(config: &RelayOptions, outbox: Tables<'_>, last: u64, next_trim: &mut Instant) {
    if Instant::now() < *next_trim {
        return;
    }
    let should_postpone = journal::trim_with(config, outbox, last).await.unwrap_or_else(|fault| {
        log_fault!(warn, fault, "the journal is not trimmed");
        fault.action != Action::Retry
    });
    if should_postpone {
        *next_trim = Instant::now() + SLOW_TRIM_INTERVAL;
    }
}

/// Removes the due rows, whose events end at the sequence `last`. Returns the sequence up to which no later round needs
/// the pages of the journal.
async fn remove(
    config: &RelayOptions,
    cleaner: &mut Cleaner,
    outbox: &mut Tables<'_>,
    tables: Vec<CleanUp<'_>>,
    last: u64,
    next_scan: &mut Instant,
    views: &StatusViews,
) -> Result<u64, Fault> {
    let until = journal::before_kept_rows(config, last).await?;
    let is_scan_due = Instant::now() >= *next_scan;
    let mut has_scanned = false;
    let mut large = Vec::new();
    // A small table is simply scanned. A large one is cleaned below by the ids in the journal if that is possible, and
    // otherwise by a full scan whenever one is due.
    for table in tables {
        let name = table.table;
        let clean_up = CleanUp { until, ..table };
        if config.retention.mode == Some(RetentionMode::Partitions) {
            let PartitionChanges { dropped, detached, deleted } =
                cleaner.remove_partitions(&clean_up, old_partitions(config)).await?;
            views.count_deleted(deleted);
            if !dropped.is_empty() || !detached.is_empty() {
                let [dropped, detached] = [dropped, detached].map(|names| names.join(", "));
                info!(table = %name, dropped, detached, "partitions changed");
            }
        } else if !cleaner.is_large(&clean_up).await? {
            count(views, name, cleaner.delete(&clean_up).await?);
        } else if journal::deletes_expired_rows(config) {
            large.push(clean_up);
        } else if is_scan_due {
            count(views, name, cleaner.delete(&clean_up).await?);
            has_scanned = true;
        }
    }
    if has_scanned {
        *next_scan = Instant::now() + config.retention.keep / SCANS_PER_RETENTION;
    }
    let by_journal = LargeTables { config, cleaner, tables: &large, views };
    if let Some(swept_to) = Box::pin(by_journal.delete(outbox, last, until)).await? {
        return Ok(swept_to);
    }
    // The journal or an index is missing, so scan the large tables after all.
    for clean_up in &large {
        count(views, clean_up.table, cleaner.delete(clean_up).await?);
    }
    Ok(u64::MAX)
}

/// Checks that NATS still has everything that the checkpoint counts as stored. If not, a repair will need the rows.
pub fn check_broker<'a>(config: &'a RelayOptions, checkpoint: &'a Checkpoint) -> Call<'a, Result<(), Fault>> {
    Box::pin(async move {
        clean_up::check_broker(&NatsStreamView::new(config, None), &config.stream.stream, checkpoint).await?;
        let Some(holes) = journal::holes(config).await? else { return Ok(()) };
        let what = format!("no row is removed, since {}", holes.describe());
        Err(halt(RETENTION, what).hint(holes.hint))
    })
}

/// Returns the ids of the open dead letters, and of the events that wait for them. Their rows must stay.
pub fn dead_letter_ids(config: &RelayOptions) -> Call<'_, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        let mut dead = Vec::new();
        let id = |id: &[u8]| String::from_utf8_lossy(id).into_owned();
        RelayDeadLetters::new(config)
            .list(&Scope::Open, |record| dead.extend(record.letter.event.id.as_deref().map(id)))
            .await?;
        Ok(dead)
    })
}

/// Returns which rows of a table may be removed; `None` if no snapshot is old enough yet.
pub fn clean_up<'a>(
    config: &'a RelayOptions,
    (table, name): (&'a OutboxTable, &'a TableName),
    stored: &'a Snapshots,
    dead: &'a [String],
    others: &'a OtherRelays,
) -> Option<CleanUp<'a>> {
    let created_at = table.columns.created_at.as_deref();
    let keep = config.retention.keep;
    let ids = config.outbox.event_ids(table);
    // With a time column, the newest snapshot will do, since the column shows a row's age. Without one, a row is known
    // to be old enough only if it is visible in a snapshot that is older than `keep`.
    let snapshot = if created_at.is_some() { stored.latest() } else { stored.older_than(keep, Instant::now()) };
    Some(CleanUp {
        table: name,
        id: &table.columns.id,
        xid: table.columns.xid.as_deref(),
        created_at,
        zone: &table.columns.created_at_zone,
        not_before: table.columns.not_before.as_deref(),
        keep,
        since: config.retention.rows_since,
        until: None,
        stored: others.limit(&snapshot?.snapshot)?,
        polled: config.polls().then_some(config.source.slot.as_str()),
        // A dead letter from before the table got its id prefix has the plain id of its row, which is used as it is.
        dead: dead.iter().chain(&others.dead).map(|id| ids.row_id(id).unwrap_or(id)).collect(),
    })
}

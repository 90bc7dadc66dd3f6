//! Cleans up the outbox tables while the relay runs. A row is removed only if the stored checkpoint shows that it is in the stream,
//! and the stream confirms that checkpoint.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::time::Instant;

use tokio::time::sleep;
use tracing::{debug, info, warn};
use waljet_event::History;
use waljet_fault::{Code, Fault};
use waljet_pipeline::dead_letter::Scope;
use waljet_pipeline::poll::POLLED;
use waljet_pipeline::{Checkpoint, Checkpoints, OutboxTable};
use waljet_postgres::error::STANDBY;
use waljet_postgres::{CleanUp, Cleaner, CleansUp, OldPartitions, PartitionChanges, SharedControl, TableName};

use crate::assemble::Views;
use crate::broker::Broker;
use crate::checkpoint::Store;
use crate::dead_letters::RelayDeadLetters;
use crate::error::RETENTION;
use crate::{CheckpointStore, RelayOptions, RetentionMode};
use waljet_job::halt;

/// The maximum number of snapshots that are kept, for tables without the time of the insert.
const SNAPSHOTS: usize = 1000;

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

/// Cleans up at each interval, if `retention.mode` is set.
pub async fn keep(config: &RelayOptions, views: &Views) -> Infallible {
    let Some(mode) = config.retention.mode.filter(|_| !config.outbox.tables.is_empty()) else { return pending().await };
    let mut cleaner = None;
    let mut stored = Stored::default();
    let mut logged: Option<Code> = None;
    loop {
        sleep(config.retention.interval).await;
        // A checkpoint in JetStream does not go back with the database. Only a relay that reads notices a restore.
        if (config.polls() || config.checkpoint.store == CheckpointStore::Nats) && !views.is_reading() {
            cleaner = None;
            continue;
        }
        match clean(config, mode, &mut cleaner, &mut stored, views).await {
            Ok(()) => logged = None,
            Err(fault) => {
                cleaner = None;
                // The clean-up is retried at each interval, but the same fault is logged only once.
                if logged.replace(fault.code) != Some(fault.code) {
                    let hint = fault.hint.as_deref().unwrap_or_default();
                    warn!(code = %fault.code, error = fault.summary(), hint, "the outbox is not cleaned up");
                }
                if fault.code == STANDBY {
                    return pending().await;
                }
            }
        }
    }
}

/// Cleans up once.
async fn clean(
    config: &RelayOptions,
    mode: RetentionMode,
    cleaner: &mut Option<(Cleaner, RelayOptions)>,
    stored: &mut Stored,
    views: &Views,
) -> Result<(), Fault> {
    if cleaner.is_none() {
        // If another relay has the lock, that one cleans up.
        let Some(found) = Cleaner::connect(&config.source.connect, &config.source.slot).await? else { return Ok(()) };
        *cleaner = Some((found, config.fitted().await?));
    }
    let Some((cleaner, config)) = cleaner else { return Ok(()) };
    // Producers need their partitions also while the broker is away.
    if mode == RetentionMode::Partitions {
        for (_, name) in config.tables() {
            let created = cleaner.create_partitions(name, config.retention.partition, config.polls()).await?;
            if !created.is_empty() {
                info!(table = %name, created = created.join(", "), "partitions changed");
            }
        }
    }
    let Some(checkpoint) = Store::new(config, SharedControl::default()).load().await? else { return Ok(()) };
    if checkpoint.confirmed.history != cleaner.history() {
        return Err(Fault::new(
            waljet_postgres::error::UNAVAILABLE,
            "the checkpoint belongs to another cluster or timeline",
        ));
    }
    if checkpoint.stream.is_none() || !stored.add(&checkpoint, Instant::now()) {
        return Ok(());
    }
    let dead = dead_letter_ids(config).await?;
    Box::pin(check_broker(config, &checkpoint)).await?;
    for (table, name) in config.tables() {
        let Some(clean_up) = clean_up(config, (table, name), stored, &dead) else { continue };
        if mode == RetentionMode::Partitions {
            let PartitionChanges { dropped, detached, deleted } =
                cleaner.remove_partitions(&clean_up, old_partitions(config)).await?;
            views.count_deleted(deleted);
            if !dropped.is_empty() || !detached.is_empty() {
                let [dropped, detached] = [dropped, detached].map(|names| names.join(", "));
                info!(table = %name, dropped, detached, "partitions changed");
            }
            continue;
        }
        let began = Instant::now();
        let rows = cleaner.delete(&clean_up).await?;
        views.count_deleted(rows);
        if rows > 0 {
            debug!(table = %name, rows, seconds = began.elapsed().as_secs_f64(), "outbox cleaned up");
        }
    }
    Ok(())
}

/// Checks that the broker still has what the checkpoint counts as stored. Otherwise a catch-up needs the rows.
pub async fn check_broker(config: &RelayOptions, checkpoint: &Checkpoint) -> Result<(), Fault> {
    let name = config.stream.stream.as_str();
    let Some(seen) = checkpoint.stream.as_ref().filter(|seen| seen.stream == name) else {
        let what = format!("the stored checkpoint does not show which rows are in stream {name:?}");
        return Err(halt(RETENTION, what).hint("let the relay run for some seconds first: waljet run"));
    };
    waljet_pipeline::clean_up::check_broker(&Broker::new(config, None), seen).await
}

/// Returns the ids of the open dead letters, and of the events that wait for them.
pub async fn dead_letter_ids(config: &RelayOptions) -> Result<Vec<String>, Fault> {
    let mut dead = Vec::new();
    let id = |id: &[u8]| String::from_utf8_lossy(id).into_owned();
    RelayDeadLetters::new(config)
        .list(&Scope::Open, |record| dead.extend(record.letter.event.id.as_deref().map(id)))
        .await?;
    Ok(dead)
}

/// Returns which rows of a table may be removed; `None` if no snapshot is old enough yet.
pub fn clean_up<'a>(
    config: &'a RelayOptions,
    (table, name): (&'a OutboxTable, &'a TableName),
    stored: &'a Stored,
    dead: &'a [String],
) -> Option<CleanUp<'a>> {
    let created_at = table.columns.created_at.as_deref();
    let keep = config.retention.keep;
    let ids = config.outbox.event_ids(table);
    // Without the time of the insert, the snapshot shows how old a row is.
    let snapshot =
        if created_at.is_some() { stored.latest() } else { stored.older_than(Instant::now().checked_sub(keep)?) };
    Some(CleanUp {
        table: name,
        id: &table.columns.id,
        xid: table.columns.xid.as_deref(),
        created_at,
        keep,
        stored: snapshot?,
        polled: config.polls().then_some(config.source.slot.as_str()),
        // A dead letter may be older than the table's id prefix. Then it has the id of its row.
        dead: dead.iter().map(|id| ids.row_id(id).unwrap_or(id)).collect(),
    })
}

/// The snapshots of the checkpoints so far, all of one history.
#[derive(Debug, Default)]
pub struct Stored {
    history: Option<History>,
    /// The first snapshot that was seen after a failover. It is not used: it may belong to the old timeline, whose transaction ids are reused.
    first: Option<String>,
    snapshots: VecDeque<(Instant, String)>,
}

impl Stored {
    /// Begins with a history to which the next snapshot is known to belong.
    pub fn of(history: History) -> Self {
        Self { history: Some(history), ..Self::default() }
    }

    /// Adds the snapshot of a checkpoint, and returns whether a usable snapshot is known.
    pub fn add(&mut self, checkpoint: &Checkpoint, now: Instant) -> bool {
        // After a gap, a catch-up may need the rows.
        let Some(visible) = checkpoint.visible.as_ref().filter(|_| checkpoint.gap.is_none()) else { return false };
        let (history, snapshot) = (checkpoint.confirmed.history, &visible.snapshot);
        if self.history != Some(history) {
            // A polling relay always stores timeline and snapshot together.
            let first =
                (history.timeline > 1 && checkpoint.publication.as_deref() != Some(POLLED)).then(|| snapshot.clone());
            *self = Self { history: Some(history), first, snapshots: VecDeque::new() };
        }
        if self.first.as_ref() != Some(snapshot) && self.latest() != Some(snapshot) {
            self.first = None;
            self.snapshots.push_back((now, snapshot.clone()));
            if self.snapshots.len() > SNAPSHOTS {
                // Keep every second snapshot.
                let mut keep = false;
                self.snapshots.retain(|_| {
                    keep = !keep;
                    keep
                });
            }
        }
        !self.snapshots.is_empty()
    }

    fn latest(&self) -> Option<&str> {
        self.snapshots.back().map(|(_, snapshot)| snapshot.as_str())
    }

    fn older_than(&self, time: Instant) -> Option<&str> {
        self.snapshots.iter().rev().find(|(at, _)| *at <= time).map(|(_, snapshot)| snapshot.as_str())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use std::time::Duration;

    use waljet_event::{Lsn, Timestamp};
    use waljet_pipeline::{Confirmed, Visible};

    use super::*;

    fn checkpoint(timeline: u32, snapshot: &str) -> Checkpoint {
        Checkpoint {
            confirmed: Confirmed { history: History { system_id: 1, timeline }, lsn: Lsn(9) },
            last_commit: None,
            stream: None,
            visible: Some(Visible { snapshot: snapshot.to_owned(), after: Lsn(1) }),
            publication: None,
            gap: None,
            at: Timestamp(0),
        }
    }

    #[test]
    fn a_snapshot_from_before_a_failover_is_not_used() {
        let (mut stored, now) = (Stored::default(), Instant::now());
        assert!(stored.add(&checkpoint(1, "1:1:"), now));
        assert!(!stored.add(&checkpoint(2, "1:1:"), now) && !stored.add(&checkpoint(2, "1:1:"), now));
        assert!(stored.add(&checkpoint(2, "2:2:"), now));
        assert_eq!(stored.latest(), Some("2:2:"));
        let gap = Checkpoint { gap: Some("x".into()), ..checkpoint(2, "3:3:") };
        assert!(!stored.add(&gap, now));
    }

    #[test]
    fn a_table_without_a_time_column_uses_an_old_snapshot() {
        let (mut stored, began) = (Stored::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        for second in 0..2000 {
            stored.add(&checkpoint(1, &second.to_string()), at(second));
        }
        assert!(stored.snapshots.len() <= SNAPSHOTS);
        assert_eq!(stored.latest(), Some("1999"));
        let old: u64 = stored.older_than(at(1000)).unwrap().parse().unwrap();
        assert!((990..=1000).contains(&old), "{old}");
        assert_eq!(Stored::default().older_than(began), None);
    }
}

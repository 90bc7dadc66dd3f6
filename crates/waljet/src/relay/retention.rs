//! Clean-up of the outbox tables, beside the relay: what may go is what the stored checkpoint says is in the stream.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::time::Instant;

use tokio::time::sleep;
use tracing::{debug, info, warn};
use waljet_event::History;
use waljet_fault::{Code, Fault};
use waljet_pipeline::dead_letter::Scope;
use waljet_pipeline::{Checkpoint, Checkpoints, OutboxTable};
use waljet_postgres::error::STANDBY;
use waljet_postgres::{CleanUp, Cleaner, CleansUp, SharedControl, TableName};

use crate::config::{Config, RetentionMode};
use crate::relay::assemble::Views;
use crate::relay::checkpoint::Store;
use crate::relay::dead_letters::RelayDeadLetters;

/// Snapshots that are remembered at most, for tables without the time of the insert.
const SNAPSHOTS: usize = 1000;

/// Returns what the relay does with rows that are stored, as far as privileges depend on it.
pub(crate) fn cleans_up(config: &Config) -> CleansUp {
    match config.retention.mode {
        None => CleansUp::Not,
        Some(RetentionMode::Delete) => CleansUp::Rows,
        Some(RetentionMode::Partitions) => CleansUp::Partitions,
    }
}

/// Cleans up again and again, where that is wanted.
pub(crate) async fn keep(config: &Config, views: &Views) -> Infallible {
    let Some(mode) = config.retention.mode.filter(|_| !config.outbox.tables.is_empty()) else { return pending().await };
    let mut cleaner = None;
    let mut stored = Stored::default();
    let mut told: Option<Code> = None;
    loop {
        sleep(config.retention.interval).await;
        match clean(config, mode, &mut cleaner, &mut stored, views).await {
            Ok(()) => told = None,
            Err(fault) => {
                cleaner = None;
                // It is tried again with each interval: once is enough to say so.
                if told.replace(fault.code) != Some(fault.code) {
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
    config: &Config,
    mode: RetentionMode,
    cleaner: &mut Option<(Cleaner, Config)>,
    stored: &mut Stored,
    views: &Views,
) -> Result<(), Fault> {
    if cleaner.is_none() {
        // Another relay does it.
        let Some(found) = Cleaner::connect(&config.source.connect, &config.source.slot).await? else { return Ok(()) };
        *cleaner = Some((found, config.fitted().await?));
    }
    let Some((cleaner, config)) = cleaner else { return Ok(()) };
    let Some(checkpoint) = Store::new(config, SharedControl::default()).load().await? else { return Ok(()) };
    if checkpoint.confirmed.history != cleaner.history() {
        return Err(Fault::new(waljet_postgres::error::UNAVAILABLE, "the checkpoint is of another server"));
    }
    if !stored.learn(&checkpoint, Instant::now()) {
        return Ok(());
    }
    let dead = dead(config).await?;
    for (table, name) in config.tables() {
        let Some(clean_up) = clean_up(config, (table, name), stored, &dead) else { continue };
        if mode == RetentionMode::Partitions {
            let (created, dropped, rows) = cleaner.partitions(&clean_up, config.retention.partition).await?;
            views.count_deleted(rows);
            if !created.is_empty() || !dropped.is_empty() {
                info!(table = %name, created = created.join(", "), dropped = dropped.join(", "), "partitions changed");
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

/// Returns the ids of the open dead letters, and of the events that wait for them.
pub(crate) async fn dead(config: &Config) -> Result<Vec<String>, Fault> {
    let mut dead = Vec::new();
    let id = |id: &[u8]| String::from_utf8_lossy(id).into_owned();
    RelayDeadLetters::new(config)
        .list(&Scope::Open, |record| dead.extend(record.letter.event.id.as_deref().map(id)))
        .await?;
    Ok(dead)
}

/// Returns what may go of a table; `None` where nothing is old enough yet.
pub(crate) fn clean_up<'a>(
    config: &Config,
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
        // Before the table had a prefix for its ids, the id was the row's own.
        dead: dead.iter().map(|id| ids.row_id(id).unwrap_or(id)).collect(),
    })
}

/// The snapshots of the checkpoints so far, all of one history.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    history: Option<History>,
    /// What was stored when this history was first seen: it may be of the one before, whose transaction ids others have by now.
    first: Option<String>,
    snapshots: VecDeque<(Instant, String)>,
}

impl Stored {
    /// Takes the snapshot of a checkpoint, and returns whether there is any to go by.
    pub(crate) fn learn(&mut self, checkpoint: &Checkpoint, now: Instant) -> bool {
        // What is missing may be brought from the table.
        let Some(visible) = checkpoint.visible.as_ref().filter(|_| checkpoint.gap.is_none()) else { return false };
        let (history, snapshot) = (checkpoint.confirmed.history, &visible.snapshot);
        if self.history != Some(history) {
            let first = (history.timeline > 1).then(|| snapshot.clone());
            *self = Self { history: Some(history), first, snapshots: VecDeque::new() };
        }
        if self.first.as_ref() != Some(snapshot) && self.latest() != Some(snapshot) {
            self.first = None;
            self.snapshots.push_back((now, snapshot.clone()));
            if self.snapshots.len() > SNAPSHOTS {
                // Every second one is enough.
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
    fn a_snapshot_from_before_a_failover_is_none_to_go_by() {
        let (mut stored, now) = (Stored::default(), Instant::now());
        assert!(stored.learn(&checkpoint(1, "1:1:"), now));
        assert!(!stored.learn(&checkpoint(2, "1:1:"), now) && !stored.learn(&checkpoint(2, "1:1:"), now));
        assert!(stored.learn(&checkpoint(2, "2:2:"), now));
        assert_eq!(stored.latest(), Some("2:2:"));
        let gap = Checkpoint { gap: Some("x".into()), ..checkpoint(2, "3:3:") };
        assert!(!stored.learn(&gap, now));
    }

    #[test]
    fn a_table_that_tells_no_time_goes_by_an_old_snapshot() {
        let (mut stored, began) = (Stored::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        for second in 0..2000 {
            stored.learn(&checkpoint(1, &second.to_string()), at(second));
        }
        assert!(stored.snapshots.len() <= SNAPSHOTS);
        assert_eq!(stored.latest(), Some("1999"));
        let old: u64 = stored.older_than(at(1000)).unwrap().parse().unwrap();
        assert!((990..=1000).contains(&old), "{old}");
        assert_eq!(Stored::default().older_than(began), None);
    }
}

//! Tracks how far the stream's readers have progressed: waljet's consumers and webhook targets, and the durable
//! consumers of NATS. With `retention.stream`, the slowest reader's position is the low watermark for the cleanup: newer
//! events are never removed.

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand};
use waljet_job::units::format_duration;
use waljet_pipeline::Checkpoint;
use waljet_pipeline::journal::ReaderPosition;
use waljet_postgres::{CleanUpLock, JournalTable, NAMED_READERS, ReadTargets, reader_positions};

use crate::journal::{self, Expiry};
use crate::{Call, RelayOptions};

/// A reader that blocks the cleanup. Scripts rely on the member names.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CleanupBlocker {
    /// `consumer`, `target` or `durable consumer`.
    pub kind: String,
    /// The name of the consumer or target.
    pub name: String,
    /// The stream of a durable consumer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The age of the oldest event that the reader still needs.
    pub age_seconds: u64,
    /// The next slowest readers, which also block the cleanup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<CleanupBlocker>,
}

impl CleanupBlocker {
    /// Combines blockers, which begin with the slowest.
    fn of(blockers: Vec<Self>) -> Option<Self> {
        let mut blockers = blockers.into_iter().take(NAMED_READERS);
        blockers.next().map(|slowest| Self { others: blockers.collect(), ..slowest })
    }

    /// Describes which readers block the cleanup.
    #[must_use]
    pub fn describe(&self) -> String {
        let age = format_duration(Duration::from_secs(self.age_seconds));
        let others: Vec<_> = self.others.iter().map(|other| format!("{} {:?}", other.kind, other.name)).collect();
        let also = if others.is_empty() { String::new() } else { format!("; it also waits for {}", others.join(", ")) };
        format!(
            "{} {:?} still needs events from {age} ago, so the cleanup keeps all events since then{also}",
            self.kind, self.name
        )
    }

    /// Returns how to unblock the cleanup.
    #[must_use]
    pub fn hint(&self) -> Hint {
        let (kind, name) = (&self.kind, shell_operand(&self.name));
        let (show, remove) = match &self.stream {
            Some(stream) => (command("consumers"), format!("nats consumer rm {} {name}", shell_operand(stream)).into()),
            None => (command(format!("{kind}s")), command(format!("{kind}s remove {name}"))),
        };
        hint!("{} shows why it is behind; if nobody needs it: {}", show, remove)
    }
}

/// The combined progress of all readers.
#[derive(Clone, Debug)]
pub struct Readers {
    /// The low watermark: all readers are done with the events up to and including this sequence.
    pub(crate) done_to: u64,
    /// The slowest reader, if it still needs events that are older than `retention.keep`.
    pub hold: Option<CleanupBlocker>,
}

impl Readers {
    /// No reader holds back the cleanup.
    const NOBODY: Self = Self { done_to: u64::MAX, hold: None };

    /// Reads the readers' positions for a dry run. Without `retention.stream`, readers are ignored.
    pub fn read(config: &RelayOptions) -> Call<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let Some(journal) = Self::journal(config) else { return Ok(Self::NOBODY) };
            let targets = ReadTargets::ForCleanUp(config.retention.keep);
            let mut positions = reader_positions(&config.source.connect, &config.stream.stream, Some(targets)).await?;
            for database in &config.reader_databases {
                positions.extend(reader_positions(database, &config.stream.stream, None).await?);
            }
            Self::from_positions(positions, &journal, config.retention.keep).await
        })
    }

    /// Reads the readers' positions in order to remove events. While the lock is held, no consumer can be moved back.
    ///
    /// Opens new connections, since an old one could lead to a server that was replaced.
    pub fn lock(config: &RelayOptions) -> Call<'_, Result<(Self, CleanUpLock), Fault>> {
        Box::pin(async move {
            let Some(journal) = Self::journal(config) else { return Ok((Self::NOBODY, CleanUpLock::default())) };
            let lock =
                CleanUpLock::for_round(&config.source.connect, &config.reader_databases, &config.stream.stream).await?;
            let keep = config.retention.keep;
            Ok((Self::from_positions(lock.reader_positions(keep).await?, &journal, keep).await?, lock))
        })
    }

    /// Returns the journal (PostgreSQL's index of published events), which knows their ages. `None` if readers are
    /// ignored.
    fn journal(config: &RelayOptions) -> Option<JournalTable> {
        journal::table(config, None).filter(|_| config.retention.stream)
    }

    /// Finds the slowest reader, and those that still need events older than `keep`.
    async fn from_positions(
        mut positions: Vec<ReaderPosition>,
        journal: &JournalTable,
        keep: Duration,
    ) -> Result<Self, Fault> {
        positions.sort();
        let Some(done_to) = positions.first().map(|slowest| slowest.done_to) else { return Ok(Self::NOBODY) };
        let mut blockers = Vec::new();
        for reader in positions.into_iter().take(NAMED_READERS) {
            let Some(age) = journal.age_after(reader.done_to).await?.filter(|age| *age > keep) else { break };
            blockers.push(CleanupBlocker {
                kind: reader.kind,
                name: reader.name,
                stream: None,
                age_seconds: age.as_secs(),
                others: Vec::new(),
            });
        }
        Ok(Self { done_to, hold: CleanupBlocker::of(blockers) })
    }

    /// Adds the stream's durable consumers.
    pub fn add_durables(&mut self, config: &RelayOptions, expiry: &Expiry) {
        self.done_to = self.done_to.min(expiry.holds.done_to());
        let mut blockers = Vec::new();
        if let Some(mut slowest) = self.hold.take() {
            blockers = std::mem::take(&mut slowest.others);
            blockers.insert(0, slowest);
        }
        let now = waljet_job::now();
        for hold in expiry.holds.slowest_first() {
            let age = Duration::from_micros((now.0 - hold.stored_at.0).try_into().unwrap_or(0));
            blockers.extend((age > config.retention.keep).then(|| CleanupBlocker {
                kind: "durable consumer".to_owned(),
                name: hold.consumer.clone(),
                stream: Some(config.stream.stream.clone()),
                age_seconds: age.as_secs(),
                others: Vec::new(),
            }));
            blockers.sort_by_key(|blocker| Reverse(blocker.age_seconds));
        }
        self.hold = CleanupBlocker::of(blockers);
    }

    /// Returns whether all readers have passed every event that `checkpoint` counts as stored. If so, no reader needs a
    /// row visible in its snapshot. Timestamps could not prove this: a row may be much older than its stream position.
    #[must_use]
    pub fn have_passed(&self, checkpoint: &Checkpoint) -> bool {
        sequence(checkpoint) <= self.done_to
    }
}

/// Finds the checkpoints (the relay's saved positions) that all readers have passed. Under load, they may never have
/// passed the latest one, so an older one is remembered until they have.
#[derive(Debug, Default)]
pub(crate) struct PassedCheckpoints {
    /// The newest checkpoint that all readers have passed.
    passed: Option<Checkpoint>,
    /// The next checkpoint that the readers have yet to pass.
    next: Option<Checkpoint>,
}

impl PassedCheckpoints {
    /// Takes the latest checkpoint. Returns the newest one that all readers have passed: this one, or a remembered one.
    pub(crate) fn advance(&mut self, latest: &Checkpoint, readers: &Readers) -> Option<Checkpoint> {
        // A remembered checkpoint is void after a change of cluster, timeline or stream.
        let is_valid = |older: &Checkpoint| {
            older.confirmed.history == latest.confirmed.history
                && older.stream.as_ref().map(|mark| &mark.created) == latest.stream.as_ref().map(|mark| &mark.created)
        };
        // A reader may be new, or have moved back.
        let still_passed = self.passed.take().filter(|passed| is_valid(passed) && readers.have_passed(passed));
        // Keep waiting for the remembered checkpoint until it is passed, and only then remember a newer one.
        (self.passed, self.next) = match self.next.take().filter(is_valid) {
            _ if readers.have_passed(latest) => (Some(latest.clone()), None),
            Some(awaited) if !readers.have_passed(&awaited) => (still_passed, Some(awaited)),
            awaited => (awaited.or(still_passed), Some(latest.clone())),
        };
        self.passed.clone()
    }
}

/// Returns the last sequence that a checkpoint counts as stored.
pub(crate) fn sequence(checkpoint: &Checkpoint) -> u64 {
    checkpoint.stream.as_ref().map_or(0, |mark| mark.last_sequence)
}

#[cfg(test)]
mod tests {
    use waljet_event::{History, Lsn, Timestamp};
    use waljet_pipeline::{Confirmed, StreamMark};

    use super::*;

    #[test]
    fn a_checkpoint_counts_when_all_readers_have_passed_it_also_if_they_never_reach_the_latest() {
        let mut passed = PassedCheckpoints::default();
        let mut advance = |last_sequence, done_to| {
            let confirmed = Confirmed { history: History { system_id: 1, timeline: 1 }, lsn: Lsn(9) };
            let mark = StreamMark { stream: "OUTBOX".into(), created: "then".into(), last_sequence, event: None };
            let latest = Checkpoint { stream: Some(mark), ..Checkpoint::new(confirmed, Timestamp(0)) };
            passed.advance(&latest, &Readers { done_to, hold: None }).as_ref().map(sequence)
        };
        // Each step is the latest checkpoint's sequence, and how far the readers are. Checkpoint 10 is remembered until
        // they pass it in the third step. It counts until a reader moves back. At last, they reach the latest one.
        let steps = [(10, 5), (20, 9), (30, 25), (40, 29), (40, 9), (50, 50)];
        let found = steps.map(|(latest, done_to)| advance(latest, done_to));
        assert_eq!(found, [None, None, Some(10), Some(10), None, Some(50)]);
    }
}

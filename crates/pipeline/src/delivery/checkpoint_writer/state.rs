//! Decides when the checkpoint writer saves a checkpoint, and what the checkpoint contains. This module does no I/O.
//!
//! The *checkpoint* is the saved WAL position up to which all events are in the stream. The *sink task* publishes the
//! events, and reports how far it has come as a [`SinkProgress`]. The writer saves that position in the checkpoint
//! store (a PostgreSQL table or a NATS bucket). Only then may the relay confirm the position to the replication slot.
//!
//! A save to PostgreSQL writes WAL itself, which advances the position again. To keep an idle relay from saving
//! forever, a position that is at most `own_wal` bytes (the WAL of one save) past the checkpoint is confirmed without a
//! save.
//!
//! A *history* is a cluster's system identifier together with a timeline. LSNs are comparable only within one history.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Lsn, Timestamp};

use super::schedule::Due;
use super::snapshots::SnapshotTracker;
use crate::tables::TableSet;
use crate::{Checkpoint, Confirmed, FailureLog, LastCommit, LowWatermark, Replace, SavedWatermark, StreamMark};

/// How many bytes of WAL an idle relay's position must advance to be saved without delay. The threshold exists because
/// each save writes WAL itself, up to a little more than a page.
const IMMEDIATE_SAVE_BYTES: u64 = 64 * 1024;

/// How often the relay checks whether an unusable store has become usable.
const UNUSABLE_STORE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Appended to the publication's settings in a checkpoint if the publication may have skipped rows. The next start
/// compares the saved settings with the server's, finds that they differ, and so reports that events may be missing.
const MAY_SKIP: char = '?';

/// How far the sink task has published.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkProgress {
    /// The position up to which all events are stored in the stream.
    pub(crate) confirmed: Option<Confirmed>,
    /// The last transaction with stored events.
    pub(crate) last_commit: Option<LastCommit>,
    /// The last known state of the stream.
    pub(crate) stream: Option<StreamMark>,
    /// The low watermark of that stream.
    pub(crate) low_watermark: Option<LowWatermark>,
    /// Whether the sink task has ended, and no relay has sent an event after `confirmed`.
    pub(crate) is_final: bool,
    /// Whether nothing may be saved yet, because the database may have been restored together with the checkpoint.
    pub(crate) is_held: bool,
    /// How many source connections the sink task has seen.
    pub(crate) connections: u64,
}

impl SinkProgress {
    /// Returns the low watermark to save with a checkpoint.
    fn watermark_of(&self, next: &Checkpoint) -> Option<SavedWatermark> {
        let last_sequence = next.stream.as_ref()?.last_sequence;
        if self.is_final && self.confirmed == Some(next.confirmed) {
            return Some(SavedWatermark { sequence: last_sequence, is_final: true });
        }
        // A loss of messages is detected only up to the last sequence, and new events would take their sequences.
        let watermark = self.low_watermark.filter(|watermark| watermark.applies_from(next.confirmed.lsn))?;
        Some(SavedWatermark { sequence: watermark.sequence.min(last_sequence), is_final: false })
    }

    /// Returns whether the known state of the stream differs from the saved one, for example by new events.
    pub(super) fn has_other_stream_than(&self, saved: &Checkpoint) -> bool {
        self.stream.is_some() && self.stream != saved.stream
    }
}

/// What the checkpoint store contains. Until it has a checkpoint, positions are reported to PostgreSQL at once.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one value")]
pub(super) enum StoreContent {
    /// No checkpoint was saved yet, or the relay is configured without a store.
    Empty,
    /// The store does not exist, or the relay lacks permission to use it. A warning was logged.
    Unusable,
    /// The checkpoint that was last loaded or saved.
    Saved(Checkpoint),
}

/// What this process knows about a gap (events may be missing from the stream).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GapState {
    /// No gap is known.
    None,
    /// The operator has accepted the gap that the store records, so the next save may overwrite it.
    Accepted,
    /// This process has detected a gap, and saves no more positions.
    Detected,
    /// The detected gap is recorded in the store.
    Stored,
}

/// The publication of the current connection.
#[derive(Debug)]
struct Publication {
    /// The settings that decide which rows PostgreSQL sends, as text.
    settings: String,
    /// Whether the publication may have skipped rows.
    may_skip: bool,
    /// The tables, once the source has named them. Their entries then take the place of `settings`.
    tables: Option<Arc<TableSet>>,
}

/// What the checkpoint writer knows about the store and the current connection.
#[derive(Debug)]
pub(super) struct State {
    pub(super) content: StoreContent,
    /// When the last save happened. The next one is scheduled from this time.
    pub(super) saved_at: Instant,
    /// The latest position that this process tried to save. The store may have it even if the response was lost.
    pub(super) tried: Option<Confirmed>,
    /// PostgreSQL snapshots that wait to be saved. A checkpoint includes one once all rows that are visible in it are
    /// published, so that a recovery from the outbox table can skip those rows.
    pub(super) snapshots: SnapshotTracker,
    publication: Option<Publication>,
    /// From this position on, a checkpoint covers other tables than the saved one.
    tables_change_at: Option<Lsn>,
    pub(super) gap: GapState,
    /// Whether the current connection has shown that the database was not restored to an earlier state. Until then,
    /// nothing is saved: a new position would overwrite the checkpoint that reveals the restore.
    pub(super) is_history_verified: bool,
    /// How many source connections were made. Until the sink task has seen the latest one, its position may refer to
    /// WAL that a restored database no longer has.
    pub(super) connections: u64,
    /// A position that is saved without delay.
    pub(super) urgent: Lsn,
    /// Rate-limits the logging of failed saves.
    pub(super) logged: FailureLog,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            content: StoreContent::Empty,
            saved_at: Instant::now(),
            tried: None,
            snapshots: SnapshotTracker::default(),
            publication: None,
            tables_change_at: None,
            gap: GapState::None,
            is_history_verified: false,
            connections: 0,
            urgent: Lsn::ZERO,
            logged: FailureLog::default(),
        }
    }

    /// Returns the position of the sink task if it may be confirmed to PostgreSQL without a save: there is no
    /// checkpoint, or the position is at most `own_wal` bytes past it.
    pub(super) fn needs_no_save(&self, progress: &SinkProgress, own_wal: u64) -> Option<Lsn> {
        let confirmed = self.valid_position(progress)?;
        match self.saved() {
            Some(saved) if bytes_past(saved, confirmed) > own_wal => None,
            _ => Some(confirmed.lsn),
        }
    }

    /// Returns when the next checkpoint must be saved. `interval` is the minimum time between two saves.
    pub(super) fn due(&self, progress: &SinkProgress, own_wal: u64, interval: Duration) -> Due {
        let Some(confirmed) = self.valid_position(progress) else { return Due::Never };
        let saved = match &self.content {
            StoreContent::Saved(saved) => saved,
            StoreContent::Unusable if self.saved_at.elapsed() > UNUSABLE_STORE_RETRY_INTERVAL => {
                return Due::At(Instant::now());
            }
            StoreContent::Empty | StoreContent::Unusable => return Due::Never,
        };
        let moved = bytes_past(saved, confirmed);
        if saved.confirmed.lsn < self.urgent && self.urgent <= confirmed.lsn {
            Due::At(self.saved_at)
        } else if progress.has_other_stream_than(saved)
            || self.has_other_tables_at(confirmed.lsn)
            || self.snapshots.is_worth_saving(confirmed.lsn)
            || moved >= IMMEDIATE_SAVE_BYTES
        {
            Due::At(self.saved_at + interval)
        } else if moved > own_wal {
            // Only a little WAL without events was written, for example for other tables, so the save is not urgent.
            Due::AfterDelay
        } else {
            Due::Never
        }
    }

    /// Returns the next checkpoint, and which stored checkpoints it may replace. `None` if nothing may be saved now.
    ///
    /// Fields that the sink task does not know keep their saved values. For example, an idle relay that has never
    /// reached NATS advances its position, but knows nothing about the stream.
    pub(super) fn next(&self, progress: &SinkProgress, at: Timestamp) -> Option<(Checkpoint, Replace)> {
        let confirmed = self.valid_position(progress)?;
        let saved = self.saved();
        let saved_snapshot = saved.and_then(|saved| saved.visible.as_ref());
        let is_same_history = saved.is_some_and(|saved| saved.confirmed.history == confirmed.history);
        // Use the newest snapshot whose rows are all published. It can build on the saved one only within one history.
        let visible = match self.snapshots.reached(confirmed.lsn) {
            Some(snapshot) if is_same_history => Some(snapshot.visible.clone().with(saved_snapshot)),
            Some(snapshot) => Some(snapshot.visible.clone()),
            None => saved_snapshot.cloned(),
        };
        let confirmed = resume(Some(confirmed), saved)?;
        let next = Checkpoint {
            confirmed,
            last_commit: progress.last_commit.or_else(|| saved?.last_commit),
            stream: progress.stream.clone().or_else(|| saved?.stream.clone()),
            low_watermark: None,
            visible,
            publication: self.publication_at(confirmed.lsn),
            gap: None,
            at,
        };
        let replace = if self.gap == GapState::Accepted { Replace::Anything } else { Replace::Earlier };
        let watermark = progress.watermark_of(&next);
        Some((next.with_watermark(watermark), replace))
    }

    /// Notes that `next` is about to be sent to the store.
    pub(super) fn record_attempt(&mut self, next: &Checkpoint) {
        self.tried = Some(next.confirmed);
        let has_stream_changed = self.saved().is_none_or(|saved| saved.stream != next.stream);
        if next.stream.is_some() && has_stream_changed {
            self.snapshots.has_events_up_to(next.confirmed.lsn);
        }
    }

    /// Adopts the checkpoint that was loaded. Its publication settings apply until the server reports the current ones.
    pub(super) fn loaded(&mut self, stored: Checkpoint) {
        if self.publication.is_none()
            && let Some(text) = &stored.publication
        {
            let settings = text.trim_end_matches(MAY_SKIP).to_owned();
            let may_skip = text.ends_with(MAY_SKIP);
            self.publication = Some(Publication { settings, may_skip, tables: None });
        }
        self.content = StoreContent::Saved(stored);
    }

    pub(super) fn saved(&self) -> Option<&Checkpoint> {
        if let StoreContent::Saved(saved) = &self.content { Some(saved) } else { None }
    }

    /// Returns the saved checkpoint, advanced to the last position that this process tried to save. That save may have
    /// succeeded unnoticed, and the store would then ignore a checkpoint with an earlier position.
    pub(super) fn latest(&self) -> Option<Checkpoint> {
        let saved = self.saved()?;
        let confirmed = resume(self.tried, Some(saved))?;
        Some(Checkpoint { confirmed, ..saved.clone() })
    }

    pub(super) fn set_publication(&mut self, settings: String) {
        self.publication = Some(Publication { settings, may_skip: false, tables: None });
        self.tables_change_at = None;
    }

    pub(super) fn set_tables(&mut self, tables: Arc<TableSet>) {
        if let Some(publication) = self.publication.as_mut().filter(|_| tables.published.is_some()) {
            publication.tables = Some(tables);
            self.compare_tables();
        }
    }

    /// Returns the publication's settings as a checkpoint at this position stores them.
    pub(super) fn publication_at(&self, confirmed: Lsn) -> Option<String> {
        let Publication { settings, may_skip, tables } = self.publication.as_ref()?;
        let settings = tables.as_ref().and_then(|tables| tables.fingerprint_at(confirmed)).unwrap_or(settings.clone());
        Some(if *may_skip { format!("{settings}{MAY_SKIP}") } else { settings })
    }

    /// Returns whether a checkpoint at this position would cover other tables than the saved one.
    pub(super) fn has_other_tables_at(&self, confirmed: Lsn) -> bool {
        self.saved().zip(self.tables_change_at).is_some_and(|(saved, at)| at <= confirmed.max(saved.confirmed.lsn))
    }

    /// Notes a saved checkpoint.
    pub(super) fn record_saved(&mut self, checkpoint: Checkpoint) {
        (self.content, self.saved_at) = (StoreContent::Saved(checkpoint), Instant::now());
        self.compare_tables();
    }

    /// Sets [`tables_change_at`](Self::tables_change_at).
    fn compare_tables(&mut self) {
        let tables = self.publication.as_ref().and_then(|publication| publication.tables.as_ref());
        self.tables_change_at = tables.zip(self.saved()).and_then(|(tables, saved)| {
            let lsn = saved.confirmed.lsn;
            if self.publication_at(lsn) == saved.publication { tables.next_covered_after(lsn) } else { Some(Lsn::ZERO) }
        });
    }

    /// Records that rows may have been skipped. Returns a checkpoint that says so, or `None` if none needs to be saved.
    pub(super) fn mark_skipped(&mut self) -> Option<Checkpoint> {
        self.publication.as_mut()?.may_skip = true;
        let latest = self.latest()?;
        let publication = self.publication_at(latest.confirmed.lsn);
        (latest.publication != publication).then_some(Checkpoint { publication, ..latest })
    }

    /// Returns the position of the sink task, if it may be stored and reported to the server.
    fn valid_position(&self, progress: &SinkProgress) -> Option<Confirmed> {
        let has_gap = matches!(self.gap, GapState::Detected | GapState::Stored);
        let is_from_old_connection = progress.connections < self.connections;
        if has_gap || is_from_old_connection || progress.is_held || !self.is_history_verified {
            return None;
        }
        progress.confirmed
    }
}

/// Returns how many bytes a position is past the saved one. Positions in different histories are infinitely far apart.
fn bytes_past(saved: &Checkpoint, now: Confirmed) -> u64 {
    if now.history == saved.confirmed.history { now.lsn.bytes_since(saved.confirmed.lsn) } else { u64::MAX }
}

/// Returns where to resume: at the position that this process knows (`own`), unless the stored checkpoint is later. A
/// later checkpoint means that another relay had this slot meanwhile, and may have followed a failover to a new
/// timeline.
pub(crate) fn resume(own: Option<Confirmed>, stored: Option<&Checkpoint>) -> Option<Confirmed> {
    match (own, stored.map(|stored| stored.confirmed)) {
        (Some(own), Some(stored)) if own.follows(stored) => Some(own),
        (own, stored) => stored.or(own),
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;

    fn confirmed(timeline: u32, lsn: u64) -> Confirmed {
        Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
    }

    fn checkpoint(timeline: u32, lsn: u64) -> Checkpoint {
        Checkpoint::new(confirmed(timeline, lsn), Timestamp(0))
    }

    #[test]
    fn the_later_position_of_one_history_counts() {
        assert_eq!(resume(None, None), None);
        assert_eq!(resume(Some(confirmed(1, 5)), None), Some(confirmed(1, 5)));
        assert_eq!(resume(None, Some(&checkpoint(1, 5))), Some(confirmed(1, 5)));
        assert_eq!(resume(Some(confirmed(1, 5)), Some(&checkpoint(1, 9))), Some(confirmed(1, 9)));
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(1, 5))), Some(confirmed(1, 9)));
    }

    #[test]
    fn of_two_timelines_the_later_one_counts() {
        assert_eq!(resume(Some(confirmed(1, 9)), Some(&checkpoint(2, 5))), Some(confirmed(2, 5)));
        assert_eq!(resume(Some(confirmed(2, 5)), Some(&checkpoint(1, 9))), Some(confirmed(2, 5)));
    }
}

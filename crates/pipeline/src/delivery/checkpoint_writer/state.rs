//! The state of the checkpoint writer, without I/O. It decides when a checkpoint (the saved position up to which all
//! events are in the stream) is due, and what it contains.
//!
//! `own_wal` is the WAL that a save writes itself. A position that has moved no further than that needs no save.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Lsn, Timestamp};

use super::schedule::Due;
use super::snapshots::SnapshotTracker;
use crate::{Checkpoint, Confirmed, FailureLog, LastCommit, Replace, StreamMark};

/// How many bytes of WAL an idle relay's position must advance to be saved without delay. The threshold exists because
/// each save writes WAL itself, up to a little more than a page.
const IMMEDIATE_SAVE_BYTES: u64 = 64 * 1024;

/// How often the relay checks whether an unusable store has become usable.
const UNUSABLE_STORE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A suffix for the saved settings of a publication that may have skipped rows. It makes them differ from any real
/// ones.
const MAY_SKIP: char = '?';

/// How far the sink task has published.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SinkProgress {
    /// Everything up to here is stored.
    pub(crate) confirmed: Option<Confirmed>,
    /// The last transaction with stored events.
    pub(crate) last_commit: Option<LastCommit>,
    /// The last known state of the stream.
    pub(crate) stream: Option<StreamMark>,
    /// How many source connections the sink task has seen.
    pub(crate) connections: u64,
}

impl SinkProgress {
    /// Returns whether the known state of the stream differs from the saved one, for example by new events.
    pub(super) fn has_other_stream_than(&self, saved: &Checkpoint) -> bool {
        self.stream.is_some() && self.stream != saved.stream
    }
}

/// What the checkpoint store contains. Until it has a checkpoint, positions are reported to PostgreSQL at once.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one value")]
pub(super) enum StoreContent {
    /// Nothing yet, or no store is wanted.
    Empty,
    /// The store does not exist, or the relay lacks permission to use it. A warning was logged.
    Unusable,
    Saved(Checkpoint),
}

/// What this process knows about a gap (events may be missing from the stream).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GapState {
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
    settings: String,
    /// Whether the publication may have skipped rows.
    may_skip: bool,
}

/// What the checkpoint writer knows about the store and the current connection.
#[derive(Debug)]
pub(super) struct State {
    pub(super) content: StoreContent,
    pub(super) saved_at: Instant,
    /// The latest position that this process tried to save. The store may have it even if the response was lost.
    pub(super) tried: Option<Confirmed>,
    pub(super) snapshots: SnapshotTracker,
    publication: Option<Publication>,
    pub(super) gap: GapState,
    /// Whether the database is known to still have what the relay read before. Until then, no position may overwrite
    /// one that is still valid in a restored database.
    pub(super) is_history_verified: bool,
    /// How many source connections were made. Until the sink task has seen the latest one, its position may refer to
    /// WAL that a restored database no longer has.
    pub(super) connections: u64,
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
            gap: GapState::None,
            is_history_verified: false,
            connections: 0,
            logged: FailureLog::default(),
        }
    }

    /// Returns the position of the sink task if it may be reported without a save.
    pub(super) fn needs_no_save(&self, progress: &SinkProgress, own_wal: u64) -> Option<Lsn> {
        let confirmed = self.valid_position(progress)?;
        self.saved().is_none_or(|saved| distance(saved, confirmed) <= own_wal).then_some(confirmed.lsn)
    }

    /// Returns when the progress of the sink task must be stored.
    pub(super) fn due(&self, progress: &SinkProgress, own_wal: u64, interval: Duration) -> Due {
        let Some(confirmed) = self.valid_position(progress) else { return Due::Never };
        let saved = match &self.content {
            StoreContent::Saved(saved) => saved,
            StoreContent::Unusable if self.saved_at.elapsed() > UNUSABLE_STORE_RETRY_INTERVAL => {
                return Due::At(Instant::now());
            }
            StoreContent::Empty | StoreContent::Unusable => return Due::Never,
        };
        let moved = distance(saved, confirmed);
        if progress.has_other_stream_than(saved)
            || self.snapshots.is_worth_saving(confirmed.lsn)
            || moved >= IMMEDIATE_SAVE_BYTES
        {
            Due::At(self.saved_at + interval)
        } else if moved > own_wal {
            Due::AfterDelay
        } else {
            Due::Never
        }
    }

    /// Returns the next checkpoint, and what it may replace. Fields that the sink task does not know keep their saved
    /// values: the position of an idle relay advances even if it has never reached NATS.
    pub(super) fn next(&self, progress: &SinkProgress, at: Timestamp) -> Option<(Checkpoint, Replace)> {
        let (confirmed, saved) = (self.valid_position(progress)?, self.saved());
        let before = saved.filter(|saved| saved.confirmed.history == confirmed.history);
        let reached = self.snapshots.reached(confirmed.lsn);
        let visible =
            reached.map(|snapshot| snapshot.visible.clone().with(before.and_then(|old| old.visible.as_ref())));
        let next = Checkpoint {
            confirmed: resume(Some(confirmed), saved)?,
            last_commit: progress.last_commit.or_else(|| saved?.last_commit),
            stream: progress.stream.clone().or_else(|| saved?.stream.clone()),
            visible: visible.or_else(|| saved?.visible.clone()),
            publication: self.publication(),
            gap: None,
            at,
        };
        Some((next, if self.gap == GapState::Accepted { Replace::Anything } else { Replace::Earlier }))
    }

    /// Notes that a checkpoint is sent to the store.
    pub(super) fn record_attempt(&mut self, next: &Checkpoint) {
        self.tried = Some(next.confirmed);
        if next.stream.is_some() && self.saved().is_none_or(|saved| saved.stream != next.stream) {
            self.snapshots.has_events_up_to(next.confirmed.lsn);
        }
    }

    /// Adopts the checkpoint that was loaded. Its publication settings apply until the server reports the current ones.
    pub(super) fn loaded(&mut self, stored: Checkpoint) {
        if let (None, Some(text)) = (&self.publication, &stored.publication) {
            let (settings, may_skip) = (text.trim_end_matches(MAY_SKIP).to_owned(), text.ends_with(MAY_SKIP));
            self.publication = Some(Publication { settings, may_skip });
        }
        self.content = StoreContent::Saved(stored);
    }

    pub(super) fn saved(&self) -> Option<&Checkpoint> {
        if let StoreContent::Saved(saved) = &self.content { Some(saved) } else { None }
    }

    /// Returns the saved checkpoint, advanced to the last position that this process tried to save. That save may have
    /// succeeded unnoticed, and the store would then ignore a checkpoint with an earlier position.
    pub(super) fn latest(&self) -> Option<Checkpoint> {
        Some(Checkpoint { confirmed: resume(self.tried, self.saved())?, ..self.saved()?.clone() })
    }

    pub(super) fn set_publication(&mut self, settings: String) {
        self.publication = Some(Publication { settings, may_skip: false });
    }

    /// Returns the publication in its stored form.
    pub(super) fn publication(&self) -> Option<String> {
        let Publication { settings, may_skip } = self.publication.as_ref()?;
        Some(settings.chars().chain(may_skip.then_some(MAY_SKIP)).collect())
    }

    /// Records that rows may have been skipped. Returns a checkpoint that says so, or `None` if none needs to be saved.
    pub(super) fn mark_skipped(&mut self) -> Option<Checkpoint> {
        self.publication.as_mut()?.may_skip = true;
        let publication = self.publication();
        let latest = self.latest().filter(|latest| latest.publication != publication)?;
        Some(Checkpoint { publication, ..latest })
    }

    /// Returns the position of the sink task, if it may be stored and reported to the server.
    fn valid_position(&self, progress: &SinkProgress) -> Option<Confirmed> {
        let has_ended = matches!(self.gap, GapState::Detected | GapState::Stored);
        progress
            .confirmed
            .filter(|_| !has_ended && self.is_history_verified && progress.connections >= self.connections)
    }
}

/// Returns how many bytes a position is past the saved one. Positions on different timelines are infinitely far apart.
fn distance(saved: &Checkpoint, now: Confirmed) -> u64 {
    if now.history == saved.confirmed.history { now.lsn.bytes_since(saved.confirmed.lsn) } else { u64::MAX }
}

/// Returns where to resume: at the position that this process knows, unless the store has a later one. Then another
/// relay had this slot, and may have followed the database to a later timeline.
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

//! Handles a new source connection or a newly opened stream: checks that the stream's events belong to the database's
//! history (cluster and timeline), and decides where publishing resumes.
//!
//! Each opening of the stream begins a *generation* of publishing, and first reads the stream's end to learn which
//! events are already stored (the *read-back*). The *tail* is the stream's last event, and the *window* is the sink
//! task's queue of unacknowledged events. The *checkpoint* is the relay's saved position. A *gap* is a fault that says
//! that events may be missing, and stops the relay until an operator accepts or repairs it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use waljet_event::{History, Lsn, Position};
use waljet_fault::Fault;

use super::generation::Generation;
use super::lost_commit::CommitCheck;
use super::{RECHECK_INTERVAL, SinkState};
use crate::diagnosis::{check_tail, other_cluster};
use crate::{Checkpoint, Confirmed, Identity, Opened, PublisherMode, StoredEvent, StreamMark, database_went_back};

/// How long to wait for the server's WAL to reach the stream's last event. The source polls the WAL's end every second.
const TAIL_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known since this relay took over the slot. After another relay had the slot, a new value replaces this one.
#[derive(Debug, Default)]
pub(super) struct Takeover {
    /// The end of the WAL at the takeover. Other relays may have sent events that were committed before it, and these
    /// messages may still arrive.
    pub(super) wal_end: Lsn,
    /// The last event that was received.
    pub(super) last_admitted: Option<Position>,
    /// Whether the stream's last event was compared with the database's history.
    pub(super) tail_checked: bool,
    /// If the last relay has stopped without sending an unconfirmed event: the stream's last sequence at that time.
    pub(super) stopped_at: Option<u64>,
    /// Verifies that the database still has the commit of the stream's last event.
    pub(super) commits: CommitCheck,
}

impl Takeover {
    /// Returns a position from which on no earlier relay has sent an unconfirmed event.
    pub(super) fn sent_before(&self) -> Lsn {
        if self.stopped_at.is_some() { Lsn::ZERO } else { self.wal_end }
    }
}

impl SinkState {
    /// Adopts a new source connection and its stored checkpoint. Fails if the database lacks events that were received
    /// before. Clears the window if another relay had the slot meanwhile.
    pub(super) fn handle_connection(
        &mut self,
        identity: Identity,
        stored: Option<Box<Checkpoint>>,
    ) -> Result<(), Fault> {
        let previous_cluster = self.identity.as_ref().map(|identity| identity.history.system_id);
        let cluster = identity.history.system_id;
        if let Some(previous_cluster) = previous_cluster.filter(|previous| *previous != cluster) {
            return Err(other_cluster(previous_cluster, cluster));
        }
        let handed_over = identity.handed_over;
        if self.identity.is_none() || handed_over {
            self.takeover = Takeover { wal_end: identity.wal_end, ..Takeover::default() };
            let own = stored.as_deref().filter(|checkpoint| identity.includes(checkpoint.confirmed));
            self.takeover.commits = CommitCheck::after(own, identity.slot_confirmed);
            self.adopt_watermark(own);
        }
        if let Some(last) = self.takeover.last_admitted.filter(|last| !identity.covers(last)) {
            let Identity { history, wal_end, .. } = identity;
            let message =
                format!("the event at {last} is not part of the database's history {history} up to {wal_end}");
            return Err(database_went_back(&message));
        }
        if handed_over {
            info!(slot_confirmed = %identity.slot_confirmed, "another reader had the slot meanwhile: resuming at its current position");
            let (events, bytes) = self.window.clear();
            self.budget.release(events, bytes);
            self.forget_dead_letters();
            self.generation.is_invalidated = true;
        }
        // A checkpoint of a timeline that ended earlier says nothing about this server's events.
        if let Some(checkpoint) = stored.as_ref().filter(|checkpoint| identity.includes(checkpoint.confirmed)) {
            // Count the checkpoint only up to its last transaction with events. There was nothing to store after that,
            // but a restored database may have new transactions there.
            let after_last_commit = checkpoint.last_commit.map_or(Lsn(u64::MAX), |last| Lsn(last.lsn.0 + 1));
            self.checkpoint = self.checkpoint.max(Some(checkpoint.confirmed.lsn.min(after_last_commit)));
        }
        // Positions that the old connection reported after the last event may not exist on this server. Lower them in
        // the window, and then in the progress that the checkpoint writer sees.
        self.window.forget_marks(identity.slot_confirmed);
        self.identity = Some(identity);
        let confirmed = self.window.confirmed();
        self.progress.send_modify(|progress| {
            progress.confirmed =
                progress.confirmed.and_then(|was| Some(Confirmed { lsn: confirmed?.min(was.lsn), ..was }));
            progress.connections += 1;
        });
        let stream = stored.and_then(|stored| stored.stream);
        // What this process saw itself is newer, unless another relay had the slot since then.
        self.stream = if handed_over { stream.or(self.stream.take()) } else { self.stream.take().or(stream) };
        Ok(())
    }

    /// Returns the position of the first event that is not confirmed as stored.
    pub(crate) fn resume_from(&self) -> Position {
        let identity = self.identity.as_ref();
        let confirmed = self.window.confirmed().max(identity.map(|identity| identity.slot_confirmed));
        let start = Position {
            history: identity.map_or(History { system_id: 0, timeline: 0 }, |identity| identity.history),
            commit_lsn: confirmed.unwrap_or(Lsn::ZERO),
            ordinal: 0,
        };
        self.window.oldest().map_or(start, |entry| entry.position)
    }

    /// Returns the first position whose event is published if the stream lacks it.
    ///
    /// A crash of PostgreSQL can rewind the slot, so the window can begin before the checkpoint. Each generation skips
    /// those events without asking the stream. Only a retried dead letter is published from before the checkpoint.
    pub(super) fn publish_from(&self) -> Position {
        let from = self.resume_from();
        let is_dead_letter = self.window.oldest().is_some_and(|entry| entry.dead_letter.is_some());
        match self.checkpoint {
            Some(commit_lsn) if from.commit_lsn < commit_lsn && !is_dead_letter => {
                Position { commit_lsn, ordinal: 0, ..from }
            }
            _ => from,
        }
    }

    /// Returns the position to read the stream back from.
    pub(crate) fn read_from(&self) -> Position {
        self.begin_from.unwrap_or_else(|| self.resume_from())
    }

    /// Waits briefly until the server's WAL includes the stream's last event. A relay with another slot may have
    /// published that event after this connection was made.
    pub(crate) async fn wait_for_tail(&mut self, opened: &Opened) -> Result<(), Fault> {
        let deadline = Instant::now() + TAIL_VISIBILITY_TIMEOUT;
        while !self.takeover.tail_checked && self.may_soon_cover(opened.tail) && Instant::now() < deadline {
            if self.run_while_receiving(sleep(RECHECK_INTERVAL)).await?.is_none() {
                break;
            }
            let end = self.wal_ends.as_ref().map(|ends| *ends.borrow());
            if let (Some(identity), Some(end)) = (&mut self.identity, end) {
                identity.wal_end = identity.wal_end.max(end);
            }
        }
        Ok(())
    }

    /// Returns whether the stream's last event is on the server's timeline but past the last known end of its WAL. A
    /// newer report of the WAL's end may then include the event.
    fn may_soon_cover(&self, tail: Option<StoredEvent>) -> bool {
        let (Some(tail), Some(identity), Some(_)) = (tail, &self.identity, &self.wal_ends) else { return false };
        !self.source_checks_stream && tail.position.history == identity.history && !identity.covers(&tail.position)
    }

    /// Starts a generation from what the sink found when it opened the stream.
    pub(crate) fn begin_generation(&mut self, opened: Opened) -> Result<(), Fault> {
        let is_first_opening = !std::mem::replace(&mut self.takeover.tail_checked, true);
        if is_first_opening {
            self.check_tail(&opened)?;
        }
        let stored = opened.stored.ids.len();
        let Opened { stream, mode, last_sequence, .. } = &opened;
        let mut read_back = opened.read_back.clone();
        let expired_tail = self.expired_tail(&opened);
        // If the stream is empty but its last event came before the first one to publish, it has removed only confirmed
        // events, unless a later event has overtaken the last one. A watermark shows that; without one, only the mode
        // is a sign of it.
        let lacks_only_confirmed = *mode != PublisherMode::Lanes
            && self.low_watermark(&opened.created).is_none()
            && expired_tail.is_some_and(|last| !self.publish_from().at_or_before(&last.position));
        // Removed messages do not matter if they were all confirmed, or if a catch-up (which publishes from the tables,
        // by id) has looked them up in the journal of published events.
        let by_id = self.dead_letters.options.by_id;
        let is_removal_harmless = if by_id { self.has_journal() } else { lacks_only_confirmed };
        if is_removal_harmless {
            read_back.missing = None;
        }
        self.skipped.open(stream, &read_back);
        let tail = opened.tail.map(|tail| tail.position.to_string()).unwrap_or_default();
        if self.logged.is_over() || is_first_opening {
            info!(%stream, %mode, last_sequence, tail, stored, "stream open");
        } else {
            debug!(%stream, %mode, last_sequence, tail, stored, "stream open");
        }
        self.status_tracker.sink_opened(&opened);
        let mark = StreamMark {
            stream: stream.clone(),
            created: opened.created.clone(),
            last_sequence: *last_sequence,
            event: opened.tail.or(expired_tail),
        };
        // An accepted gap applies only to this first opening. Replace the stream state that is kept with the dead
        // letters, or the same gap would be detected again.
        if std::mem::take(&mut self.accept_gap) && self.dead_letters.in_transit.published.is_some() {
            self.dead_letters.in_transit.published = Some(mark.clone());
            self.dead_letters.in_transit.mark_to_store = Some(mark.clone());
        }
        self.watermark_opened(&opened);
        match &mut self.stream {
            Some(known) => known.learn(&mark),
            None => self.stream = Some(mark),
        }
        self.watermarks.advance(&self.publish_from(), self.window.confirmed().unwrap_or(Lsn::ZERO));
        let low_watermark = self.watermarks.confirmed().filter(|_| self.identifies_by_position());
        self.progress
            .send_modify(|progress| (progress.stream, progress.low_watermark) = (self.stream.clone(), low_watermark));
        self.begin_from = None;
        self.dead_letters.open.recall();
        self.generation = Generation::new(opened, self.checkpoint, &self.window);
        // A message of a dead letter may still be on its way, from this process or an earlier one.
        if self.dead_letters.open.len() > 0 {
            self.generation.send_next_alone();
        }
        if self.deadline.is_some() {
            self.withdraw_unfinished();
        }
        Ok(())
    }

    /// Returns the last known event, if the stream has removed all its messages and received none after that event. As
    /// in [`StreamMark::check`], the creation time is not compared: the built-in NATS has a new one at each start.
    fn expired_tail(&self, opened: &Opened) -> Option<StoredEvent> {
        let last = self.stream.as_ref().filter(|known| known.stream == opened.stream)?.event?;
        (last.sequence == opened.last_sequence && last.sequence < opened.read_back.first_sequence).then_some(last)
    }

    /// Fails if the stream's last event is not part of the database's history, unless the operator has accepted that.
    fn check_tail(&self, opened: &Opened) -> Result<(), Fault> {
        let (Some(tail), Some(identity)) = (&opened.tail, &self.identity) else { return Ok(()) };
        // If the saved state of the stream includes the event, the event was checked before that state was saved.
        let was_checked = |seen: &StreamMark| seen.includes(&opened.created, *tail);
        let is_checked_by_source =
            self.source_checks_stream && tail.position.history.system_id == identity.history.system_id;
        if is_checked_by_source || self.stream.as_ref().is_some_and(was_checked) {
            return Ok(());
        }
        match check_tail(&opened.stream, tail.position, identity) {
            Err(gap) if self.accept_gap => warn!(code = %gap.code, error = gap.message, "gap accepted by the operator"),
            checked => checked?,
        }
        Ok(())
    }
}

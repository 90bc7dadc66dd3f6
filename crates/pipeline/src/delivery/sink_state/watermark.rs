//! Feeds the [low watermark](crate::read_back::LowWatermark) with what the sink task learns about the stream.

use waljet_event::Position;

use super::SinkState;
use crate::read_back::watermark::{Watermarks, after};
use crate::{Ack, Checkpoint, LastCommit, LowWatermark, Opened};

impl SinkState {
    /// Adopts the watermark of the checkpoint that was stored when this relay took over the slot.
    pub(super) fn adopt_watermark(&mut self, checkpoint: Option<&Checkpoint>) {
        let saved = checkpoint.and_then(|checkpoint| Some((checkpoint, checkpoint.watermark()?)));
        self.takeover.stopped_at = saved.and_then(|(_, saved)| saved.is_final.then_some(saved.sequence));
        self.watermarks = Watermarks::new(saved.map(|(checkpoint, saved)| {
            // The slot may resume directly after the last event, and there are no events from there to the position.
            let last = checkpoint.last_commit.filter(LastCommit::is_transaction);
            let position = |commit_lsn| Position { commit_lsn, ..Position::default() };
            let end = last.map(|last| Position { ordinal: u64::MAX, ..position(last.lsn) });
            let confirmed = position(checkpoint.confirmed.lsn);
            LowWatermark {
                from: end.filter(|end| end.at_or_before(&confirmed)).unwrap_or(confirmed),
                sequence: saved.sequence,
            }
        }));
        // The stream in the progress may be older than the checkpoint's. The next generation reports both again.
        self.progress.send_modify(|progress| progress.low_watermark = None);
    }

    /// Returns the watermark for a read-back of the stream that was `created` at this time. A catch-up and a replay
    /// have none, because their positions are not those of the messages in the stream.
    pub(super) fn low_watermark(&self, created: &str) -> Option<LowWatermark> {
        let is_same_stream = self.stream.as_ref().is_some_and(|known| known.created == created);
        self.watermarks.at(&self.publish_from()).filter(|_| is_same_stream && self.identifies_by_position())
    }

    /// Adds what the read-back has shown, before `opened` becomes the known state of the stream.
    pub(super) fn watermark_opened(&mut self, opened: &Opened) {
        if self.stream.as_ref().is_none_or(|known| known.created != opened.created) {
            (self.watermarks, self.takeover.stopped_at) = (Watermarks::default(), None);
        }
        // A consumer may remove a message during the read-back, which then does not notice that it lacks one.
        match opened.read_back.stored_before.filter(|_| !opened.read_back.removes_at_once) {
            Some(end) => self.watermarks.extend_to(end),
            None => self.expect_any_sent_event(),
        }
        // This relay may have been replaced, and does not know how far its successor has come. The last event shows that
        // roughly. If the read-back has stopped early, a later generation reads the rest.
        let history = self.identity.as_ref().map(|identity| identity.history);
        if let Some(tail) = opened.tail.filter(|tail| Some(tail.position.history) == history) {
            self.watermarks.extend_to(after(tail.position));
        }
        self.watermarks.has_unread = opened.stored.through.is_some();
        self.watermarks.add(opened.last_sequence);
    }

    /// Adds an acknowledgement of this many new messages, whose events were passed to `Watermarks::extend_to`.
    pub(super) fn watermark_acknowledged(&mut self, ack: Ack, messages: usize) {
        // Any other sequence may hold a late message, from an earlier generation or from a relay that was frozen.
        if !self.watermarks.is_contiguous(messages as u64, ack.sequence) {
            self.expect_any_sent_event();
        }
        self.watermarks.add(ack.sequence);
    }

    /// Assumes that each event which this relay or an earlier one may have sent is stored.
    fn expect_any_sent_event(&mut self) {
        self.watermarks.extend_to(self.takeover.last_admitted.map(after).unwrap_or_default());
        self.watermarks.extend_to(Position { commit_lsn: self.takeover.sent_before(), ..Position::default() });
        self.watermarks.extend_to(self.read_from());
    }

    /// Lets the last checkpoint say that no later event was sent, if that is so. It matters only on a stream that
    /// removes its messages at once, where nothing else shows whose id a duplicate has.
    pub(crate) fn finish_watermark(&self) {
        let is_all_confirmed = self.window.confirmed().is_some_and(|confirmed| {
            confirmed >= self.takeover.sent_before()
                && self.takeover.last_admitted.is_none_or(|last| last.commit_lsn < confirmed)
        });
        if is_all_confirmed && self.is_drained() && self.generation.removes_at_once && self.identifies_by_position() {
            self.progress.send_modify(|progress| progress.is_final = true);
        }
    }
}

//! Feeds the *journal*: the index in PostgreSQL of which event is at which stream sequence, from which a lost stream
//! can be refilled. A *record-only* journal lists the events without their sequences.
//!
//! Usually an event is noted after its acknowledgement. If the stream loses the events after the checkpoint, the source
//! resends them in the same order. That order is not repeatable for retried dead letters, for the rows of a catch-up
//! (which publishes from the tables), or while the dead-letter store lacks a change. Before it sends such events, the
//! sink task waits until nothing is in flight, and writes a *plan*: a write-ahead record of their future sequences.
//! `lanes` mode has no repeatable order and no plans, so there only the written pages fix the sequence of an event.

use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::time::Instant;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use super::SinkState;
use super::dead_letters::Handling;
use super::generation::Generation;
use crate::dead_letter::StoreRequest;
use crate::delivery::window::WindowEntry;
use crate::journal::{self, JournalStatus, Mismatch, Opening, PageSource, PageWriter, Recorder, Resume};
use crate::{Ack, DeadLetter, Opened, OutboundMessage, PublisherMode};

/// The most entries in a plan for `fast` mode. A batch frees the window only at its end, so the source needs the other
/// half of the window to read on meanwhile.
const MAX_FAST_PLAN: usize = 2048;

impl SinkState {
    /// Attaches the journal to a newly opened stream, and checks both for lost messages. The outer error ends the task;
    /// the inner one may be retried. Returns `None` if the task is finished first.
    pub(crate) async fn attach_journal(&mut self, opened: &Opened) -> Result<Option<Result<(), Fault>>, Fault> {
        let Some(recorder) = self.recorder.clone() else { return Ok(Some(Ok(()))) };
        let is_same_stream = self.stream.as_ref().is_some_and(|known| known.created == opened.created);
        let is_attached = recorder.is_attached() && is_same_stream && self.takeover.tail_checked;
        // After an accepted gap and in a catch-up, differences between journal and stream are expected.
        let is_catch_up = self.dead_letters.options.by_id;
        let expects_differences = self.accept_gap || is_catch_up;
        let last_stored_sequence = self.stream.as_ref().map_or(opened.last_sequence, |known| known.last_sequence);
        let resume = (!expects_differences).then(|| Resume {
            stored_to: last_stored_sequence,
            from: self.publish_from(),
            has_open_dead_letters: self.dead_letters.open.len() > 0,
        });
        let now = (self.clock)();
        // This relay has published since it acquired the slot, so it may have buffered entries.
        let may_have_buffered_entries = self.takeover.tail_checked;
        let known = self.stream.clone().filter(|known| known.stream == opened.stream);
        let last_event = known.as_ref().and_then(|known| known.event);
        let is_takeover = last_event.is_none() && opened.tail.is_none();
        let lacks_last_event =
            last_event.is_some_and(|last| opened.tail.is_none_or(|tail| tail.sequence < last.sequence));
        let confirmed = self.publish_from().commit_lsn;
        let mismatch = if expects_differences { Mismatch::IsAccepted } else { Mismatch::IsGap };
        let attach = async {
            if !is_attached {
                // Write the buffered entries first: a stream that has lost its settings may have lost their events,
                // too. A failure is ignored, because missing entries can be read back from the stream.
                if may_have_buffered_entries {
                    recorder.write_notes().await.ok();
                }
                // A record-only journal can continue only from a journal that has all earlier events.
                if may_have_buffered_entries && recorder.status() == JournalStatus::Recording {
                    recorder.write_up_to(last_stored_sequence).await?;
                }
                let opening =
                    Opening { is_catch_up, known: known.as_ref(), confirmed, is_takeover, now, ..Opening::default() };
                recorder.attach_to(opening, mismatch).await?;
            }
            recorder.check_holes(resume, lacks_last_event, now).await?;
            recorder.check_end(opened.tail, mismatch).await
        };
        self.run_while_receiving(Box::pin(attach)).await
    }

    /// Adds the acknowledged messages with these tokens to the journal, each with its stream sequence. Does nothing if
    /// the sequences cannot be derived from the acknowledgement.
    pub(super) fn add_acknowledged_to_journal(&mut self, tokens: RangeInclusive<u64>, ack: Ack, now: Timestamp) {
        let (Some(recorder), Some(stream)) = (&self.recorder, &self.stream) else { return };
        let Generation { mode, in_flight, overtakers, .. } = &mut self.generation;
        // The sequences are known only if the stream has grown by exactly the number of tokens. The comparison is
        // `ack.sequence - last_sequence == end - start + 1`, rearranged so that it cannot underflow.
        let is_exact = !ack.duplicate && ack.sequence + tokens.start() == stream.last_sequence + tokens.end() + 1;
        let entries = tokens.zip(stream.last_sequence + 1..).take_while(|_| is_exact).map_while(|(token, sequence)| {
            let entry = self.window.get(in_flight.entry_number(token)?)?;
            let message = entry.message.as_ref()?;
            Some((journal::JournalEntry::of(message, entry.dead_letter.is_some(), sequence, now), row_time(message)))
        });
        if *mode != PublisherMode::Lanes {
            return recorder.note(entries, false);
        }
        // A page ends only with an event that has overtaken none. A journal that becomes record-only takes all events
        // up to the position of its last entry as listed, and release 0.7.0 makes it so in this mode.
        overtakers.extend(entries);
        if in_flight.entry_number(ack.token) == Some(self.window.front()) {
            recorder.note(overtakers.drain(..), true);
        }
    }

    /// If the journal is record-only, adds the stored events that leave the window once entry `number` is done.
    pub(super) fn add_to_record_only_journal(&self, number: u64) {
        let recorder = self.recorder.as_ref().filter(|recorder| recorder.status() == JournalStatus::Recording);
        let (Some(recorder), Some(stream)) = (recorder, &self.stream) else { return };
        let now = (self.clock)();
        let leaving =
            (self.window.front()..).map_while(|at| self.window.get(at).filter(|entry| entry.done || at == number));
        let stored = leaving.filter(|entry| !entry.to_dead_letters && !entry.is_omitted).filter_map(|entry| {
            let message = entry.message.as_ref()?;
            Some((journal::JournalEntry::of(message, entry.dead_letter.is_some(), 0, now), row_time(message)))
        });
        recorder.record(stored, stream);
    }

    /// If the journal is record-only, adds a dead letter that was found in the stream. An earlier attempt has stored
    /// it, so it does not pass through the window, where events are normally recorded.
    pub(super) fn record_dead_letter(&mut self, dead_letter: &DeadLetter) {
        let recorder = self.recorder.clone().filter(|recorder| recorder.status() == JournalStatus::Recording);
        if let Some(recorder) = recorder
            && let Ok(message) = self.message_of(dead_letter)
            && let Some(stream) = &self.stream
        {
            recorder.record([(journal::JournalEntry::of(&message, true, 0, (self.clock)()), None)].into_iter(), stream);
        }
    }

    /// Removes an entry from the window without storing it in the stream.
    pub(crate) fn omit_entry(&mut self, number: u64) {
        if let Some(entry) = self.window.get_mut(number) {
            entry.is_omitted = true;
        }
        self.finish_entry(number);
    }

    /// Returns a future that flushes the journal, if that must happen before this request to the dead-letter store.
    ///
    /// If the stream lost events that came before a new dead letter, and the journal lacked them, the source would send
    /// them again. They would then be parked behind that dead letter, although they are older.
    ///
    /// The source never resends a dead letter, so one that was published without a plan must be in the journal before
    /// it is closed. A cache (the built-in store of `waljet serve`) needs the same, because commands treat the end of
    /// its journal as the end of the stream.
    pub(crate) fn write_journal_before(&self, job: &StoreRequest) -> impl Future<Output = Result<(), Fault>> + use<> {
        let is_lanes = self.generation.mode == PublisherMode::Lanes;
        let needs_flush = |recorder: &Arc<Recorder>| match job {
            StoreRequest::Settle(..) => {
                is_lanes || recorder.cache().is_some() || recorder.status() == JournalStatus::Recording
            }
            job => matches!(job, StoreRequest::Put(..)),
        };
        let recorder = self.recorder.clone().filter(needs_flush);
        let last = self.last_sequence();
        async move {
            match recorder {
                Some(recorder) => recorder.write_up_to(last).await,
                None => Ok(()),
            }
        }
    }

    /// Returns whether an entry must wait until a new plan, or the backlog of a record-only journal, has been written.
    pub(crate) fn needs_plan(&self, number: u64) -> bool {
        let Some(recorder) = &self.recorder else { return false };
        if self.generation.is_in_group {
            return false;
        }
        if recorder.status() == JournalStatus::Recording {
            return recorder.is_backlogged();
        }
        if let Some(planned) = self.generation.planned.front() {
            return *planned != number;
        }
        let is_unrepeatable = self.window.get(number).is_some_and(|entry| self.is_unrepeatable(entry));
        if !is_unrepeatable && self.generation.is_past_plan {
            return false;
        }
        // An old plan has to be removed before other events get its sequences.
        let next = self.last_sequence() + self.generation.in_flight.len() as u64 + 1;
        recorder.status() == JournalStatus::Indexed && (is_unrepeatable || next <= recorder.planned_to())
    }

    /// Returns whether the stored plan has events that are not about to be sent, such as a dead letter that was
    /// rejected again. A refill would publish them, even if an operator has discarded them by then.
    pub(crate) fn has_void_plan(&self) -> bool {
        let is_beyond_stream = |recorder: &Arc<Recorder>| recorder.planned_to() > self.last_sequence();
        self.window.is_empty() && self.is_idle() && self.recorder.as_ref().is_some_and(is_beyond_stream)
    }

    /// Writes a plan for the entries from `first` on, up to the first one that needs no plan or may not be sent.
    /// Nothing may be in flight. The outer error ends the task; the inner one is retried. Returns `None` if the task is
    /// finished first.
    pub(crate) async fn write_plan(&mut self, first: u64) -> Result<Option<Result<(), Fault>>, Fault> {
        let Some(recorder) = self.recorder.as_ref().map(Arc::<Recorder>::clone) else { return Ok(Some(Ok(()))) };
        let last = self.last_sequence();
        let now = Instant::now();
        let time = (self.clock)();
        if recorder.status() == JournalStatus::Recording {
            return self.run_while_receiving(recorder.write_up_to(last)).await;
        }
        let mut plan = PageWriter::new(last + 1, PageSource::Sent);
        let mut numbers = Vec::new();
        for number in first..self.window.end() {
            let Some(entry) = self.window.get(number) else { continue };
            let handling = self.dead_letters.handling(number, entry, now);
            if handling == Handling::Done || self.generation.stored.contains(entry) || self.dead_letters.contains(entry)
            {
                continue;
            }
            let is_planned = handling == Handling::Send && self.is_unrepeatable(entry);
            let Some(message) = entry.message.as_ref().filter(|_| is_planned) else { break };
            if self.generation.mode == PublisherMode::Fast && numbers.len() == MAX_FAST_PLAN {
                break;
            }
            numbers.push(number);
            let sequence = last + numbers.len() as u64;
            plan.push(&journal::JournalEntry::of(message, entry.dead_letter.is_some(), sequence, time), None);
        }
        let plan = (!numbers.is_empty()).then(|| plan.finish(last));
        let written = self.run_while_receiving(recorder.plan(last, plan)).await?;
        if matches!(written, Some(Ok(()))) {
            self.generation.planned = numbers.into();
            self.generation.is_past_plan = false;
        }
        Ok(written)
    }

    /// Notes that an entry was sent, according to the plan or after its end.
    pub(super) fn follow_plan(&mut self, number: u64) {
        if self.generation.planned.front() == Some(&number) {
            self.generation.planned.pop_front();
        } else {
            self.generation.is_past_plan = self.generation.planned.is_empty();
        }
    }

    /// Returns whether the source could not resend this entry at the same point in the order, so that it needs a plan.
    /// In `lanes` mode, the order is not known in advance.
    fn is_unrepeatable(&self, entry: &WindowEntry) -> bool {
        self.generation.mode != PublisherMode::Lanes
            && (entry.dead_letter.is_some()
                || self.dead_letters.options.by_id
                || self.dead_letters.in_transit.is_ahead_of_store())
    }

    pub(super) fn has_journal(&self) -> bool {
        self.recorder
            .as_ref()
            .is_some_and(|recorder| matches!(recorder.status(), JournalStatus::Indexed | JournalStatus::Recording))
    }

    fn last_sequence(&self) -> u64 {
        self.stream.as_ref().map_or(0, |stream| stream.last_sequence)
    }
}

/// Returns when the row of an event was written, if a catch-up publishes it.
fn row_time(message: &OutboundMessage) -> Option<Timestamp> {
    headers::parse_commit_time(&message.row.age.as_ref()?.time)
}

//! The half of the pipeline on the side of the broker: it publishes the window to the stream, generation by generation.
//!
//! ```text
//!            open                  first failure
//!  waiting ───────► generation ──────────────────► waiting (backoff) ─► …
//!                   sends from the oldest event that is not confirmed as stored;
//!                   acknowledged events leave the window at the front
//! ```

use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::{Action, Fault};

use crate::dead_letter::Worker;
use crate::delivery::grouping::Readiness;
use crate::delivery::queue::dead_letters::Handling;
use crate::delivery::queue::{Queue, TICK};
use crate::error::READ_BACK;
use crate::retry::Backoff;
use crate::status::ConnectionState;
use crate::{DeadLetters, Opened, Sink, beats};

/// A lane: a sink, and the window of events that are sent to it.
#[derive(Debug)]
pub(crate) struct Lane<K, D> {
    pub(crate) sink: K,
    pub(crate) worker: Worker<D>,
    pub(crate) backoff: Backoff,
    pub(crate) queue: Queue,
}

/// How a generation ended.
enum End {
    /// No more events come and all are stored, or the time for that is over.
    Finished,
    /// More of the stream must be read back.
    ReadOn,
    /// The generation is invalid: another relay had the slot, or a replay has published.
    Void,
    /// A failure.
    Failed(Fault),
}

/// How far the entries were sent.
enum Sent {
    /// All that are ready.
    All,
    /// The read-back does not show whether the next one is stored.
    UpToUnread,
    /// The journal needs a plan for this entry first.
    UpToUnplanned(u64),
    /// The stream is a cache, and may have no room for the next one.
    UpToCredit,
}

impl<K: Sink, D: DeadLetters> Lane<K, D> {
    /// Publishes until no more items come and all events are stored, or until the drain timeout is over. Returns
    /// whether all are stored.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    pub(crate) async fn run(&mut self) -> Result<bool, Fault> {
        self.queue.first_connection().await?;
        loop {
            if !self.queue.wait_for_reconnect().await? {
                break;
            }
            if !self.queue.knows_dead_letters() {
                self.worker.abort();
            }
            if !self.queue.load_dead_letters(&*self.worker.store).await? {
                break;
            }
            let Some(opened) = self.open().await? else { break };
            self.queue.wait_for_tail(&opened).await?;
            // Another relay had the slot, and may have moved events to the dead letters.
            if !self.queue.knows_dead_letters() {
                continue;
            }
            let from = self.queue.read_from();
            self.queue.begin(opened)?;
            let before = self.queue.window.front();
            let end = self.generation().await?;
            if self.queue.window.front() > before {
                self.backoff.reset();
            }
            let end = match end {
                // Reading back from the same position again would never end.
                End::ReadOn if self.queue.resume_from() == from => End::Failed(no_progress(&from)),
                end => end,
            };
            match end {
                End::Finished => break,
                End::ReadOn | End::Void => {}
                End::Failed(fault) => {
                    if !self.pause_after(fault).await? {
                        break;
                    }
                }
            }
        }
        self.queue.skipped.log_skipped();
        self.queue.monitor.sink_state(ConnectionState::Closed);
        Ok(self.queue.is_drained())
    }

    /// Opens a generation, with unlimited retries. `None` if there is nothing left to publish.
    async fn open(&mut self) -> Result<Option<Opened>, Fault> {
        loop {
            if self.queue.finished() {
                return Ok(None);
            }
            self.queue.monitor.sink_opening();
            let from = self.queue.read_from();
            let Some(opened) = self.queue.open(&mut self.sink, &from).await? else { return Ok(None) };
            let opened = match opened {
                Ok(opened) => match self.queue.attach_journal(&opened).await? {
                    Some(Ok(())) => self.queue.add_evicted(opened, from).await?,
                    other => other.map(|attached| attached.map(|()| opened)),
                },
                failed => Some(failed),
            };
            let Some(opened) = opened else { return Ok(None) };
            match opened {
                Ok(opened) => {
                    self.backoff.succeeded(Instant::now());
                    return Ok(Some(opened));
                }
                Err(fault) => {
                    if !self.pause_after(fault).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Waits until the next attempt. `false` if there is nothing left to publish by then.
    async fn pause_after(&mut self, fault: Fault) -> Result<bool, Fault> {
        self.queue.failed(&fault);
        if matches!(fault.action, Action::Halt | Action::Gap) {
            return Err(fault);
        }
        let pause = self.backoff.next_pause(Instant::now(), fault.retry_within);
        self.queue.monitor.sink_waits(pause);
        Ok(self.queue.meanwhile(tokio::time::sleep(pause)).await?.is_some())
    }

    /// Sends messages and receives acknowledgements until the generation ends.
    async fn generation(&mut self) -> Result<End, Fault> {
        if let Err(fault) = self.queue.compare_dead_letters(&mut self.sink).await? {
            return Ok(End::Failed(fault));
        }
        if !self.queue.has_compared_dead_letters() {
            return Ok(End::Finished);
        }
        match Box::pin(self.queue.find_committed_again(&mut self.sink)).await? {
            Some(Ok(())) => {}
            Some(Err(fault)) => return Ok(End::Failed(fault)),
            None => return Ok(End::Finished),
        }
        let mut tick = beats(TICK);
        loop {
            self.queue.take_ready()?;
            if !self.queue.generation.void
                && self.queue.can_return()
                && let Err(fault) = self.return_dead_letters().await?
            {
                return Ok(End::Failed(fault));
            }
            // Both steps receive items, and one of them may say that another relay had the slot.
            if self.queue.generation.void {
                return Ok(End::Void);
            }
            match self.send().await {
                Ok(Sent::All) => {}
                Ok(Sent::UpToUnread) => return Ok(End::ReadOn),
                Ok(Sent::UpToUnplanned(number)) => match self.queue.write_plan(number).await? {
                    Some(Ok(())) => continue,
                    Some(Err(fault)) => return Ok(End::Failed(fault)),
                    None => return Ok(End::Finished),
                },
                Ok(Sent::UpToCredit) => match self.queue.wait_for_room().await? {
                    Some(Ok(())) => continue,
                    Some(Err(fault)) => return Ok(End::Failed(fault)),
                    None => return Ok(End::Finished),
                },
                Err(fault) => return Ok(End::Failed(fault)),
            }
            let queue = &mut self.queue;
            queue.show();
            if queue.finished() && (queue.is_late() || self.worker.is_idle() && !queue.has_unstored_results()) {
                return Ok(End::Finished);
            }
            if self.worker.is_idle()
                && let Some(job) = queue.next_job()
            {
                let journal = queue.write_journal_before(&job);
                self.worker.begin(job, journal);
            }
            tokio::select! {
                biased;
                // 1. Acknowledgements free space, and a refusal must stop the sending.
                ack = self.sink.ack() => match ack {
                    Ok(ack) => {
                        queue.acknowledged(ack);
                        if queue.generation.void && queue.awaits_first_answers() {
                            return Ok(self.end_after_duplicate().await);
                        }
                    }
                    Err(rejection) => return Ok(End::Failed(queue.rejected(rejection))),
                },
                // 2. Answers of the store of dead letters free space, too, or release events.
                answer = self.worker.done() => queue.answered(answer)?,
                // 3. New items.
                items = queue.items.recv(), if queue.deadline.is_none() => queue.take(items, Instant::now())?,
                // 4. If the window has no space for the rest of a transaction, waiting for it is useless.
                () = queue.budget.starving(), if queue.generation.groups() => {}
                // 5. The loop runs at least this often: to show that it is alive, to retry refused events, and to check
                //    the dead letters.
                _ = tick.tick() => {
                    queue.mark_alive();
                    queue.skipped.tick();
                    queue.check_silent_batch();
                    // The next generation learns where the stream ends, and so do the checkpoint and the journal.
                    if queue.window.is_empty() && queue.recorder.as_ref().is_some_and(|recorder| recorder.take_new_copies()) {
                        return Ok(End::Void);
                    }
                    if queue.is_crowded() && let Some(Err(fault)) = queue.wait_for_room().await? {
                        return Ok(End::Failed(fault));
                    }
                }
            }
        }
    }

    /// Receives the acknowledgements that the next generation needs.
    async fn end_after_duplicate(&mut self) -> End {
        while self.queue.awaits_first_answers() {
            match self.sink.ack().await {
                Ok(ack) => self.queue.acknowledged(ack),
                Err(rejection) => return End::Failed(self.queue.rejected(rejection)),
            }
        }
        End::Void
    }

    /// Lets dead letters return to the lane, unless an earlier attempt stored them in the stream. This is checked as
    /// late as possible: a message that is stored after the check would be a duplicate.
    async fn return_dead_letters(&mut self) -> Result<Result<(), Fault>, Fault> {
        if let Some((ids, sequence)) = self.queue.may_be_stored() {
            let (sink, recorder) = (&mut self.sink, self.queue.recorder.clone());
            let find = async {
                let mut found = sink.find(&ids, sequence).await?;
                if let Some(recorder) = recorder {
                    found.extend(Box::pin(recorder.find_evicted(&ids, sequence)).await?);
                }
                Ok(found)
            };
            match self.queue.meanwhile(find).await? {
                Some(Ok(sequences)) => self.queue.found_stored_before(&sequences),
                Some(Err(fault)) => return Ok(Err(fault)),
                None => return Ok(Ok(())),
            }
        }
        self.queue.return_dead_letters();
        Ok(Ok(()))
    }

    /// Sends the entries that are ready, as many as may be in flight.
    async fn send(&mut self) -> Result<Sent, Fault> {
        let queue = &mut self.queue;
        let (mut any, now) = (false, Instant::now());
        while let Some(number) = queue.next() {
            let Some(entry) = queue.window.get(number) else { continue };
            if queue.generation.stored.holds(entry) {
                queue.found_stored(number);
                continue;
            }
            if queue.generation.stored.through.is_some_and(|through| !entry.position.at_or_before(&through)) {
                // An entry that is being stored as a dead letter changes the position to read back from.
                if queue.is_idle() && !queue.window.oldest().is_some_and(|oldest| oldest.to_dead_letters) {
                    return Ok(Sent::UpToUnread);
                }
                queue.hold(number);
                break;
            }
            if queue.dead_letters.has(entry) {
                queue.found_in_store(number);
                continue;
            }
            if entry.known_id.is_some() && !queue.shares_id(number) {
                continue;
            }
            let Some(entry) = queue.window.get(number) else { continue };
            match queue.dead_letters.handling(number, entry, now) {
                Handling::Send => {}
                Handling::Done => continue,
                Handling::Recalled => {
                    queue.omit(number);
                    continue;
                }
                Handling::DeadLetter | Handling::Wait => {
                    if queue.make_dead_letter(number) {
                        continue;
                    }
                    queue.hold(number);
                    break;
                }
            }
            if queue.waits_for_first_attempt(number) {
                queue.hold(number);
                break;
            }
            if queue.lacks_credit() || queue.needs_plan(number) {
                queue.hold(number);
                if queue.is_idle() {
                    return Ok(if queue.lacks_credit() { Sent::UpToCredit } else { Sent::UpToUnplanned(number) });
                }
                break;
            }
            let placement = match queue.place(number) {
                Readiness::Now(placement) => placement,
                Readiness::Later => {
                    queue.hold(number);
                    break;
                }
                Readiness::Blocked(by) => {
                    queue.blocked(by);
                    queue.hold(number);
                    break;
                }
            };
            let Some(entry) = queue.window.get(number) else { continue };
            if entry.dead_letter.is_some() {
                queue.generation.go_alone();
            }
            let Some(message) = queue.window.get(number).and_then(|entry| entry.message.as_ref()) else { continue };
            match self.sink.send(queue.next_token(), message, placement).await {
                Ok(()) => {
                    queue.was_sent(number, placement, now);
                    any = true;
                }
                Err(fault) if fault.action == Action::DeadLetter => {
                    let (code, what) = (fault.code, fault.message.clone());
                    if queue.refuse(number, fault) {
                        continue;
                    }
                    // The part of its transaction that was already sent to the sink waits for the rest, which will not
                    // come.
                    if !(placement.first && placement.last) && queue.becomes_dead_letter(number) {
                        return Err(Fault::acting(code, Action::Retry, what));
                    }
                    queue.hold(number);
                }
                Err(fault) => return Err(fault),
            }
        }
        if any {
            self.sink.flush().await?;
        }
        Ok(Sent::All)
    }
}

fn no_progress(from: &Position) -> Fault {
    let what = format!(
        "the stream was read back from {from}, but the messages that were read do not show whether the events there \
         are stored"
    );
    Fault::new(READ_BACK, what)
        .hint("report this as a bug, with the positions of the neighbouring messages in the stream")
}

//! The sink task, the NATS half of the pipeline: it publishes the events of the *window* (the bounded queue that the
//! source task fills) to the stream, in order.
//!
//! Publishing proceeds in *generations* (epochs). A generation lasts from opening the stream until the first failure.
//! The next one first reads the stream's end to learn which events are already stored (the *read-back*), and resends
//! only the others. This file has the control flow, and [`SinkState`] has the state. While a method of the state waits,
//! it keeps receiving events, and returns `None` or `false` if the task finishes meanwhile.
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

use crate::dead_letter::DeadLetterWorker;
use crate::delivery::grouping::Readiness;
use crate::delivery::sink_state::dead_letters::Handling;
use crate::delivery::sink_state::{SinkState, TICK_INTERVAL};
use crate::error::READ_BACK;
use crate::retry::Backoff;
use crate::status::ConnectionState;
use crate::{DeadLetters, Opened, Sink, aligned_interval};

/// Publishes the events of the window to a sink, and retries after failures.
#[derive(Debug)]
pub(crate) struct SinkTask<K, D> {
    pub(crate) sink: K,
    /// Runs requests to the dead-letter store in the background.
    pub(crate) worker: DeadLetterWorker<D>,
    pub(crate) backoff: Backoff,
    pub(crate) state: SinkState,
}

/// How a generation ended.
enum GenerationEnd {
    /// The source has ended and all events are stored, or the drain timeout has expired.
    Finished,
    /// More of the stream must be read back.
    ReadMore,
    /// The generation's view of the stream is stale, for example because another relay had the slot or a replay
    /// published.
    Invalidated,
    /// Publishing failed.
    Failed(Fault),
}

/// Why sending stopped.
enum SendOutcome {
    /// All entries that are ready were sent.
    All,
    /// The read-back did not reach far enough to show whether the next entry is stored.
    UpToUnread,
    /// The journal (the index of published events in PostgreSQL) must record this entry's future sequence first.
    UpToUnplanned(u64),
    /// The stream is a bounded cache, and may have no capacity for the next entry.
    UpToCredit,
    /// An entry of the current atomic batch has to become a dead letter, so the batch can no longer be completed.
    UpToBrokenBatch,
}

impl<K: Sink, D: DeadLetters> SinkTask<K, D> {
    /// Publishes until no more items come and all events are stored, or until the drain timeout is over. Returns
    /// whether all are stored.
    ///
    /// # Errors
    ///
    /// A fault that only an operator can fix.
    pub(crate) async fn run(&mut self) -> Result<bool, Fault> {
        self.state.wait_for_first_connection().await?;
        loop {
            if !self.state.wait_for_reconnect().await? {
                break;
            }
            // After another relay had the slot, a running request to the dead-letter store is stale.
            if !self.state.knows_dead_letters() {
                self.worker.abort();
            }
            if !self.state.load_dead_letters(&*self.worker.store).await? {
                break;
            }
            let Some(opened) = self.open_generation().await? else { break };
            self.state.wait_for_tail(&opened).await?;
            if !self.state.wait_for_tail_commit(&opened).await? {
                break;
            }
            // Another relay had the slot, and may have moved events to the dead letters.
            if !self.state.knows_dead_letters() {
                continue;
            }
            let from = self.state.read_from();
            self.state.begin_generation(opened)?;
            let front_before = self.state.window.front();
            let end = self.run_generation().await?;
            if self.state.window.front() > front_before {
                self.backoff.reset();
            }
            let end = match end {
                // Reading back from the same position again would never end.
                GenerationEnd::ReadMore if self.state.resume_from() == from => {
                    GenerationEnd::Failed(no_progress(&from))
                }
                end => end,
            };
            match end {
                GenerationEnd::Finished => break,
                GenerationEnd::ReadMore | GenerationEnd::Invalidated => {}
                GenerationEnd::Failed(fault) => {
                    if !self.back_off_after(fault).await? {
                        break;
                    }
                }
            }
        }
        self.state.skipped.log_skipped();
        self.state.finish_watermark();
        self.state.status_tracker.sink_state(ConnectionState::Closed);
        Ok(self.state.is_drained())
    }

    /// Opens a generation, with unlimited retries. `None` if there is nothing left to publish.
    async fn open_generation(&mut self) -> Result<Option<Opened>, Fault> {
        loop {
            if self.state.is_finished() {
                return Ok(None);
            }
            self.state.status_tracker.sink_opening();
            let from = self.state.read_from();
            let Some(opened) = self.state.open_sink(&mut self.sink, &from).await? else { return Ok(None) };
            // Attach the journal (the index of published events) to the stream. If the stream is a cache, the journal
            // also knows the events that were stored and then evicted.
            let opened = match opened {
                Ok(opened) => match self.state.attach_journal(&opened).await? {
                    Some(Ok(())) => self.state.add_evicted(opened, from).await?,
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
                    if !self.back_off_after(fault).await? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Waits until the next attempt. `false` if there is nothing left to publish by then.
    async fn back_off_after(&mut self, fault: Fault) -> Result<bool, Fault> {
        self.state.report_failure(&fault);
        if matches!(fault.action, Action::Halt | Action::Gap) {
            return Err(fault);
        }
        let pause = self.backoff.next_pause(Instant::now(), fault.retry_within);
        self.state.status_tracker.sink_waits(pause);
        Ok(self.state.run_while_receiving(tokio::time::sleep(pause)).await?.is_some())
    }

    /// Sends messages and receives acknowledgements until the generation ends. An error ends the task, whereas
    /// `GenerationEnd::Failed` may be retried.
    async fn run_generation(&mut self) -> Result<GenerationEnd, Fault> {
        if let Err(fault) = self.state.compare_dead_letters(&mut self.sink).await? {
            return Ok(GenerationEnd::Failed(fault));
        }
        // The comparison is left incomplete if the task has finished meanwhile.
        if !self.state.has_compared_dead_letters() {
            return Ok(GenerationEnd::Finished);
        }
        match Box::pin(self.state.find_committed_again(&mut self.sink)).await? {
            Some(Ok(())) => {}
            Some(Err(fault)) => return Ok(GenerationEnd::Failed(fault)),
            None => return Ok(GenerationEnd::Finished),
        }
        let mut tick = aligned_interval(TICK_INTERVAL);
        loop {
            self.state.receive_ready_items()?;
            if !self.state.generation.is_invalidated
                && self.state.can_return()
                && let Err(fault) = self.return_dead_letters().await?
            {
                return Ok(GenerationEnd::Failed(fault));
            }
            // The two steps above receive items, which may report that another relay had the slot meanwhile.
            if self.state.generation.is_invalidated {
                return Ok(GenerationEnd::Invalidated);
            }
            match self.send_ready_entries().await {
                Ok(SendOutcome::All) => {}
                Ok(SendOutcome::UpToUnread) => return Ok(GenerationEnd::ReadMore),
                // The sink may already hold the first part of the batch, which only a new generation abandons.
                Ok(SendOutcome::UpToBrokenBatch) => return Ok(GenerationEnd::Invalidated),
                Ok(SendOutcome::UpToUnplanned(number)) => match self.state.write_plan(number).await? {
                    Some(Ok(())) => continue,
                    Some(Err(fault)) => return Ok(GenerationEnd::Failed(fault)),
                    None => return Ok(GenerationEnd::Finished),
                },
                Ok(SendOutcome::UpToCredit) => match self.state.wait_for_credit().await? {
                    Some(Ok(())) => continue,
                    Some(Err(fault)) => return Ok(GenerationEnd::Failed(fault)),
                    None => return Ok(GenerationEnd::Finished),
                },
                Err(fault) => return Ok(GenerationEnd::Failed(fault)),
            }
            let state = &mut self.state;
            state.publish_status();
            // Until the drain deadline, also wait for the results of dead letters to be stored.
            if state.is_finished()
                && (state.is_past_drain_deadline() || self.worker.is_idle() && !state.has_unstored_results())
            {
                return Ok(GenerationEnd::Finished);
            }
            if self.worker.is_idle()
                && let Some(job) = state.next_job()
            {
                let journal = state.write_journal_before(&job);
                self.worker.start_request(job, journal);
            }
            tokio::select! {
                biased;
                // 1. Acknowledgements free space, and a rejection must stop the sending.
                ack = self.sink.ack() => match ack {
                    Ok(ack) => {
                        state.handle_ack(ack);
                        if state.generation.is_invalidated && state.awaits_first_responses() {
                            return Ok(self.end_after_duplicate().await);
                        }
                    }
                    Err(rejection) => return Ok(GenerationEnd::Failed(state.handle_rejection(rejection))),
                },
                // 2. Responses of the dead-letter store also free space, or release parked events.
                response = self.worker.next_response() => state.handle_store_response(response)?,
                // 3. New items.
                items = state.items.recv(), if state.deadline.is_none() => state.receive_items(items, Instant::now())?,
                // 4. If the window has no space for the rest of a transaction, waiting for it is useless.
                () = state.budget.wait_until_full(), if state.generation.is_atomic() => {}
                // 5. The loop runs at least this often: to show that it is alive, to retry rejected events, and to
                //    check the dead letters.
                _ = tick.tick() => {
                    state.mark_alive();
                    state.skipped.tick();
                    state.check_silent_batch();
                    // A replay has published copies. The next generation learns where the stream ends now, and so do
                    // the checkpoint and the journal.
                    if state.window.is_empty()
                        && state.recorder.as_ref().is_some_and(|recorder| recorder.take_new_copies())
                    {
                        return Ok(GenerationEnd::Invalidated);
                    }
                    if state.has_void_plan() && let Some(Err(fault)) = state.write_plan(state.window.end()).await? {
                        return Ok(GenerationEnd::Failed(fault));
                    }
                    if state.needs_eviction() && let Some(Err(fault)) = state.wait_for_credit().await? {
                        return Ok(GenerationEnd::Failed(fault));
                    }
                }
            }
        }
    }

    /// Ends a generation after a duplicate, but first receives the acknowledgements that the next generation needs.
    async fn end_after_duplicate(&mut self) -> GenerationEnd {
        while self.state.awaits_first_responses() {
            match self.sink.ack().await {
                Ok(ack) => self.state.handle_ack(ack),
                Err(rejection) => return GenerationEnd::Failed(self.state.handle_rejection(rejection)),
            }
        }
        GenerationEnd::Invalidated
    }

    /// Puts retried dead letters back into the window, unless an earlier attempt stored them in the stream. The check
    /// runs as late as possible, because a message that is stored after it would become a duplicate. The outer error
    /// ends the task; the inner one is retried.
    async fn return_dead_letters(&mut self) -> Result<Result<(), Fault>, Fault> {
        if let Some((ids, sequence)) = self.state.possibly_stored_dead_letters() {
            let (sink, recorder) = (&mut self.sink, self.state.recorder.clone());
            let find = async {
                let mut found = sink.find(&ids, sequence).await?;
                if let Some(recorder) = recorder {
                    found.extend(Box::pin(recorder.find_evicted(&ids, sequence)).await?);
                }
                Ok(found)
            };
            match self.state.run_while_receiving(find).await? {
                Some(Ok(sequences)) => self.state.close_stored_dead_letters(&sequences),
                Some(Err(fault)) => return Ok(Err(fault)),
                None => return Ok(Ok(())),
            }
        }
        self.state.return_dead_letters();
        Ok(Ok(()))
    }

    /// Sends the window's entries in order, as many as may be in flight. Each check either finishes the entry without
    /// sending it (`continue`), or puts it back and stops, because no later entry may overtake it.
    async fn send_ready_entries(&mut self) -> Result<SendOutcome, Fault> {
        let state = &mut self.state;
        let (mut has_sent, now) = (false, Instant::now());
        while let Some(number) = state.next_to_send() {
            let Some(entry) = state.window.get(number) else { continue };
            if state.generation.stored.contains(entry) {
                state.skip_stored_entry(number);
                continue;
            }
            // The read-back ended before this entry.
            if state.generation.stored.through.is_some_and(|through| !entry.position.at_or_before(&through)) {
                // Read further only when nothing is in flight and the oldest entry is not on its way to the dead-letter
                // store. Until then, the position to read back from would still change.
                if state.is_idle() && !state.window.oldest().is_some_and(|oldest| oldest.to_dead_letters) {
                    return Ok(SendOutcome::UpToUnread);
                }
                state.put_back(number);
                break;
            }
            if state.dead_letters.contains(entry) {
                state.skip_dead_lettered_entry(number);
                continue;
            }
            // NATS reported the entry as a duplicate, but the stream does not have this event. `handle_shared_id`
            // either finishes the entry and returns `false`, or marks it as refused for the step below.
            if entry.known_id.is_some() && !state.handle_shared_id(number) {
                continue;
            }
            let Some(entry) = state.window.get(number) else { continue };
            match state.dead_letters.handling(number, entry, now) {
                Handling::Send => {}
                Handling::Done => continue,
                Handling::Recalled => {
                    state.omit_entry(number);
                    continue;
                }
                Handling::DeadLetter if state.generation.is_grouped(number) => return Ok(SendOutcome::UpToBrokenBatch),
                Handling::DeadLetter | Handling::Wait => {
                    if state.make_dead_letter(number) {
                        continue;
                    }
                    state.put_back(number);
                    break;
                }
            }
            if state.waits_for_first_attempt(number) {
                state.put_back(number);
                break;
            }
            // A rejection voids the plan, so a run of invalid events would write a new one for each.
            let will_reject = || {
                let message = state.window.get(number).and_then(|entry| entry.message.as_ref());
                message.is_some_and(|message| self.sink.will_reject(message))
            };
            if state.lacks_credit() || state.needs_plan(number) && !will_reject() {
                state.put_back(number);
                if state.is_idle() {
                    return Ok(if state.lacks_credit() {
                        SendOutcome::UpToCredit
                    } else {
                        SendOutcome::UpToUnplanned(number)
                    });
                }
                break;
            }
            let placement = match state.readiness(number) {
                Readiness::Now(placement) => placement,
                Readiness::Later => {
                    state.put_back(number);
                    break;
                }
                Readiness::Blocked(by) => {
                    state.report_blocked(by);
                    state.put_back(number);
                    break;
                }
            };
            let Some(entry) = state.window.get(number) else { continue };
            if entry.dead_letter.is_some() {
                state.generation.send_next_alone();
            }
            let Some(message) = state.window.get(number).and_then(|entry| entry.message.as_ref()) else { continue };
            match self.sink.send(state.next_token(), message, placement).await {
                Ok(()) => {
                    state.record_sent(number, placement, now);
                    has_sent = true;
                }
                Err(fault) if fault.action == Action::DeadLetter => {
                    if !state.reject_entry(number, fault) {
                        state.put_back(number);
                    }
                }
                Err(fault) => return Err(fault),
            }
        }
        if has_sent {
            self.sink.flush().await?;
        }
        Ok(SendOutcome::All)
    }
}

fn no_progress(from: &Position) -> Fault {
    let what = format!(
        "cannot resume publishing at {from}: the messages in the stream do not show whether the events there are \
         already stored"
    );
    Fault::new(READ_BACK, what)
        .hint("report this as a bug, with the positions of the neighbouring messages in the stream")
}

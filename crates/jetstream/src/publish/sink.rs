//! Implements the pipeline's [`Sink`] trait for JetStream, including the event loop that waits for acknowledgements.
//!
//! `open` starts a *generation*, a publishing session that lasts until the first failure. `send` numbers its messages
//! with *tokens*. An acknowledgement passes three stages before the pipeline gets it: the generation matches it to a
//! message, the verifier checks it if the stream has other publishers, and the barrier holds it until the stream is
//! known not to have been replaced.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep_until};
use waljet_event::Position;
use waljet_fault::{Action, Fault, hint};
use waljet_pipeline::dead_letter::LetterSearch;
use waljet_pipeline::{
    Ack, IdDigest, LowWatermark, Opened, OutboundMessage, Placement, PublisherMode, Rejection, Sink, StreamMark,
    read_back,
};

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::client::Violation;
use crate::connect::raw_connection::ServerEvent;
use crate::options::Matching;
use crate::publish::atomic::AtomicUnits;
use crate::publish::barrier::StreamCheckBarrier;
use crate::publish::diagnosis::MissingAck;
use crate::publish::encode;
use crate::publish::fast::FastBatches;
use crate::publish::generation::{BATCH_END_SUFFIX, GenerationEnd, ResponseOutcome};
use crate::publish::sink_state::{JetStreamSink, no_generation};
use crate::publish::stream_check::check_stream;
use crate::publish::verifier::Verifier;
use crate::read::scan::HeaderScan;
use crate::{error, subject};

impl Sink for JetStreamSink {
    async fn open(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> Result<Opened, Fault> {
        self.discard_generation();
        let opened = match self.open_generation(from, seen, low_watermark).await {
            Ok(opened) => self.start_barrier(opened).await,
            failed => failed,
        };
        if let Err(fault) = &opened {
            self.end_generation(fault);
        }
        // A relay that cannot reach NATS still holds the slot, which keeps a standby from taking over. Say so.
        opened.map_err(|fault| match &fault.advice {
            Some(advice) if fault.code == error::UNREACHABLE && self.publisher.matching == Matching::Position => {
                let hint = hint!(
                    "{}; no standby takes over while this relay runs, so stop it if a standby can reach NATS",
                    advice
                );
                fault.hint(hint)
            }
            _ => fault,
        })
    }

    fn keep_total_order(&mut self) {
        self.modes.keeps_total_order = true;
    }

    fn omit_fencing_header(&mut self) {
        self.publisher.shared = true;
        self.modes.shared_fallback = Some(PublisherMode::Serial);
    }

    fn will_reject(&self, message: &OutboundMessage) -> bool {
        // What a mode adds to a message only makes it larger.
        self.generation.as_ref().is_some_and(|generation| encode::validate(message, 0, 0, generation.limits).is_err())
    }

    async fn send(&mut self, token: u64, message: &Arc<OutboundMessage>, placement: Placement) -> Result<(), Fault> {
        self.yield_to_replay();
        let Some(generation) = &mut self.generation else { return Err(no_generation()) };
        let is_sent_alone = generation.batches.as_ref().is_some_and(|batches| batches.must_send_alone(message));
        if is_sent_alone && self.publisher.has_keys && self.modes.give_up_batches() {
            let what = "switching to lanes mode: a batch could hide that another publisher has used an event's id";
            generation.ending.get_or_insert(GenerationEnd::known(None, Fault::new(error::MODE_CHANGE, what)));
        }
        if generation.ending.is_some() {
            let fault = self.end_reason().await.fault;
            // The rejection may concern an earlier message, so it must not make this one a dead letter. It will recur
            // when the earlier message is sent again.
            let action = if fault.action == Action::DeadLetter { Action::Retry } else { fault.action };
            return Err(Fault { action, ..fault });
        }
        if token != generation.in_flight.next_token() || generation.in_flight.len() >= generation.max_in_flight {
            let (due, count) = (generation.in_flight.next_token(), generation.in_flight.len());
            let max_in_flight = generation.max_in_flight;
            let what = format!(
                "internal error while publishing to NATS: received token {token}, expected {due}, with {count} of \
                 {max_in_flight} messages in flight"
            );
            return Err(self.fail_generation(Fault::new(error::MISUSE, what)));
        }
        if generation.in_flight.is_empty() {
            self.barrier.will_send(generation.is_fenced(), Instant::now());
        }
        // Only the modes that send batches have a batch overhead.
        if generation.batch_overhead().is_some() {
            return self.send_in_batch(message, placement).await;
        }
        self.send_unbatched(token, message).await
    }

    async fn flush(&mut self) -> Result<(), Fault> {
        self.continue_sending();
        let Some(raw_connection) = self.raw_connection.as_mut().filter(|_| self.generation.is_some()) else {
            return Err(no_generation());
        };
        // Do not flush while the barrier has verified acknowledgements for the pipeline. In `lanes` mode, each of them
        // lets the pipeline send one more message, and the next wait for the server writes all those messages at once.
        if self.barrier.has_verified() {
            return Ok(());
        }
        match raw_connection.flush().await {
            Ok(()) => Ok(()),
            Err(fault) => Err(self.fail_generation(fault)),
        }
    }

    async fn find(&mut self, ids: &HashSet<IdDigest>, sequence: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        let (api, info) = self.current_state().await?;
        read_back::find_after(&mut self.scan(&api, &info), ids, sequence).await
    }

    async fn find_recent(&mut self, ids: &HashSet<IdDigest>) -> Result<HashMap<IdDigest, Position>, Fault> {
        let (api, info) = self.current_state().await?;
        read_back::find_recent(&mut self.scan(&api, &info), ids).await
    }

    async fn find_dead_letters(&mut self, search: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        let (api, info) = self.current_state().await?;
        read_back::find_dead_letters(&mut self.scan(&api, &info), search).await
    }

    async fn ack(&mut self) -> Result<Ack, Rejection> {
        let ack = self.next_ack().await?;
        self.last_duplicate = ack.duplicate.then_some(ack.sequence);
        Ok(ack)
    }
}

impl JetStreamSink {
    async fn current_state(&self) -> Result<(JetStreamApi, StreamInfo), Fault> {
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        let info = api.state(&self.stream.stream).await?;
        Ok((api, info))
    }

    /// Returns a reader of the messages on the relay's subjects.
    pub(crate) fn scan<'a>(&'a self, api: &'a JetStreamApi, info: &'a StreamInfo) -> HeaderScan<'a> {
        HeaderScan::new(api, &self.stream.stream, &self.stream.subject_space, info)
    }

    /// The event loop: sends queued messages and handles responses, until an acknowledgement has passed all stages or
    /// the generation ends.
    async fn next_ack(&mut self) -> Result<Ack, Rejection> {
        self.yield_to_replay();
        loop {
            self.continue_sending();
            let (Some(generation), Some(raw_connection)) = (&mut self.generation, &mut self.raw_connection) else {
                return Err(Rejection { token: None, fault: no_generation() });
            };
            if generation.ending.is_some() {
                return Err(self.end_reason().await);
            }
            if let Some(ack) = self.barrier.pop_verified() {
                // Once the pipeline has all acknowledgements, fencing can resume from the stream's actual sequence.
                if !self.barrier.holds_acks() && !generation.is_verifying() {
                    generation.reset_expected_sequence();
                }
                return Ok(ack);
            }
            if generation.verifier.as_ref().is_some_and(Verifier::has_verified) {
                // Pass on all verified acknowledgements, so that a single stream check covers them.
                while let Some(ack) = self.generation.as_mut().and_then(|open| open.verifier.as_mut()?.next_verified())
                {
                    if let Some(ack) = self.pass_to_barrier(ack) {
                        return Ok(ack);
                    }
                }
                continue;
            }
            // Handle responses that are already buffered first, which avoids the cost of timers.
            let received = match raw_connection.try_next_event() {
                Ok(None) => {
                    // Switch back to a faster mode only while nothing is in flight, so that no message is sent again.
                    let idle =
                        generation.in_flight.is_empty() && !self.barrier.needs_check() && !generation.is_verifying();
                    if let Some(mode) = self.modes.faster_mode(generation.mode, Instant::now()).filter(|_| idle) {
                        let what = format!("{mode} mode is usable now: switching to it");
                        let fault = Fault::new(error::MODE_CHANGE, what);
                        generation.ending = Some(GenerationEnd::known(None, fault));
                        continue;
                    }
                    self.wait_for_event().await
                }
                received => received,
            };
            let Some(generation) = &mut self.generation else { continue };
            let message = match received {
                Ok(Some(ServerEvent::Message(message))) => message,
                Ok(Some(ServerEvent::Refused(violation))) => {
                    self.handle_violation(&violation);
                    continue;
                }
                Ok(Some(ServerEvent::Pong) | None) => continue,
                Err(fault) => {
                    generation.ending.get_or_insert(GenerationEnd::known(None, fault));
                    continue;
                }
            };
            if StreamCheckBarrier::is_check_response(&message) {
                self.handle_stream_check(&message);
                continue;
            }
            let previous_sequence = generation.last_sequence;
            match generation.handle_response(&message, &self.stream.stream) {
                ResponseOutcome::Nothing => {}
                ResponseOutcome::VerifyEnd(sequence) => self.request_message(sequence, BATCH_END_SUFFIX),
                ResponseOutcome::Ack(ack) => {
                    let is_verifying = generation.is_verifying();
                    if generation.in_flight.is_empty() {
                        self.barrier.set_idle(Instant::now());
                    }
                    self.record_ack(&ack, previous_sequence);
                    // If the verifier holds this acknowledgement, a later iteration passes it on.
                    if !is_verifying && let Some(ack) = self.pass_to_barrier(ack) {
                        return Ok(ack);
                    }
                }
            }
        }
    }

    /// Returns an acknowledgement unless it has to wait for a check of the stream.
    fn pass_to_barrier(&mut self, ack: Ack) -> Option<Ack> {
        let generation = self.generation.as_mut()?;
        let released_ack = self.barrier.admit_ack(ack, generation.is_fenced());
        if generation.may_wait_for_acks() {
            self.barrier.pace(generation.in_flight.len());
        }
        if released_ack.is_some() && !generation.is_verifying() {
            generation.reset_expected_sequence();
        }
        released_ack
    }

    /// Ends a generation in `chain` mode if a replay is waiting to publish: its copies would cause fencing failures.
    fn yield_to_replay(&mut self) {
        if let Some(generation) = self.generation.as_mut().filter(|open| self.modes.blocks_replay(open.mode)) {
            let fault =
                Fault::new(error::MODE_CHANGE, "a replay is publishing to the stream: switching to serial mode");
            generation.ending.get_or_insert(GenerationEnd::known(None, fault));
        }
    }

    /// Ends the generation if the user may not publish events. The server reports the violation before it responds to
    /// later messages.
    fn handle_violation(&mut self, violation: &Violation) {
        let filters = self.stream.subject_space.filters();
        if violation.permission == "publish"
            && let Some(filter) = filters.iter().find(|filter| subject::covers(filter, &violation.subject))
            && let Some(generation) = &mut self.generation
        {
            generation.ending.get_or_insert(GenerationEnd::known(None, violation.fault(filter)));
        }
    }

    /// Checks an acknowledgement for signs of another publisher, and updates the status snapshot. `previous_sequence`
    /// is the sequence of the previous acknowledgement.
    fn record_ack(&mut self, ack: &Ack, previous_sequence: u64) {
        let Some(generation) = &mut self.generation else { return };
        let other_publisher = match (&mut generation.batches, generation.mode) {
            (Some(batches), _) => batches.take_other_publisher(),
            (None, PublisherMode::Serial) if !ack.duplicate => {
                // A jump in the sequences shows another publisher, unless a replay explains it.
                !self.modes.follow_replays(Instant::now()) && ack.sequence != previous_sequence + 1
            }
            (None, _) => false,
        };
        let stored = generation.units.as_mut().and_then(AtomicUnits::take_stored);
        // If the server writes delete markers, they explain unexpected sequences, so do not assume another publisher.
        if other_publisher && !self.markers {
            self.note_other_publisher();
        } else if generation.mode == PublisherMode::Serial && !ack.duplicate {
            self.modes.clean_ack();
        }
        let (whole, split) = stored.map_or((0, 0), |stored| self.atomic.count(stored));
        // Return `false`, so that the readers are not notified: waking them for each acknowledgement costs too much.
        self.watch.send_if_modified(|watch| {
            watch.last_sequence = watch.last_sequence.max(ack.sequence);
            watch.whole_transactions += whole;
            watch.split_transactions += split;
            false
        });
    }

    /// Notes another publisher, and logs a warning the first time, unless the stream is declared as shared.
    pub(crate) fn note_other_publisher(&mut self) {
        self.modes.note_other_publisher(Instant::now());
        let is_new = self.watch.send_if_modified(|watch| !std::mem::replace(&mut watch.foreign_publisher, true));
        if is_new && !self.publisher.shared {
            tracing::warn!(stream = %self.stream.stream, "another publisher writes to the stream");
        }
    }

    /// Waits for the next message of the server; `None` if something else is due, such as sending more.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no message of the server.
    async fn wait_for_event(&mut self) -> Result<Option<ServerEvent>, Fault> {
        let (Some(generation), Some(raw_connection)) = (&mut self.generation, &mut self.raw_connection) else {
            return Ok(None);
        };
        // Messages that are still queued in the sink have not been sent, so they cannot time out.
        let is_sent =
            generation.batch_overhead().is_some() || self.barrier.next_out > generation.in_flight.first_token();
        let deadline = generation.deadline(self.publisher.ack_timeout).filter(|_| is_sent);
        let progress_at = generation.batches.as_ref().and_then(FastBatches::next_progress_poll);
        let has_unsent = generation.batches.as_ref().is_some_and(|batches| batches.unsent() > 0);
        let wake_at = [deadline, progress_at, Some(self.barrier.check_at())]
            .into_iter()
            .flatten()
            .fold(raw_connection.ping_at(), Instant::min);
        let verification = OptionFuture::from(generation.verifier.as_mut().map(Verifier::verify));
        tokio::select! {
            biased;
            // 1. Responses come first: acknowledgements before the end of the generation count.
            received = raw_connection.next_event_or_capacity(has_unsent) => return received,
            // 2. The result of a verification.
            Some(verified) = verification => {
                match verified {
                    // Remember a verified duplicate for later read-backs. That is unnecessary if events are matched by
                    // id, because a duplicate then causes no read-back.
                    Ok(id) => self.recognized.extend(id.filter(|_| self.publisher.matching == Matching::Position)),
                    Err(Rejection { token, fault }) => generation.ending = Some(GenerationEnd::known(token, fault)),
                }
                return Ok(None);
            }
            // 3. The deadline of the oldest message, a request for progress, a check of the stream, or a ping.
            () = sleep_until(wake_at) => {}
        }
        let now = Instant::now();
        raw_connection.ping_if_due(now)?;
        check_stream(&mut self.barrier, raw_connection, generation, now);
        if deadline.is_some_and(|deadline| deadline <= now) {
            let silence = MissingAck::Timeout(self.publisher.ack_timeout);
            generation.ending = Some(GenerationEnd::silent(None, silence));
        } else if progress_at.is_some_and(|progress_at| progress_at <= now) {
            self.request_progress();
        }
        Ok(None)
    }
}

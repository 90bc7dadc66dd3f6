//! The implementation of the sink. Each generation begins with reading the end of the stream.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep_until};
use waljet_event::Position;
use waljet_fault::{Action, Fault, hint};
use waljet_pipeline::dead_letter::LetterSearch;
use waljet_pipeline::{Ack, IdDigest, Opened, OutboundMessage, Placement, PublisherMode, Rejection, Sink, StreamMark};

use crate::connect::client::Violation;
use crate::connect::link::ServerEvent;
use crate::options::Matching;
use crate::publish::atomic::Units;
use crate::publish::explain::Silence;
use crate::publish::fast::Batches;
use crate::publish::generation::{Consequence, Ending, PROOF};
use crate::publish::guard::Guard;
use crate::publish::lane::{JetStreamSink, no_generation};
use crate::publish::stream_check::check_stream;
use crate::publish::verifier::Verifier;
use crate::read::readback;
use crate::{error, subject};

impl Sink for JetStreamSink {
    async fn open(&mut self, from: &Position, seen: Option<&StreamMark>) -> Result<Opened, Fault> {
        self.leave();
        let opened = match self.begin(from, seen).await {
            Ok(opened) => self.guarded(opened).await,
            failed => failed,
        };
        if let Err(fault) = &opened {
            self.end(fault);
        }
        opened.map_err(|fault| match &fault.advice {
            Some(advice) if fault.code == error::UNREACHABLE && self.lane.matching == Matching::Position => {
                let hint =
                    hint!("{}; a relay without NATS is not replaced, so stop it if a standby reaches NATS", advice);
                fault.hint(hint)
            }
            _ => fault,
        })
    }

    async fn send(&mut self, token: u64, message: &Arc<OutboundMessage>, placement: Placement) -> Result<(), Fault> {
        self.make_way();
        let Some(generation) = &mut self.generation else { return Err(no_generation()) };
        if generation.ending.is_some() {
            let fault = self.end_reason().await.fault;
            // If this refusal concerns an earlier message, it will come again for that one.
            let action = if fault.action == Action::DeadLetter { Action::Retry } else { fault.action };
            return Err(Fault { action, ..fault });
        }
        if token != generation.in_flight.next_token() || generation.in_flight.len() >= generation.max_in_flight {
            let (due, count) = (generation.in_flight.next_token(), generation.in_flight.len());
            let most = generation.max_in_flight;
            let what = format!("received token {token}, expected {due}, with {count} of {most} messages in flight");
            return Err(self.fail(Fault::new(error::MISUSE, what)));
        }
        if generation.in_flight.is_empty() {
            self.guard.will_send(generation.is_fenced(), Instant::now());
        }
        if generation.batched().is_some() {
            return self.send_in_batch(message, placement).await;
        }
        self.send_alone(token, message).await
    }

    async fn flush(&mut self) -> Result<(), Fault> {
        self.continue_sending();
        let Some(link) = self.link.as_mut().filter(|_| self.generation.is_some()) else { return Err(no_generation()) };
        // In lanes mode, each of these acknowledgements releases one message. The wait after the last one writes them all.
        if self.guard.has_proven() {
            return Ok(());
        }
        match link.flush().await {
            Ok(()) => Ok(()),
            Err(fault) => Err(self.fail(fault)),
        }
    }

    async fn find(&mut self, ids: &HashSet<IdDigest>, sequence: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        readback::find_behind(&api, &self.stream, ids, sequence).await
    }

    async fn find_recent(&mut self, ids: &HashSet<IdDigest>) -> Result<HashMap<IdDigest, Position>, Fault> {
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        readback::find_recent(&api, &self.stream, ids).await
    }

    async fn find_dead_letters(&mut self, search: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        readback::find_dead_letters(&api, &self.stream, search).await
    }

    async fn ack(&mut self) -> Result<Ack, Rejection> {
        let ack = self.next_ack().await?;
        self.last_duplicate = ack.duplicate.then_some(ack.sequence);
        Ok(ack)
    }
}

impl JetStreamSink {
    async fn next_ack(&mut self) -> Result<Ack, Rejection> {
        self.make_way();
        loop {
            self.continue_sending();
            let (Some(generation), Some(link)) = (&mut self.generation, &mut self.link) else {
                return Err(Rejection { token: None, fault: no_generation() });
            };
            if generation.ending.is_some() {
                return Err(self.end_reason().await);
            }
            if let Some(ack) = self.guard.proven() {
                if !self.guard.holds_acks() && !generation.is_verifying() {
                    generation.realign();
                }
                return Ok(ack);
            }
            if generation.verifier.as_ref().is_some_and(Verifier::has_verified) {
                // One check of the stream then confirms all of them.
                while let Some(ack) = self.generation.as_mut().and_then(|open| open.verifier.as_mut()?.next_verified())
                {
                    if let Some(ack) = self.pass_to_guard(ack) {
                        return Ok(ack);
                    }
                }
                continue;
            }
            // 1. Answers that were already received, without the cost of timers.
            let received = match link.take() {
                Ok(None) => {
                    let idle = generation.in_flight.is_empty() && !self.guard.wants() && !generation.is_verifying();
                    if let Some(mode) = self.modes.wants(generation.mode, Instant::now()).filter(|_| idle) {
                        let what = format!("the reason against mode {mode} no longer exists: returning to it");
                        let fault = Fault::new(error::MODE_CHANGE, what);
                        generation.ending = Some(Ending::known(None, fault));
                        continue;
                    }
                    self.wait().await
                }
                received => received,
            };
            let Some(generation) = &mut self.generation else { continue };
            let message = match received {
                Ok(Some(ServerEvent::Message(message))) => message,
                Ok(Some(ServerEvent::Refused(violation))) => {
                    self.refused_by_server(&violation);
                    continue;
                }
                Ok(Some(ServerEvent::Pong) | None) => continue,
                Err(fault) => {
                    generation.ending.get_or_insert(Ending::known(None, fault));
                    continue;
                }
            };
            if Guard::is_answer(&message) {
                self.stream_checked(&message);
                continue;
            }
            let before = generation.last_sequence;
            match generation.take(&message, &self.stream.stream) {
                Consequence::Nothing => {}
                Consequence::Prove(sequence) => self.request_message(sequence, PROOF),
                Consequence::Ack(ack) => {
                    let is_verifying = generation.is_verifying();
                    if generation.in_flight.is_empty() {
                        self.guard.set_idle(Instant::now());
                    }
                    self.acknowledged(&ack, before);
                    if !is_verifying && let Some(ack) = self.pass_to_guard(ack) {
                        return Ok(ack);
                    }
                }
            }
        }
    }

    /// Returns an acknowledgement unless it has to wait for a check of the stream.
    fn pass_to_guard(&mut self, ack: Ack) -> Option<Ack> {
        let generation = self.generation.as_mut()?;
        let passed = self.guard.take(ack, generation.is_fenced());
        if generation.mode == PublisherMode::Lanes {
            self.guard.pace_lanes(generation.in_flight.len());
        }
        if passed.is_some() && !generation.is_verifying() {
            generation.realign();
        }
        passed
    }

    /// Ends a chain if a replay waits for that.
    fn make_way(&mut self) {
        if let Some(generation) = self.generation.as_mut().filter(|open| self.modes.hinders_replay(open.mode)) {
            let fault = Fault::new(error::MODE_CHANGE, "a replay publishes to the stream: changing to mode serial");
            generation.ending.get_or_insert(Ending::known(None, fault));
        }
    }

    /// Handles a refusal by the server. It comes before the answers to later messages.
    fn refused_by_server(&mut self, violation: &Violation) {
        let filters = self.stream.subject_space.filters();
        if violation.permission == "publish"
            && let Some(filter) = filters.iter().find(|filter| subject::covers(filter, &violation.subject))
            && let Some(generation) = &mut self.generation
        {
            generation.ending.get_or_insert(Ending::known(None, violation.fault(filter)));
        }
    }

    /// Checks an acknowledgement for signs of another publisher, and updates the snapshot.
    fn acknowledged(&mut self, ack: &Ack, before: u64) {
        let Some(generation) = &mut self.generation else { return };
        let other_publisher = match (&mut generation.batches, generation.mode) {
            (Some(batches), _) => batches.take_other_publisher(),
            (None, PublisherMode::Serial) if !ack.duplicate => {
                !self.modes.follow_replays(Instant::now()) && ack.sequence != before + 1
            }
            (None, _) => false,
        };
        let stored = generation.units.as_mut().and_then(Units::take_stored);
        if other_publisher && !self.markers {
            self.note_other_publisher();
        } else if generation.mode == PublisherMode::Serial && !ack.duplicate {
            self.modes.clean_ack();
        }
        let (whole, split) = stored.map_or((0, 0), |stored| self.atomic.count(stored));
        // Without a notification: waking all readers for each acknowledgement would cost too much.
        self.watch.send_if_modified(|watch| {
            watch.last_sequence = watch.last_sequence.max(ack.sequence);
            watch.whole_transactions += whole;
            watch.split_transactions += split;
            false
        });
    }

    /// Notes another publisher, and logs a warning the first time, unless the stream is declared as shared.
    pub(crate) fn note_other_publisher(&mut self) {
        self.modes.other_publisher(Instant::now());
        let is_new = self.watch.send_if_modified(|watch| !std::mem::replace(&mut watch.foreign_publisher, true));
        if is_new && !self.lane.shared {
            tracing::warn!(stream = %self.stream.stream, "another publisher writes to the stream");
        }
    }

    /// Waits for the next message of the server; `None` if something else is due, such as sending more.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no message of the server.
    async fn wait(&mut self) -> Result<Option<ServerEvent>, Fault> {
        let (Some(generation), Some(link)) = (&mut self.generation, &mut self.link) else { return Ok(None) };
        // Messages that wait here were not sent yet.
        let out = generation.batched().is_some() || self.guard.next_out > generation.in_flight.first_token();
        let deadline = generation.deadline(self.lane.ack_timeout).filter(|_| out);
        let progress_at = generation.batches.as_ref().and_then(Batches::ask_at);
        let rest = generation.batches.as_ref().is_some_and(|batches| batches.unsent() > 0);
        let until = [deadline, progress_at, Some(self.guard.check_at())]
            .into_iter()
            .flatten()
            .fold(link.ping_at(), Instant::min);
        let verification = OptionFuture::from(generation.verifier.as_mut().map(Verifier::verify));
        tokio::select! {
            biased;
            // 1. Answers come first: acknowledgements before the end of the generation count.
            received = link.next_or_room(rest) => return received,
            // 2. The result of a verification.
            Some(verified) = verification => {
                match verified {
                    // If events are identified by their ids, a duplicate causes no read-back.
                    Ok(id) => self.recognized.extend(id.filter(|_| self.lane.matching == Matching::Position)),
                    Err(Rejection { token, fault }) => generation.ending = Some(Ending::known(token, fault)),
                }
                return Ok(None);
            }
            // 3. The deadline of the oldest message, a request for progress, a check of the stream, or a ping.
            () = sleep_until(until) => {}
        }
        let now = Instant::now();
        link.ping_if_due(now)?;
        check_stream(&mut self.guard, link, generation, now);
        if deadline.is_some_and(|deadline| deadline <= now) {
            let silence = Silence::Timeout(self.lane.ack_timeout);
            generation.ending = Some(Ending::silent(None, silence));
        } else if progress_at.is_some_and(|progress_at| progress_at <= now) {
            self.request_progress();
        }
        Ok(None)
    }
}

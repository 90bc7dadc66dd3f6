//! Connects the sink (the relay's publisher) to its [`StreamCheckBarrier`].
//!
//! A stream can be deleted and recreated while the relay publishes. The new stream acknowledges messages as usual,
//! although it lacks the earlier events. So the barrier holds back messages and acknowledgements until a `STREAM.INFO`
//! request (a *check*) shows that the stream was not replaced. This module sets up the barrier for each generation
//! (publishing session), sends its checks, and applies their results.

use std::time::Duration;

use tokio::time::Instant;
use waljet_fault::{Action, Fault};
use waljet_pipeline::{Opened, PublisherMode};

use crate::connect::raw_connection::{InboxMessage, OutgoingMessage, RawConnection};
use crate::error;
use crate::options::Matching;
use crate::publish::atomic::AtomicUnits;
use crate::publish::barrier::{ACK_COALESCING_WINDOW, BarrierOptions, CheckOutcome, StreamCheckBarrier};
use crate::publish::fast::FastBatches;
use crate::publish::generation::{Generation, GenerationEnd};
use crate::publish::sink_state::{JetStreamSink, no_generation};
use crate::publish::{barrier, fast};

/// The timeout for a size probe, which may be a large request on a slow connection.
const SIZE_PROBE_TIMEOUT: Duration = Duration::from_secs(30);

impl JetStreamSink {
    /// Completes the opening of a generation: checks that the stream accepts events, adjusts the generation's limits
    /// and fencing to the stream's settings, and sets up the barrier.
    pub(crate) async fn start_barrier(&mut self, mut opened: Opened) -> Result<Opened, Fault> {
        let (stream, space) = (&self.stream.stream, &self.stream.subject_space);
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        let now = Instant::now();
        let info = api.state(stream).await?;
        if info.created != opened.created {
            let what = format!("stream {stream:?} was recreated while the relay was opening it");
            return Err(Fault::acting(error::STREAM_WENT_BACK, Action::Retry, what));
        }
        barrier::check_accepts(&info, stream, space)?;
        if let Some(connection) = &self.connection {
            let server = connection.client.server_info();
            opened.read_back.duplicate_window = self.dedup.guaranteed_window(&server, &info, now);
        }
        if let Some(api) = self.api(SIZE_PROBE_TIMEOUT) {
            self.path_limit.check(&api, stream).await;
        }
        let generation = self.generation.as_mut().ok_or_else(no_generation)?;
        generation.limits = generation.limits.lowered_to(self.path_limit.limit(Instant::now()));
        // In `serial` mode, the sink queues a full window, so that it can send the next message while the previous
        // acknowledgement waits for its check.
        if generation.mode == PublisherMode::Serial {
            (generation.max_in_flight, opened.max_in_flight) = (self.publisher.window, self.publisher.window);
        }
        self.is_declared = !info.is_own();
        // If the server writes delete markers, they take sequences between the relay's messages. Fencing (the expected
        // last sequence in each batch) would then fail, so turn it off. A republished message would carry the header into
        // another stream, which would reject it.
        self.markers = info.config.subject_delete_marker_ttl > 0;
        if self.markers || info.config.republish.is_some() {
            generation.batches.iter_mut().for_each(FastBatches::disable_fencing);
            generation.units.iter_mut().for_each(AtomicUnits::disable_fencing);
        }
        if let Some(batches) = generation.batches.as_mut().filter(|_| info.removes_consumed()) {
            batches.note_removes_consumed(self.doubt);
        }
        let options = BarrierOptions {
            stream: stream.clone(),
            space: space.clone(),
            created: info.created,
            info_subject: format!("{}.STREAM.INFO.{stream}", self.nats.js_prefix()),
            limit: self.publisher.ack_timeout,
            coalescing_window: ACK_COALESCING_WINDOW,
            copies: matches!(self.publisher.matching, Matching::Copies | Matching::AllCopies),
        };
        self.barrier = StreamCheckBarrier::new(options, now);
        Ok(opened)
    }

    /// Handles the response to a check.
    pub(crate) fn handle_stream_check(&mut self, response: &InboxMessage) {
        let Some(generation) = &mut self.generation else { return };
        let fenced = generation.is_fenced();
        let Some(reply) = response.subject.strip_prefix(generation.prefix.as_str()) else { return };
        if let Some((batches, sequence)) = generation.batches.as_mut().zip(last_sequence(&response.payload)) {
            batches.stream_reached(sequence);
        }
        match self.barrier.handle_response(reply, response, fenced, Instant::now()) {
            Ok(CheckOutcome::Same) => {}
            Ok(CheckOutcome::Read { sequence, reply }) => self.request_message(sequence, &reply),
            Ok(CheckOutcome::Now(info)) => {
                // If batches were enabled, the sink switches to them as soon as nothing is in flight.
                let version = self.watch.borrow().server_version.clone().unwrap_or_default();
                let unsupported = fast::unsupported(&version, &info, &self.stream.stream);
                self.modes.note_batches(unsupported.is_none());
                if let Some((why, _)) = unsupported.filter(|_| self.modes.has_lost_batches(generation.mode)) {
                    let fault = Fault::new(error::MODE_CHANGE, format!("leaving fast mode: {why}"));
                    generation.ending.get_or_insert(GenerationEnd::known(None, fault));
                }
                if fenced && info.config.republish.is_some() {
                    let what = "omitting Nats-Expected-Last-Sequence: the stream now republishes its messages";
                    generation.ending.get_or_insert(GenerationEnd::known(None, Fault::new(error::MODE_CHANGE, what)));
                }
                // Update the snapshot without waking its readers.
                self.watch.send_if_modified(|watch| {
                    watch.update_from(&info);
                    false
                });
            }
            Err(fault) => {
                generation.ending.get_or_insert(GenerationEnd::known(None, fault));
            }
        }
    }
}

/// Finds the last sequence in the stream's information, without parsing all of it.
fn last_sequence(info: &[u8]) -> Option<u64> {
    const MEMBER: &[u8] = b",\"last_seq\":";
    // Search from the end. The stream's settings come before its state, and their metadata may have a key of this name.
    let value_start = memchr::memmem::rfind(info, MEMBER)? + MEMBER.len();
    let rest = info.get(value_start..)?;
    let digits = rest.get(..memchr::memchr(b',', rest)?)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Requests the stream's information if a check is due.
pub(crate) fn check_stream(
    barrier: &mut StreamCheckBarrier,
    raw_connection: &mut RawConnection,
    generation: &mut Generation,
    now: Instant,
) {
    match barrier.start_check_if_due(now, generation.last_sequence, generation.last_event) {
        Ok(None) => {}
        Ok(Some((subject, reply))) => {
            raw_connection.publish(&OutgoingMessage {
                subject,
                reply: (&generation.prefix, &reply),
                ..OutgoingMessage::default()
            });
        }
        Err(fault) => {
            generation.ending.get_or_insert(GenerationEnd::known(None, fault));
        }
    }
}

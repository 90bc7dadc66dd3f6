//! A barrier that holds back messages and acknowledgements until a check shows that the stream was not replaced.
//!
//! A stream that was deleted and recreated has the same name and accepts messages, but has lost the earlier events. If
//! the relay did not notice, it would confirm its progress to PostgreSQL although events are missing. So it runs a
//! *check*: it requests `STREAM.INFO` over the connection on which it publishes, and compares the creation time.
//!
//! How often depends on whether the publisher mode uses *fencing*, in which each message or batch carries the expected
//! last sequence. `chain` mode does, and so do batches on a stream without other publishers.
//!
//! ```text
//! when                                       in which modes
//! every 3 s                                  all, for readiness and status
//! before the first message after a pause     those without fencing
//! before an acknowledgement is returned      without fencing, unless it directly follows the previous one;
//!                                            with fencing, only after a pause
//! ```
//!
//! A response with the known creation time verifies all acknowledgements that arrived before the request was sent. An
//! account has only one stream of a given name at a time, and no two have the same creation time. So that same stream
//! has stored everything that was acknowledged in this *generation*, the publishing session since the last failure.
//!
//! With fencing, a recreated stream rejects the relay's messages, unless other publishers have advanced it to exactly
//! the expected sequence. That takes time, so only the first acknowledgement after a pause waits for a check.
//! Without fencing, an acknowledgement gives the same evidence if it has the very next sequence, and follows the
//! previous one too soon for a restart. A sender that waits for each acknowledgement then needs one round trip for it.
//!
//! Behind a leaf node or in a cluster, the stream's server can lose messages while the relay's connection stays open.
//! Without fencing, nothing would reject the next message. So if the server had time to restart between two checks, and
//! the stream's last message has changed, the check also fetches the message at the sequence of the last acknowledged
//! event.

use std::collections::VecDeque;
use std::time::Duration;

use memchr::memmem::Finder;
use tokio::time::Instant;
use waljet_event::{Position, SubjectSpace};
use waljet_fault::{Action, Fault};
use waljet_pipeline::{Ack, StoredEvent, StreamMark, StreamSample};
use waljet_stream::response::{ResponseError, parse};

use crate::connect::api::StreamInfo;
use crate::connect::api_error::ApiError;
use crate::connect::raw_connection::InboxMessage;
use crate::connect::stored::stored;
use crate::error;

/// The reply subject suffix of a stream check.
const CHECK_SUFFIX: &str = ".look";
/// How often the stream is checked when nothing waits for a check, so that readiness soon reflects an operator's
/// changes to the stream.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// If nothing was in flight for this long, the stream may have been replaced.
const IDLE_THRESHOLD: Duration = Duration::from_millis(20);
/// A lower bound on the time that a server needs to restart, lose messages, and reconnect to its peers.
const RESTART_THRESHOLD: Duration = Duration::from_millis(250);

/// Acknowledgements that arrive within this window are verified by a single check, unless something is waiting for
/// them.
pub(crate) const ACK_COALESCING_WINDOW: Duration = Duration::from_millis(5);

/// The options of a [`StreamCheckBarrier`].
#[derive(Clone, Debug, Default)]
pub(crate) struct BarrierOptions {
    /// The stream, and the subjects that it must store.
    pub(crate) stream: String,
    pub(crate) space: SubjectSpace,
    /// When the stream was created.
    pub(crate) created: String,
    /// The subject of the request.
    pub(crate) info_subject: String,
    /// The timeout of a check, including one retry. Each of the two requests gets half of it.
    pub(crate) limit: Duration,
    /// Acknowledgements that arrive within this window are verified by a single check.
    pub(crate) coalescing_window: Duration,
    /// Whether the messages are copies of a replay, which have no position to recognize them by.
    pub(crate) copies: bool,
}

/// Holds back messages and acknowledgements until a check has verified the stream.
#[derive(Debug)]
pub(crate) struct StreamCheckBarrier {
    options: BarrierOptions,
    /// The token (number within the generation) of the next message to send, in modes without batches.
    pub(crate) next_out: u64,
    /// Since when nothing is in flight.
    idle_since: Instant,
    /// Whether outgoing messages wait for a check.
    holds_messages: bool,
    /// Whether the next acknowledgement waits for a check.
    holds_next_ack: bool,
    /// The sequence of the last acknowledgement without fencing, and when it arrived.
    last_ack: Option<(u64, Instant)>,
    /// The acknowledgements that were not returned yet, oldest first.
    held: VecDeque<Ack>,
    /// How many acknowledgements at the front of `held` are verified.
    verified: usize,
    /// How many requests were sent. Each reply subject includes this number, so that outdated responses can be ignored.
    checks: u64,
    /// The check in flight, if there is one.
    request: Option<PendingCheck>,
    /// When the most recent check was requested.
    requested_at: Instant,
    /// When a response was last parsed completely.
    read_at: Instant,
    /// When the last successful check was requested.
    passed_at: Instant,
    /// The time of the stream's last message in the last response, as the server writes it.
    last_time: Vec<u8>,
    /// Substring searches for the known creation time and the last message's time, so that most responses need no JSON
    /// parsing.
    find_created: Finder<'static>,
    find_last_time: Finder<'static>,
}

/// A check that is waiting for its response.
#[derive(Debug)]
struct PendingCheck {
    /// When the request was sent.
    at: Instant,
    /// Whether this request is a retry after a timeout.
    is_repeated: bool,
    /// How many acknowledgements were unverified when the request was sent. The response verifies only those.
    held: usize,
    /// The stream's last known sequence when the request was sent.
    last_sequence: u64,
    /// The last acknowledged event when the check was first requested. A retry keeps it.
    event: Option<StoredEvent>,
    /// The `STREAM.INFO` response, kept while the message of `event` is being fetched.
    info: Option<Box<StreamInfo>>,
}

/// The result of a check.
#[derive(Debug)]
pub(crate) enum CheckOutcome {
    /// There is nothing to report: the stream is unchanged, or the response was outdated.
    Same,
    /// The check has passed, and this is the stream's current state.
    Now(Box<StreamInfo>),
    /// The check needs a second step: fetch the message at `sequence`, using the reply subject suffix `reply`.
    Read { sequence: u64, reply: String },
}

impl StreamCheckBarrier {
    /// Starts a generation for a stream that was checked at `now`.
    pub(crate) fn new(options: BarrierOptions, now: Instant) -> Self {
        Self {
            find_created: Finder::new(&format!("\"created\":\"{}\"", options.created)).into_owned(),
            find_last_time: Finder::new("\"last_ts\":\""),
            options,
            next_out: 0,
            idle_since: now,
            holds_messages: false,
            holds_next_ack: false,
            last_ack: None,
            held: VecDeque::new(),
            verified: 0,
            checks: 0,
            request: None,
            requested_at: now,
            read_at: now,
            passed_at: now,
            last_time: Vec::new(),
        }
    }

    /// Notes that nothing is in flight any more.
    pub(crate) fn set_idle(&mut self, now: Instant) {
        self.idle_since = now;
    }

    /// Records that a message is about to be sent while nothing is in flight. `fenced` means that a recreated stream
    /// would reject the message.
    pub(crate) fn will_send(&mut self, fenced: bool, now: Instant) {
        if now.duration_since(self.idle_since) >= IDLE_THRESHOLD {
            // After a pause, the stream may have been replaced. Without fencing, check before sending. With fencing, it
            // is enough to check before the first acknowledgement is returned.
            if fenced {
                self.holds_next_ack = true;
            } else {
                self.holds_messages = true;
            }
        }
    }

    /// Returns whether messages must wait.
    pub(crate) fn blocks_sending(&self) -> bool {
        self.holds_messages
    }

    /// Returns `ack` at once if it needs no check. Otherwise holds it until a check has verified it.
    pub(crate) fn admit_ack(&mut self, ack: Ack, fenced: bool) -> Option<Ack> {
        let is_same_stream = fenced || self.follows_previous(ack, Instant::now());
        if is_same_stream && !self.holds_next_ack && self.held.is_empty() {
            return Some(ack);
        }
        self.holds_next_ack = false;
        self.held.push_back(ack);
        None
    }

    /// Notes an acknowledgement, and returns whether it directly follows the previous one, in sequence and in time.
    fn follows_previous(&mut self, ack: Ack, now: Instant) -> bool {
        let previous = std::mem::replace(&mut self.last_ack, (!ack.duplicate).then_some((ack.sequence, now)));
        let follows = |(sequence, at)| ack.sequence == sequence + 1 && now.duration_since(at) < RESTART_THRESHOLD;
        !ack.duplicate && previous.is_some_and(follows)
    }

    /// Removes and returns the next verified acknowledgement.
    pub(crate) fn pop_verified(&mut self) -> Option<Ack> {
        self.verified = self.verified.checked_sub(1)?;
        self.held.pop_front()
    }

    /// Returns whether [`pop_verified`](Self::pop_verified) would return an acknowledgement.
    pub(crate) fn has_verified(&self) -> bool {
        self.verified > 0
    }

    /// Sets the pace of checks if the next event may wait for an earlier acknowledgement, as in `lanes` mode. A check
    /// costs the server as much as many messages. So checks are spaced out while more messages are in flight than
    /// acknowledgements wait, and start at once otherwise.
    pub(crate) fn pace(&mut self, in_flight: usize) {
        self.options.coalescing_window =
            if in_flight > self.unverified() { ACK_COALESCING_WINDOW } else { Duration::ZERO };
    }

    fn unverified(&self) -> usize {
        self.held.len().saturating_sub(self.verified)
    }

    /// Returns whether any acknowledgement is still held back.
    pub(crate) fn holds_acks(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns whether something waits for a check.
    pub(crate) fn needs_check(&self) -> bool {
        self.holds_messages || self.held.len() > self.verified
    }

    /// Returns when to call [`start_check_if_due`](Self::start_check_if_due).
    pub(crate) fn check_at(&self) -> Instant {
        match &self.request {
            // Retry after half of the timeout, because one request may be lost during a leader change.
            Some(request) => request.at + self.options.limit / 2,
            None if self.holds_messages => self.requested_at,
            None if self.needs_check() => self.requested_at + self.options.coalescing_window,
            None => self.read_at + CHECK_INTERVAL,
        }
    }

    /// Starts a check if it is due, and returns the subject of the request and the end of its reply subject.
    pub(crate) fn start_check_if_due(
        &mut self,
        now: Instant,
        last_sequence: u64,
        event: Option<StoredEvent>,
    ) -> Result<Option<(&str, String)>, Fault> {
        if now < self.check_at() {
            return Ok(None);
        }
        // If a request is still pending, this one is its retry, and checks the same event.
        let is_repeated = self.request.is_some();
        let event = self.request.as_ref().map_or(event, |request| request.event);
        // Time out only if a retry has gone unanswered too. Elapsed time alone proves nothing, because the relay reads
        // no responses while it searches the stream for dead letters.
        if self.request.as_ref().is_some_and(|request| request.is_repeated) {
            let BarrierOptions { stream, limit, .. } = &self.options;
            let what = format!("NATS did not report the state of stream {stream:?} within {limit:?}");
            return Err(Fault::new(error::TIMEOUT, what)
                .hint("check that the servers are running, and that the stream has a leader: nats stream info"));
        }
        if is_repeated {
            // The unfinished check may have recorded a new last message without verifying it. Forget that, so that the
            // retry sees the change again.
            self.last_time.clear();
        }
        self.checks += 1;
        self.requested_at = now;
        self.request =
            Some(PendingCheck { at: now, is_repeated, held: self.unverified(), last_sequence, event, info: None });
        Ok(Some((&self.options.info_subject, format!("{}{CHECK_SUFFIX}", self.checks))))
    }

    /// Returns whether a message is the response to a check.
    pub(crate) fn is_check_response(message: &InboxMessage) -> bool {
        message.subject.ends_with(CHECK_SUFFIX)
    }

    /// Handles the response to a check. `reply` is its reply subject without the generation's prefix.
    ///
    /// # Errors
    ///
    /// The stream was replaced, has lost messages or would not store the next event, or JetStream is unavailable.
    pub(crate) fn handle_response(
        &mut self,
        reply: &str,
        message: &InboxMessage,
        fenced: bool,
        now: Instant,
    ) -> Result<CheckOutcome, Fault> {
        // The response to an earlier request does not cover later acknowledgements.
        if reply.strip_suffix(CHECK_SUFFIX).and_then(|number| number.parse().ok()) != Some(self.checks) {
            return Ok(CheckOutcome::Same);
        }
        let Some(mut request) = self.request.take() else { return Ok(CheckOutcome::Same) };
        let found = if let Some(info) = request.info.take() {
            // This is the second step of a check: the response has the message at the last event's sequence.
            let found = self.parse_response(message, "read the last event of the stream", stored)?;
            self.compare_with_known(&info, &request, found.map(|found| found.position.or(found.late)))?;
            CheckOutcome::Now(info)
        } else {
            // The server had time to restart, and the stream's end has changed: the last event may be lost.
            let may_have_lost_event = !fenced
                && self.update_last_message_time(message)
                && request.at.duration_since(self.passed_at) >= RESTART_THRESHOLD;
            // Fast path: the response contains the known creation time. Parse it fully only every `CHECK_INTERVAL`.
            if !may_have_lost_event
                && now.duration_since(self.read_at) < CHECK_INTERVAL
                && self.find_created.find(&message.payload).is_some()
            {
                CheckOutcome::Same
            } else {
                let info: Box<StreamInfo> =
                    Box::new(self.parse_response(message, "read the state of the stream", parse)?);
                self.compare_with_known(&info, &request, None)?;
                self.read_at = now;
                // Start the second step, which fetches the last acknowledged event to prove that it still exists.
                if may_have_lost_event
                    && !self.options.copies
                    && let Some(StoredEvent { sequence, .. }) = request.event
                {
                    self.checks += 1;
                    self.request = Some(PendingCheck { at: now, info: Some(info), ..request });
                    return Ok(CheckOutcome::Read { sequence, reply: format!("{}{CHECK_SUFFIX}", self.checks) });
                }
                CheckOutcome::Now(info)
            }
        };
        self.passed_at = request.at;
        self.holds_messages = false;
        // With fencing, verifying the first acknowledgement after a pause also verifies all later ones.
        self.verified = if fenced { self.held.len() } else { self.held.len().min(self.verified + request.held) };
        Ok(found)
    }

    /// Notes the time of the stream's last message, and returns whether it differs from the one in the previous
    /// response.
    fn update_last_message_time(&mut self, response: &InboxMessage) -> bool {
        let start = self.find_last_time.find(&response.payload).map(|at| at + self.find_last_time.needle().len());
        let rest = start.and_then(|start| response.payload.get(start..));
        let Some(time) = rest.and_then(|rest| rest.get(..memchr::memchr(b'"', rest)?)) else { return true };
        let has_changed = self.last_time != time;
        time.clone_into(&mut self.last_time);
        has_changed
    }

    fn parse_response<T>(
        &self,
        message: &InboxMessage,
        what: &str,
        parse: fn(&[u8]) -> Result<T, ResponseError>,
    ) -> Result<T, Fault> {
        let stream = self.options.stream.as_str();
        if message.status.is_some() {
            let fault = Fault::new(
                error::JETSTREAM_UNAVAILABLE,
                format!("could not {what}: JetStream is not available (no responders)"),
            );
            return Err(fault.hint(error::remedy(error::JETSTREAM_UNAVAILABLE, stream).unwrap_or_default()));
        }
        parse(&message.payload).map_err(|error| ApiError::from(error).fault(what, stream))
    }

    /// Returns an error if the stream was replaced or has lost messages. The error is retryable: the next generation
    /// has more information, and decides what to do.
    ///
    /// `found` describes the message at the last event's sequence: `None` if it was not fetched or does not exist, and
    /// `Some(None)` if it has no WAL position.
    fn compare_with_known(
        &self,
        info: &StreamInfo,
        request: &PendingCheck,
        found: Option<Option<Position>>,
    ) -> Result<(), Fault> {
        let BarrierOptions { stream, space, created, .. } = &self.options;
        let mark = |created: &String, last_sequence, event| StreamMark {
            stream: stream.clone(),
            created: created.clone(),
            last_sequence,
            event,
        };
        let known = mark(created, request.last_sequence, request.event);
        let now = mark(&info.created, info.state.last_seq, None);
        // `StreamMark::check` fails if the stream's current state does not continue the known one.
        let what = match known.check(&StreamSample { now, found, has_removed: false }) {
            Err(fault) => fault.message,
            // Nothing is lost, but the generation depends on the settings of the old stream.
            Ok(()) if info.created != *created => format!("stream {stream:?} was recreated while it was empty"),
            Ok(()) => return check_accepts(info, stream, space),
        };
        Err(Fault::acting(error::STREAM_WENT_BACK, Action::Retry, what))
    }
}

/// Returns an error if the stream accepts no events, or not all of them.
pub(crate) fn check_accepts(info: &StreamInfo, stream: &str, space: &SubjectSpace) -> Result<(), Fault> {
    let filters = &info.config.subjects;
    let (code, what) = if info.config.sealed {
        (error::STREAM_SEALED, format!("stream {stream:?} is sealed and never accepts messages again"))
    } else if !space.is_within(filters) {
        (error::STREAM_SUBJECTS, format!("stream {stream:?} stores {}, expected {space}", filters.join(", ")))
    } else {
        return Ok(());
    };
    Err(Fault::new(code, what).hint(error::remedy(code, stream).unwrap_or_default()))
}

#[cfg(test)]
#[path = "barrier_tests.rs"]
mod tests;

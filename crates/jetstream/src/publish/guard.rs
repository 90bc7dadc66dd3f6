//! Checks whether the stream is still the one that was opened.
//!
//! A stream that was deleted and created again has the same name and accepts messages, but the events of the old one
//! are lost. So the relay requests the stream's information over the same connection as its events:
//!
//! ```text
//! when                                       in which modes
//! every 3 s                                  all: for readiness and the status views
//! before the first message after a pause     those whose messages a new stream would accept
//! before an acknowledgement is returned      the same; in the others only after a pause
//! ```
//!
//! An answer with the known creation time confirms all acknowledgements that were received before the request. An
//! account has only one stream with a name at a time, and no two have the same creation time. So this stream has stored
//! everything that was acknowledged since the generation began.
//!
//! If messages name the expected last sequence (`chain`, and batches in a stream without other publishers), a new
//! stream refuses them, unless other publishers have brought it to exactly that sequence. This needs some time. So only
//! the first acknowledgement after a pause waits for an answer there.
//!
//! Behind a leaf node or in a cluster, the stream's server can lose messages while the relay's connection stays open.
//! In the other modes, nothing would refuse the next message then. So if there was time for a restart between two
//! checks, and the stream has another last message now, the check also reads the message at the sequence of the last
//! acknowledged event.

use std::collections::VecDeque;
use std::time::Duration;

use memchr::memmem::Finder;
use tokio::time::Instant;
use waljet_event::{Position, SubjectSpace};
use waljet_fault::{Action, Fault};
use waljet_pipeline::{Ack, StoredEvent, StreamMark, StreamReading};
use waljet_stream::answer::{AnswerError, parse};

use crate::connect::api::StreamInfo;
use crate::connect::api_error::ApiError;
use crate::connect::link::Delivery;
use crate::connect::stored::stored;
use crate::error;

/// The end of the reply subject of a request for the stream's information.
const CHECK: &str = ".look";
/// How often the stream is checked if nothing else requires it, so that readiness soon shows what an operator did with
/// the stream.
const EVERY: Duration = Duration::from_secs(3);
/// If nothing was in flight for this long, the stream may have been replaced.
const PAUSE: Duration = Duration::from_millis(20);
/// A server that loses messages needs longer than this to start again and to reconnect to the others.
const RESTART: Duration = Duration::from_millis(250);

/// Acknowledgements within this time are confirmed together, unless something waits for them.
pub(crate) const TOGETHER: Duration = Duration::from_millis(5);

/// The settings of a guard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    /// The stream, and the subjects that it must store.
    pub(crate) stream: String,
    pub(crate) space: SubjectSpace,
    /// When the stream was created.
    pub(crate) created: String,
    /// The subject of the request.
    pub(crate) info_subject: String,
    /// How long an answer may take.
    pub(crate) limit: Duration,
    /// Acknowledgements within this time are confirmed together.
    pub(crate) together: Duration,
    /// Whether the messages are copies of a replay, which have no position to recognize them by.
    pub(crate) copies: bool,
}

/// Holds messages and acknowledgements until the stream was checked.
#[derive(Debug)]
pub(crate) struct Guard {
    rules: Rules,
    /// The token of the next message to send, in modes without batches.
    pub(crate) next_out: u64,
    /// Since when nothing is in flight.
    idle_since: Instant,
    /// Whether messages wait for a check.
    first: bool,
    /// Whether the next acknowledgement waits for a check.
    hold: bool,
    held: VecDeque<Ack>,
    /// How many of these are confirmed.
    proven: usize,
    checks: u64,
    request: Option<Request>,
    requested_at: Instant,
    /// When an answer was last parsed completely.
    read_at: Instant,
    /// When the last successful check was requested.
    passed_at: Instant,
    /// The time of the stream's last message in the last answer, as the broker writes it.
    last_time: Vec<u8>,
    /// These find the known creation time and the time of the last message, so that most answers need no parsing.
    find_created: Finder<'static>,
    find_last_time: Finder<'static>,
}

/// A request without an answer so far.
#[derive(Debug)]
struct Request {
    at: Instant,
    /// Whether an earlier request of this check had no answer in time.
    is_repeated: bool,
    /// How many acknowledgements were waiting for a check then. Those that were confirmed leave before the answer.
    held: usize,
    /// The stream's last sequence at that time.
    last_sequence: u64,
    /// The last acknowledged event when the check was first requested.
    event: Option<StoredEvent>,
    /// The stream's information, while the message of this event is being read.
    info: Option<Box<StreamInfo>>,
}

/// The result of a check.
#[derive(Debug)]
pub(crate) enum CheckOutcome {
    /// Nothing has changed.
    Same,
    /// The present state of the stream.
    Now(Box<StreamInfo>),
    /// The check continues: the message at this sequence must be requested, with this end of the reply subject.
    Read { sequence: u64, reply: String },
}

impl Guard {
    /// Starts a generation for a stream that was checked at `now`.
    pub(crate) fn new(rules: Rules, now: Instant) -> Self {
        Self {
            find_created: Finder::new(&format!("\"created\":\"{}\"", rules.created)).into_owned(),
            find_last_time: Finder::new("\"last_ts\":\""),
            rules,
            next_out: 0,
            idle_since: now,
            first: false,
            hold: false,
            held: VecDeque::new(),
            proven: 0,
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

    /// Notes that a message will be sent after nothing was in flight. `fenced` means that a new stream would refuse it.
    pub(crate) fn will_send(&mut self, fenced: bool, now: Instant) {
        if now.duration_since(self.idle_since) >= PAUSE {
            (self.first, self.hold) = (self.first || !fenced, self.hold || fenced);
        }
    }

    /// Returns whether messages must wait.
    pub(crate) fn waits(&self) -> bool {
        self.first
    }

    /// Takes an acknowledgement, and returns it if it needs no check.
    pub(crate) fn take(&mut self, ack: Ack, fenced: bool) -> Option<Ack> {
        if fenced && !self.hold && self.held.is_empty() {
            return Some(ack);
        }
        self.hold = false;
        self.held.push_back(ack);
        None
    }

    /// Returns the next confirmed acknowledgement.
    pub(crate) fn proven(&mut self) -> Option<Ack> {
        self.proven = self.proven.checked_sub(1)?;
        self.held.pop_front()
    }

    /// Returns whether [`proven`](Self::proven) has another acknowledgement.
    pub(crate) fn has_proven(&self) -> bool {
        self.proven > 0
    }

    /// Sets the pace of checks in lanes mode, where the next event of a key waits for the acknowledgement. A check
    /// costs the broker as much as many messages, so it waits until half of the sent messages are acknowledged.
    pub(crate) fn pace_lanes(&mut self, in_flight: usize) {
        self.rules.together = if in_flight > self.unproven() { TOGETHER } else { Duration::ZERO };
    }

    fn unproven(&self) -> usize {
        self.held.len().saturating_sub(self.proven)
    }

    /// Returns whether an acknowledgement was taken and not yet returned.
    pub(crate) fn holds_acks(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns whether something waits for a check.
    pub(crate) fn wants(&self) -> bool {
        self.first || self.held.len() > self.proven
    }

    /// Returns when to call [`check`](Self::check).
    pub(crate) fn check_at(&self) -> Instant {
        match &self.request {
            // One request may be lost while the stream gets another leader.
            Some(request) => request.at + self.rules.limit / 2,
            None if self.first => self.requested_at,
            None if self.wants() => self.requested_at + self.rules.together,
            None => self.read_at + EVERY,
        }
    }

    /// Starts a check if it is due, and returns the subject of the request and the end of its reply subject.
    pub(crate) fn check(
        &mut self,
        now: Instant,
        last_sequence: u64,
        event: Option<StoredEvent>,
    ) -> Result<Option<(&str, String)>, Fault> {
        if now < self.check_at() {
            return Ok(None);
        }
        let (is_repeated, event) = self.request.as_ref().map_or((false, event), |request| (true, request.event));
        // Time alone proves nothing: no answer is read while the relay searches the stream for dead letters.
        if self.request.as_ref().is_some_and(|request| request.is_repeated) {
            let Rules { stream, limit, .. } = &self.rules;
            let what = format!("the broker did not report the state of stream {stream:?} within {limit:?}");
            return Err(Fault::new(error::TIMEOUT, what)
                .hint("check that the servers are running, and that the stream has a leader: nats stream info"));
        }
        if is_repeated {
            // The unfinished check may have noted an end of the stream that it did not prove.
            self.last_time.clear();
        }
        self.checks += 1;
        self.requested_at = now;
        self.request = Some(Request { at: now, is_repeated, held: self.unproven(), last_sequence, event, info: None });
        Ok(Some((&self.rules.info_subject, format!("{}{CHECK}", self.checks))))
    }

    /// Returns whether a message is the answer to a check.
    pub(crate) fn is_answer(message: &Delivery) -> bool {
        message.subject.ends_with(CHECK)
    }

    /// Handles an answer to `reply`, a reply subject after the generation's prefix.
    ///
    /// # Errors
    ///
    /// The stream was replaced, or it would not store the next event, or the broker does not answer.
    pub(crate) fn answered(
        &mut self,
        reply: &str,
        message: &Delivery,
        fenced: bool,
        now: Instant,
    ) -> Result<CheckOutcome, Fault> {
        // The answer to an earlier request does not cover later acknowledgements.
        if reply.strip_suffix(CHECK).and_then(|number| number.parse().ok()) != Some(self.checks) {
            return Ok(CheckOutcome::Same);
        }
        let Some(mut request) = self.request.take() else { return Ok(CheckOutcome::Same) };
        let found = if let Some(info) = request.info.take() {
            let found = self.read(message, "read the last event of the stream", stored)?;
            self.compare(&info, &request, found.map(|found| found.position.or(found.late)))?;
            CheckOutcome::Now(info)
        } else {
            let doubt = !fenced && self.has_other_end(message) && request.at.duration_since(self.passed_at) >= RESTART;
            if !doubt && now.duration_since(self.read_at) < EVERY && self.find_created.find(&message.payload).is_some()
            {
                CheckOutcome::Same
            } else {
                let info: Box<StreamInfo> = Box::new(self.read(message, "read the state of the stream", parse)?);
                self.compare(&info, &request, None)?;
                self.read_at = now;
                if let Some(StoredEvent { sequence, .. }) = request.event.filter(|_| doubt && !self.rules.copies) {
                    self.checks += 1;
                    self.request = Some(Request { at: now, info: Some(info), ..request });
                    return Ok(CheckOutcome::Read { sequence, reply: format!("{}{CHECK}", self.checks) });
                }
                CheckOutcome::Now(info)
            }
        };
        self.passed_at = request.at;
        self.first = false;
        // After the first acknowledgement following a pause, the named sequence is sufficient.
        self.proven = if fenced { self.held.len() } else { self.held.len().min(self.proven + request.held) };
        Ok(found)
    }

    /// Notes the time of the stream's last message, and returns whether it differs from the one in the previous answer.
    fn has_other_end(&mut self, answer: &Delivery) -> bool {
        let start = self.find_last_time.find(&answer.payload).map(|at| at + self.find_last_time.needle().len());
        let rest = start.and_then(|start| answer.payload.get(start..));
        let Some(time) = rest.and_then(|rest| rest.get(..memchr::memchr(b'"', rest)?)) else { return true };
        let other = self.last_time != time;
        time.clone_into(&mut self.last_time);
        other
    }

    fn read<T>(&self, message: &Delivery, what: &str, parse: fn(&[u8]) -> Result<T, AnswerError>) -> Result<T, Fault> {
        let stream = self.rules.stream.as_str();
        if message.status.is_some() {
            let fault = Fault::new(
                error::JETSTREAM_UNAVAILABLE,
                format!("could not {what}: nobody answers JetStream requests"),
            );
            return Err(fault.hint(error::remedy(error::JETSTREAM_UNAVAILABLE, stream).unwrap_or_default()));
        }
        parse(&message.payload).map_err(|error| ApiError::from(error).fault(what, stream))
    }

    /// Returns an error if the stream was replaced or lost messages. The next opening has more information, and decides
    /// about the consequence.
    fn compare(&self, info: &StreamInfo, request: &Request, found: Option<Option<Position>>) -> Result<(), Fault> {
        let Rules { stream, space, created, .. } = &self.rules;
        let mark = |created: &String, last_sequence, event| StreamMark {
            stream: stream.clone(),
            created: created.clone(),
            last_sequence,
            event,
        };
        let known = mark(created, request.last_sequence, request.event);
        let now = mark(&info.created, info.state.last_seq, None);
        let what = match known.check(&StreamReading { now, found, has_removed: false }) {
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
#[path = "guard_tests.rs"]
mod tests;

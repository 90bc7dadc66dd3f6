//! Checks of the stream during a generation.

use std::time::Duration;

use tokio::time::Instant;
use waljet_fault::{Action, Fault};
use waljet_pipeline::{Opened, PublisherMode};

use crate::connect::link::{Delivery, Link, Outgoing};
use crate::error;
use crate::options::Matching;
use crate::publish::atomic::Units;
use crate::publish::fast::Batches;
use crate::publish::generation::{Ending, Generation};
use crate::publish::guard;
use crate::publish::guard::{CheckOutcome, Guard, Rules, TOGETHER};
use crate::publish::lane::{JetStreamSink, no_generation};

/// How long a large request may take on a slow connection.
const PATIENT: Duration = Duration::from_secs(30);

impl JetStreamSink {
    /// Checks that an opened stream accepts events, and starts its guard.
    pub(crate) async fn guarded(&mut self, mut opened: Opened) -> Result<Opened, Fault> {
        let (stream, space) = (&self.stream.stream, &self.stream.subject_space);
        let api = self.api(self.nats.connect_timeout).ok_or_else(no_generation)?;
        let now = Instant::now();
        let info = api.state(stream).await?;
        if info.created != opened.created {
            let what = format!("stream {stream:?} was recreated while it was opened");
            return Err(Fault::acting(error::STREAM_WENT_BACK, Action::Retry, what));
        }
        guard::check_accepts(&info, stream, space)?;
        if let Some(connection) = &self.connection {
            let server = connection.client.server_info();
            opened.read_back.duplicate_window = self.memory.reaches(&server, &info, now);
        }
        if let Some(api) = self.api(PATIENT) {
            self.path_limit.check(&api, stream).await;
        }
        let generation = self.generation.as_mut().ok_or_else(no_generation)?;
        generation.limits = generation.limits.lowered_to(self.path_limit.limit(Instant::now()));
        // In this mode, messages wait here: while one is in flight, the last one is checked.
        if generation.mode == PublisherMode::Serial {
            (generation.max_in_flight, opened.max_in_flight) = (self.lane.window, self.lane.window);
        }
        // The server itself writes to the stream.
        self.markers = info.config.subject_delete_marker_ttl > 0;
        if self.markers {
            generation.batches.iter_mut().for_each(Batches::share);
            generation.units.iter_mut().for_each(Units::share);
        }
        if let Some(batches) = generation.batches.as_mut().filter(|_| info.removes_consumed()) {
            batches.consumed(self.doubt);
        }
        let rules = Rules {
            stream: stream.clone(),
            space: space.clone(),
            created: info.created,
            info_subject: format!("{}.STREAM.INFO.{stream}", self.nats.js_prefix()),
            limit: self.lane.ack_timeout,
            together: TOGETHER,
            copies: matches!(self.lane.matching, Matching::Copies | Matching::AllCopies),
        };
        self.guard = Guard::new(rules, now);
        Ok(opened)
    }

    /// Handles the answer to a check.
    pub(crate) fn stream_checked(&mut self, answer: &Delivery) {
        let Some(generation) = &mut self.generation else { return };
        let fenced = generation.is_fenced();
        let Some(reply) = answer.subject.strip_prefix(generation.prefix.as_str()) else { return };
        if let Some((batches, sequence)) = generation.batches.as_mut().zip(last_sequence(&answer.payload)) {
            batches.stream_reached(sequence);
        }
        match self.guard.answered(reply, answer, fenced, Instant::now()) {
            Ok(CheckOutcome::Same) => {}
            Ok(CheckOutcome::Read { sequence, reply }) => self.request_message(sequence, &reply),
            Ok(CheckOutcome::Now(info)) => {
                self.watch.send_if_modified(|watch| {
                    watch.learn(&info);
                    false
                });
            }
            Err(fault) => {
                generation.ending.get_or_insert(Ending::known(None, fault));
            }
        }
    }
}

/// Finds the last sequence in the stream's information, without parsing all of it.
fn last_sequence(info: &[u8]) -> Option<u64> {
    const MEMBER: &[u8] = b",\"last_seq\":";
    // The settings come first, and their metadata can have any names, but only strings as values.
    let rest = info.get(memchr::memmem::rfind(info, MEMBER)? + MEMBER.len()..)?;
    std::str::from_utf8(rest.get(..memchr::memchr(b',', rest)?)?).ok()?.parse().ok()
}

/// Requests the stream's information if a check is due.
pub(crate) fn check_stream(guard: &mut Guard, link: &mut Link, generation: &mut Generation, now: Instant) {
    match guard.check(now, generation.last_sequence, generation.last_event) {
        Ok(None) => {}
        Ok(Some((subject, reply))) => {
            link.publish(&Outgoing { subject, reply: (&generation.prefix, &reply), ..Outgoing::default() });
        }
        Err(fault) => {
            generation.ending.get_or_insert(Ending::known(None, fault));
        }
    }
}

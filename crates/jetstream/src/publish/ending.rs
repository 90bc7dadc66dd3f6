//! Cleans up after a publishing failure.
//!
//! The sink publishes in *generations*: sessions that last until the first failure, and that number their messages with
//! *tokens*. When one fails, this module determines the cause, and returns it with the token of the affected message.
//! It records what the next generation needs to know, such as a reason to choose another publisher mode. It also closes
//! the connections if they cannot be reused.

use std::time::Duration;

use tokio::time::Instant;
use waljet_fault::{Action, Code, Fault};
use waljet_pipeline::{PublisherMode, Rejection};

use crate::error;
use crate::publish::diagnosis::{RunningDiagnosis, UnackedMessage};
use crate::publish::generation::GenerationEnd;
use crate::publish::limits;
use crate::publish::sink_state::{JetStreamSink, no_generation};

/// The timeout for diagnosing a missing acknowledgement. After it, the fault is reported without a cause.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long confirmed size limits are not read again. Otherwise, each of many oversized events would cost two logins.
const LIMITS_LIFETIME: Duration = Duration::from_millis(20);

/// Faults after which the connections are replaced. Old requests may still be buffered in the client or the socket, and
/// arrive late. Or a subscription was denied, which the server reports only once per connection.
const NEEDS_RECONNECT: [Code; 6] = [
    error::DISCONNECTED,
    error::TIMEOUT,
    error::ACK_TIMEOUT,
    error::PERMISSION,
    error::STREAM_LEADERLESS,
    error::STREAM_NO_ACK,
];

impl JetStreamSink {
    /// Discards the ended generation, and returns why it ended.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call changes nothing; the next one returns the reason.
    pub(crate) async fn end_reason(&mut self) -> Rejection {
        let reason = self.diagnose_missing_ack().await;
        let Some(generation) = &mut self.generation else {
            return Rejection { token: None, fault: no_generation() };
        };
        let (token, mut fault) = match (reason, &mut generation.ending) {
            (Some((token, fault)), _) => (token, fault),
            (None, Some(GenerationEnd::Known { token, fault, fence })) => {
                if *fence {
                    // The server has rejected the expected last sequence (a fencing failure). That does not prove that
                    // there is another publisher, since leader changes cause it too. So only count the failure, and let
                    // the next generation read the stream's last messages to find out. If fencing were turned off here,
                    // a delayed batch from this generation could still be stored, and duplicate events.
                    self.modes.note_fencing_failure(generation.stored);
                    self.watch.send_modify(|watch| watch.fence_failures += 1);
                }
                (*token, fault.take().unwrap_or_else(no_generation))
            }
            (None, _) => (None, no_generation()),
        };
        if self.is_declared {
            crate::declared::amend(&mut fault);
        }
        self.end_generation(&fault);
        Rejection { token, fault }
    }

    /// Diagnoses the cause if the generation ended because an acknowledgement is missing. Returns it with the token
    /// (number) of the affected message, if that is known.
    async fn diagnose_missing_ack(&mut self) -> Option<(Option<u64>, Fault)> {
        let api = self.api(DIAGNOSIS_TIMEOUT)?;
        let generation = self.generation.as_mut()?;
        let Some(GenerationEnd::Silent { token, silence, .. }) = &generation.ending else { return None };
        let (token, silence) = (*token, *silence);
        let event = generation.describe_event(token.unwrap_or(generation.in_flight.first_token()));
        let Some(GenerationEnd::Silent { diagnosis, .. }) = &mut generation.ending else { return None };
        let (stream, space) = (self.stream.stream.clone(), self.stream.subject_space.clone());
        let unacked = UnackedMessage { event, stream, space, silence };
        let diagnosis = diagnosis.get_or_insert_with(|| RunningDiagnosis::begin(api, unacked));
        Some((token, diagnosis.result().await))
    }

    /// Records what the next generation can learn from the failure. Then discards the generation, and closes the
    /// connections if `fault` makes them unreliable.
    pub(crate) fn end_generation(&mut self, fault: &Fault) {
        // After this fault, earlier copies of the next generation's messages may still be on their way into the stream.
        self.doubt = fault.code == error::DUPLICATE_IN_PROCESS;
        if let Some(generation) = &self.generation {
            // Tokens begin at 0, so the first unacknowledged one is the number of acknowledged messages.
            let acknowledged = generation.in_flight.first_token();
            if generation.mode == PublisherMode::Fast {
                self.modes.batches_ended(fault.code, acknowledged, Instant::now());
            }
            if let Some(units) = &generation.units {
                self.atomic.note_generation_end(units);
            }
            // If the same messages are lost again and again, a server between the relay and the stream may be dropping
            // them for their size. `path_limit` tracks that.
            match generation.unacknowledged() {
                Some((first, largest)) => self.path_limit.lost(first, largest),
                None if acknowledged > 0 => self.path_limit.was_stored(),
                None => {}
            }
        }
        self.discard_generation();
        if NEEDS_RECONNECT.contains(&fault.code) {
            self.disconnect();
        }
    }

    /// Returns the fault for a message that failed validation. Before a size error makes the event a dead letter, this
    /// reads the limits again, over a new connection because the server reports its limit only at login. If they have
    /// changed since the generation began, it ends the generation and makes the error retryable.
    pub(crate) async fn recheck_size_limit(&mut self, fault: Fault) -> Fault {
        let limits_at_start = self.generation.as_ref().map(|generation| generation.limits);
        let is_confirmed = self.limits_confirmed_at.is_some_and(|at| at.elapsed() < LIMITS_LIFETIME);
        if fault.code != error::MESSAGE_TOO_LARGE || is_confirmed {
            return fault;
        }
        let fetched = limits::fetch_current(&self.nats, &self.known_servers, &self.stream.stream).await;
        let current_limits = fetched.map(|limits| limits.lowered_to(self.path_limit.limit(Instant::now())));
        if current_limits.is_none() || current_limits == limits_at_start {
            self.limits_confirmed_at = current_limits.map(|_| Instant::now());
            return fault;
        }
        let fault =
            Fault::acting(fault.code, Action::Retry, format!("{}, but that limit has just changed", fault.message));
        self.discard_generation();
        self.disconnect();
        fault
    }

    /// Ends the generation because of a fault in `send` or `flush`, and returns the fault.
    pub(crate) fn fail_generation(&mut self, fault: Fault) -> Fault {
        self.end_generation(&fault);
        fault
    }

    /// Discards the current generation, including its messages in flight.
    pub(crate) fn discard_generation(&mut self) {
        self.generation = None;
    }
}

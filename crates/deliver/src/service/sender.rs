//! Sends one request that the scheduler has started to its target (a webhook endpoint). If the body is not in memory,
//! it first rereads the event from the stream, or from its copy in the database.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use waljet_fault::Fault;
use waljet_stream::Event;
use waljet_stream::reader::{Position, Stream};

use super::observer::{DelivererState, EndedRequest, Observer};
use crate::attempts::Logged;
use crate::endpoint::{AttemptParams, Endpoint};
use crate::message::{MemoryGauge, WebhookMessage};
use crate::rules::{RequestOutcome, ScheduledRequest};
use crate::store::WebhookDatabase;
use crate::stream::stream_fault;

/// How long a failed read is reported. If the fault persists, the next read has failed by then.
const FAULT_REPORT_PERIOD: Duration = Duration::from_secs(10);

/// A request that has ended, its outcome, and the attempt with the endpoint that it went to (`None` if nothing was
/// sent).
pub(super) type Finished = (ScheduledRequest<Arc<WebhookMessage>>, RequestOutcome, Option<(Logged, Arc<Endpoint>)>);

pub(super) struct Sender {
    pub(super) stream: Stream,
    /// A separate connection from the saver's, because large payloads must not delay the renewal of the lease.
    pub(super) database: WebhookDatabase,
    pub(super) memory: MemoryGauge,
    pub(super) observer: Arc<dyn Observer>,
    /// The last failure to read an event, and its time.
    unreadable: Mutex<Option<(DelivererState, Instant)>>,
}

impl Sender {
    pub(super) fn new(stream: Stream, database: WebhookDatabase, observer: Arc<dyn Observer>) -> Self {
        Self { stream, database, memory: MemoryGauge::default(), observer, unreadable: Mutex::default() }
    }

    /// Returns the state to report if an event could not be read recently.
    pub(super) fn recent_fault(&self) -> Option<DelivererState> {
        let unreadable = self.unreadable.lock().unwrap_or_else(PoisonError::into_inner);
        unreadable.as_ref().filter(|(_, at)| at.elapsed() < FAULT_REPORT_PERIOD).map(|(state, _)| state.clone())
    }

    pub(super) async fn send(
        self: Arc<Self>,
        endpoint: Arc<Endpoint>,
        mut request: ScheduledRequest<Arc<WebhookMessage>>,
    ) -> Finished {
        let message = match request.body.take() {
            Some(message) => message,
            None => match Box::pin(self.read_again(&request)).await {
                // The target's row may have changed while the event was waiting, and the event must not reach the wrong
                // tenant.
                Ok(Some(event)) if endpoint.row.wants(&event) => {
                    let message = WebhookMessage::new(&event, (request.sequence, request.stored_at), &self.memory);
                    request.bytes = Some(message.summary.bytes);
                    Arc::new(message)
                }
                Ok(Some(_)) => return (request, RequestOutcome::Unwanted, None),
                Ok(None) => return (request, RequestOutcome::Expired, None),
                Err(fault) => {
                    *self.unreadable.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some((DelivererState::from(&fault), Instant::now()));
                    return (request, RequestOutcome::NotSent, None);
                }
            },
        };
        let parent = message.traceparent.as_ref().and_then(|parent| parent.to_str().ok());
        let own_traceparent = parent.and_then(|parent| self.observer.trace(parent));
        let params = AttemptParams {
            number: request.attempt,
            traceparent: own_traceparent.as_ref().and_then(|own_traceparent| own_traceparent.parse().ok()),
            is_test: false,
        };
        let (attempt, failure) = endpoint.send(&message, params).await;
        self.observer.ended(&EndedRequest {
            target: &endpoint.row,
            attempt: &attempt,
            trace: parent.zip(own_traceparent.as_deref()),
        });
        let logged = Logged { target: request.target, key: Arc::clone(&message.summary.key), attempt };
        (request, failure.map_or(RequestOutcome::Delivered, RequestOutcome::Failed), Some((logged, endpoint)))
    }

    /// Reads an event again. For a former dead letter, the copy in the database comes first, because it may have been
    /// edited. For any other event, the copy is used only if the stream has removed the message.
    async fn read_again(&self, request: &ScheduledRequest<Arc<WebhookMessage>>) -> Result<Option<Event>, Fault> {
        let ScheduledRequest { target, sequence, stored_at, was_dead, .. } = *request;
        let mut event = if was_dead { self.database.copy(target, sequence).await? } else { None };
        // A negative sequence belongs to a stream that was replaced, so only the copy can have that event.
        if let (None, Ok(sequence)) = (&event, sequence.try_into()) {
            event = self.stream.event(Position::new(sequence, stored_at.0)).await.map_err(stream_fault)?;
        }
        if event.is_none() {
            event = self.database.copy(target, sequence).await?;
        }
        Ok(event)
    }
}

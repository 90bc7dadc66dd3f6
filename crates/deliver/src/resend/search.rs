//! Searches the stream backwards for the event with a given id, so that it can be resent to a target (a webhook
//! endpoint). The search reads ranges of growing size, newest first, until its time budget is used up.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use waljet_event::headers::MARKER_REASON;
use waljet_fault::{Fault, counted};
use waljet_stream::Event;
use waljet_stream::reader::{Gap, Position, Stream};

use super::permit::{Customer, SearchPermit};
use crate::error::{EVENT, STREAM};
use crate::message::{MemoryGauge, WebhookMessage, is_named, short};
use crate::options::DelivererOptions;
use crate::rules::{Sequence, Summary, Time};
use crate::store::TargetRow;
use crate::stream::{SCAN_AHEAD, stream_fault};

/// The number of messages in the first step of a search. Each further step doubles it, up to the maximum.
const FIRST_STEP_MESSAGES: u64 = 1000;
const MAX_STEP_MESSAGES: u64 = 32_000;
/// How often an idle reader inspects the stream. If the last messages of a range have other subjects, they never
/// arrive, and only this shows that the range is finished.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A search for one event of one target.
pub(super) struct EventSearch {
    target: TargetRow,
    customer: Customer,
    /// The event id, in the form that the tables and the log use.
    event_id: String,
    /// The runs of `waljet replay` whose republished events are delivered. Those of other runs do not match.
    replays: Vec<String>,
}

impl EventSearch {
    pub(super) fn new(target: &TargetRow, event_id: &str, options: &DelivererOptions) -> Self {
        let customer = target.options.tenant_id.clone().map_or(Customer::Target(target.id), Customer::Tenant);
        Self { target: target.clone(), customer, event_id: event_id.to_owned(), replays: options.replays.clone() }
    }

    /// Returns the summary of an event if it has the id and the target wants it. A delete marker of NATS never matches.
    pub(super) fn matched(&self, event: &Event, (sequence, stored_at): (Sequence, Time)) -> Option<Arc<Summary>> {
        let has_id = is_named(&short(event.original_id()), &self.event_id);
        let is_wanted = has_id
            && event.header(MARKER_REASON).is_none()
            && event.replay().is_none_or(|run| self.replays.iter().any(|accepted| *accepted == *run))
            && !self.target.awaits_public_types()
            && self.target.mismatch(event, stored_at).is_none();
        is_wanted.then(|| WebhookMessage::new(event, (sequence, stored_at), &MemoryGauge::default()).summary.clone())
    }

    /// Scans the stream backwards, on a dedicated thread and connection. On shared ones, the responses to other
    /// requests would wait behind the scan's pages. The thread ends if this call is cancelled.
    pub(super) async fn search_on_own_thread(
        self,
        connect: impl Future<Output = Result<Stream, Fault>> + Send + 'static,
    ) -> Result<Arc<Summary>, Fault> {
        let Some(permit) = SearchPermit::acquire(self.customer.clone()).await else {
            let message = format!(
                "could not look up the event: another search of the stream is under way for webhook target {:?} \
                 or its tenant",
                self.target.name
            );
            return Err(Fault::new(STREAM, message).hint("try again"));
        };
        let failed = || Fault::new(STREAM, "could not run the search of the stream").hint("try again");
        let (mut sender, result) = oneshot::channel();
        let work = async move {
            let search = async { self.search_backwards(&connect.await?, permit).await };
            tokio::select! {
                found = Box::pin(search) => drop(sender.send(found)),
                () = sender.closed() => {}
            }
        };
        let run =
            || tokio::runtime::Builder::new_current_thread().enable_all().build().map(|runtime| runtime.block_on(work));
        std::thread::Builder::new().name("search".to_owned()).spawn(run).map_err(|error| failed().cause(error))?;
        result.await.map_err(|_| failed())?
    }

    /// Searches range by range from the end of the stream. If nothing is found, the error says what was searched.
    async fn search_backwards(self, stream: &Stream, mut permit: SearchPermit) -> Result<Arc<Summary>, Fault> {
        let kept_sequences = stream.sequences().await.map_err(stream_fault)?;
        let mut searched_from = kept_sequences.end;
        let mut step = FIRST_STEP_MESSAGES;
        // `None` means that the time is up, and `Some(Ok(None))` that the whole stream was searched in vain.
        let searched = loop {
            if searched_from <= kept_sequences.start {
                break Some(Ok(None));
            }
            let from = searched_from.saturating_sub(step).max(kept_sequences.start);
            match permit.step(Box::pin(self.search_range(stream, from..searched_from))).await {
                Some(Ok(None)) => {
                    searched_from = from;
                    step = MAX_STEP_MESSAGES.min(2 * step);
                }
                end => break end,
            }
        };
        // A dropped reader deletes its NATS consumer in a background task. Give that a moment, before this thread's
        // runtime and connection end.
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        let scope = match searched {
            Some(Ok(Some(found))) => return Ok(found),
            Some(Err(fault)) => return Err(fault),
            Some(Ok(None)) => "in the stream".to_owned(),
            None => format!(
                "among its last attempts and the last {}",
                counted(kept_sequences.end - searched_from, "message")
            ),
        };
        Err(Fault::new(
            EVENT,
            format!("webhook target {:?} has no event {:?} {scope}", self.target.name, self.event_id),
        )
        .hint("check the id, and the target's types, tenant and age; or resend all events since a time"))
    }

    /// Reads `sequences` forwards, and returns the first matching event. Expired messages are skipped.
    pub(super) async fn search_range(
        &self,
        stream: &Stream,
        sequences: Range<u64>,
    ) -> Result<Option<Arc<Summary>>, Fault> {
        let mut read = sequences.start - 1;
        let mut pages = stream.pages(Position::new(read, 0), SCAN_AHEAD, IDLE_POLL_INTERVAL).await;
        while read + 1 < sequences.end {
            read = match pages.next().await {
                Ok(page) => {
                    for (Position { sequence, stored_at, .. }, event) in &page.events {
                        if let Some(found) = self.matched(event, (sequence.cast_signed(), Time(*stored_at))) {
                            return Ok(Some(found));
                        }
                    }
                    page.to.sequence
                }
                Err(Gap::Expired { to, .. }) => to,
                Err(_) => return Err(Fault::new(STREAM, "the stream was replaced during the search").hint("try again")),
            };
        }
        Ok(None)
    }
}

//! Reads a stream through an ephemeral pull consumer without acknowledgements, which does not affect the stream.
//!
//! Such a consumer never redelivers, so the cursor checks each consumer sequence, and fails if a message was lost. The
//! consumer may also run on a replica that is behind. So when it delivers nothing, callers ask the stream's leader.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use futures_util::FutureExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use waljet_event::filter::covers;

use crate::inbox::{Inbox, PullResponse};
use crate::{DeliveryMetadata, Message, Refused, Requests, Selection};

/// The expiry of a pull request, and the grace period for its response after that.
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How often the connection is checked while nothing arrives.
const RECONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this many unwanted messages in a row, it is cheaper to ask the leader for the next wanted one.
const MAX_SKIPPED: u64 = 1024;
/// The status codes of a pull request that found no messages before it expired.
const NOTHING_YET: [u16; 2] = [404, 408];
/// The status descriptions that end a pull request with `max_bytes`.
const COMPLETED: &str = "Batch Completed";
const TOO_LARGE: &str = "Message Size Exceeds MaxBytes";

#[derive(Deserialize)]
struct CreatedConsumer {
    name: String,
    #[serde(default)]
    num_pending: u64,
    config: ConsumerLimits,
}

#[derive(Deserialize)]
struct ConsumerLimits {
    /// The largest batch that a pull request may ask for, from the server's `max_request_batch`; 0 means unlimited.
    #[serde(default)]
    max_batch: u64,
}

/// The cause of a [`Refused::Failed`] if the client reconnected while a cursor was waiting. The client also reconnects
/// when it cannot parse the headers of a message.
#[derive(Debug)]
pub struct ConnectionLost;

impl fmt::Display for ConnectionLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the connection was lost")
    }
}

impl Error for ConnectionLost {}

/// Reads messages in order and without omitting one, or fails. It may run on a replica that is behind.
#[derive(Debug)]
pub struct Cursor {
    requests: Requests,
    /// `<stream>.<consumer>`, as it appears in the subjects of API requests.
    name: String,
    filters: Vec<String>,
    from: u64,
    inbox: Inbox,
    batch: u64,
    /// The `max_bytes` of each pull request; 0 means unlimited.
    max_bytes: u64,
    /// How many messages of the last request may still come.
    left: u64,
    /// How many messages have arrived, which must equal the consumer sequence of the last one.
    delivered: u64,
    /// How many more messages the consumer reported as available, in its last response.
    pending: u64,
    /// The client's connection count when the cursor was opened, to detect a reconnect.
    connects: u64,
}

impl Cursor {
    /// Creates the consumer. At most `batch` messages are in flight at a time.
    ///
    /// # Errors
    ///
    /// [`Refused::Answered`] if the stream or the account allows no such consumer, or a request failed.
    pub async fn open(requests: &Requests, selection: Selection<'_>, batch: u64) -> Result<Self, Refused> {
        let requests = requests.clone();
        let (stream, connects) = (selection.stream, requests.connects());
        let subject = format!("CONSUMER.CREATE.{stream}");
        let mut body = json!({ "stream_name": stream, "config": selection.consumer() });
        let mut created = requests.send::<CreatedConsumer>(&subject, &body).await;
        if matches!(&created, Err(Refused::Answered(_, text)) if text.contains("inactive")) {
            // The stream's consumer limits require a shorter `inactive_threshold`. With 0, the server applies that
            // limit.
            body["config"]["inactive_threshold"] = json!(0);
            created = requests.send(&subject, &body).await;
        }
        let CreatedConsumer { name, num_pending, config } = created?;
        let inbox = Inbox::open(requests.client()).await?;
        Ok(Self {
            requests,
            name: format!("{stream}.{name}"),
            filters: selection.filters.to_vec(),
            from: selection.from,
            inbox,
            batch: if config.max_batch > 0 { batch.min(config.max_batch) } else { batch }.max(1),
            max_bytes: 0,
            left: 0,
            delivered: 0,
            pending: num_pending,
            connects,
        })
    }

    /// Limits the bytes in flight. A single larger message is still delivered.
    pub(crate) fn limit_bytes(&mut self, bytes: u64) {
        self.max_bytes = bytes;
    }

    /// Returns whether the next read sends a new pull request, because the previous one is used up.
    pub(crate) fn will_ask(&self) -> bool {
        self.left == 0
    }

    /// Returns how many more messages the consumer's replica had at its last response. With several filters, that
    /// includes the messages on other subjects.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.pending
    }

    /// Waits for the next message. `None` if there was none for some seconds.
    ///
    /// # Errors
    ///
    /// A message may have been lost. The cursor must not be used after an error, or after a cancelled call.
    pub async fn next(&mut self) -> Result<Option<Message>, Refused> {
        self.next_wanted(None).await
    }

    /// Like [`next`](Self::next), for a reader that stops at sequence `last`. It also returns `None`, without waiting,
    /// once it has skipped many unwanted messages, or all that are left. The leader then has to be asked.
    pub async fn next_up_to(&mut self, last: u64) -> Result<Option<Message>, Refused> {
        self.next_wanted(Some(last)).await
    }

    /// Returns the next message that matches the filters, and sends pull requests as needed. With `last`, it behaves
    /// like `next_up_to`, and otherwise like `next`.
    pub(crate) async fn next_wanted(&mut self, last: Option<u64>) -> Result<Option<Message>, Refused> {
        let mut skipped = 0;
        loop {
            if self.will_ask() {
                let subject = format!("{}.CONSUMER.MSG.NEXT.{}", self.requests.prefix, self.name);
                let expires = PULL_TIMEOUT.as_nanos() as u64;
                let body = json!({ "batch": self.batch, "max_bytes": self.max_bytes, "expires": expires }).to_string();
                self.inbox.pull(self.requests.client(), subject, body.into()).await?;
                self.left = self.batch;
            }
            match self.response().await? {
                PullResponse::Status(status, _) if NOTHING_YET.contains(&status) => {
                    self.left = 0;
                    return Ok(None);
                }
                PullResponse::Status(status, text) => match text.as_str() {
                    // This status refers to a request whose messages have all arrived.
                    COMPLETED => {}
                    // Even the first message did not fit, so ask again with a higher limit.
                    TOO_LARGE if self.left == self.batch => (self.max_bytes, self.left) = (2 * self.max_bytes, 0),
                    // The byte limit has ended this request early. The next iteration sends another one.
                    TOO_LARGE => self.left = 0,
                    text => return Err(Refused::failed(format!("the consumer ended with {status} {text}"))),
                },
                PullResponse::Message { metadata, subject, headers, payload } => {
                    self.left -= 1;
                    self.delivered += 1;
                    self.pending = metadata.pending;
                    check(metadata, self.delivered, self.from)?;
                    // With one filter, the server has already applied it. With several, it sends all subjects.
                    if self.filters.len() <= 1 || self.filters.iter().any(|filter| covers(filter, &subject)) {
                        return Ok(Some(Message::new(metadata.position, subject, headers, payload)));
                    }
                    skipped += 1;
                    let sequence = metadata.position.sequence;
                    if last.is_some_and(|last| sequence >= last || self.pending == 0 || skipped == MAX_SKIPPED) {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Waits for the next response to the pull request. Fails after a reconnect or a timeout.
    async fn response(&mut self) -> Result<PullResponse, Refused> {
        if let Some(Some(response)) = self.inbox.next().now_or_never() {
            return Ok(response);
        }
        let began = Instant::now();
        loop {
            match timeout(RECONNECT_CHECK_INTERVAL, self.inbox.next()).await {
                Ok(response) => return response.ok_or_else(|| Refused::failed("the connection was closed")),
                Err(_) if self.requests.connects() != self.connects => {
                    return Err(Refused::failed(ConnectionLost));
                }
                Err(_) if began.elapsed() > PULL_TIMEOUT + RESPONSE_GRACE_PERIOD => {
                    return Err(Refused::failed("the JetStream consumer does not respond"));
                }
                Err(_) => {}
            }
        }
    }

    /// Deletes the consumer. It would expire by itself, but a stream may limit the number of consumers.
    pub async fn close(self) {
        let Self { requests, name, inbox, .. } = self;
        drop(inbox);
        let _ =
            timeout(RESPONSE_GRACE_PERIOD, requests.send::<Value>(&format!("CONSUMER.DELETE.{name}"), &Value::Null))
                .await;
    }
}

/// Checks that a delivery has the consumer sequence `number`, and a stream sequence of at least `from`.
fn check(metadata: DeliveryMetadata, number: u64, from: u64) -> Result<(), Refused> {
    if metadata.number != number {
        return Err(Refused::failed(format!("message {number} of the JetStream consumer was lost in transit")));
    }
    // On nats-server 2.9, a replica that has not reached `from` yet starts the consumer at its own last sequence. It
    // then delivers messages from before `from` as it catches up.
    if metadata.position.sequence < from {
        return Err(Refused::failed("the consumer's replica is behind the stream's leader"));
    }
    Ok(())
}

impl Requests {
    /// Reads the first message of a selection through a consumer. `None` is inconclusive: the caller must ask the
    /// leader.
    pub async fn peek(&self, selection: Selection<'_>) -> Result<Option<Message>, Refused> {
        // One consumer for several filters would first send all the messages on other subjects.
        if selection.filters.len() > 1 {
            self.earliest(selection, true).await
        } else {
            self.peek_single(selection).await
        }
    }

    /// Like `peek`, for a selection with at most one filter. It creates a consumer, reads one message, and deletes it.
    pub(crate) async fn peek_single(&self, selection: Selection<'_>) -> Result<Option<Message>, Refused> {
        let mut cursor = match Cursor::open(self, selection, 1).await {
            Ok(cursor) => cursor,
            Err(Refused::Answered(..)) => return Ok(None),
            Err(refused) => return Err(refused),
        };
        let found = if cursor.pending() == 0 { None } else { cursor.next().await.ok().flatten() };
        cursor.close().await;
        Ok(found)
    }

    /// Reads the first message of a selection. `None` means that the leader has confirmed that there is none.
    pub async fn first(&self, selection: Selection<'_>) -> Result<Option<Message>, Refused> {
        self.earliest(selection, self.is_remote()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamPosition;

    /// A reader that accepted old messages would conclude that the stream had been rolled back.
    #[test]
    fn old_messages_of_a_replica_that_catches_up_are_refused_and_so_is_one_after_a_lost_one() {
        let first = |sequence| DeliveryMetadata { position: StreamPosition::new(sequence, 1), number: 1, pending: 0 };
        let refusal = |metadata, number| check(metadata, number, 100).err().map(|why| why.fault("read").summary());
        assert!(refusal(first(99), 1).is_some_and(|why| why.contains("replica is behind")));
        assert_eq!((refusal(first(100), 1), refusal(first(150), 1)), (None, None));
        assert!(refusal(DeliveryMetadata { number: 3, ..first(150) }, 2).is_some_and(|why| why.contains("message 2")));
    }
}

//! A fast path for reading many whole messages. Without it, `waljet verify` uses 50% more CPU time.
//!
//! A consumer without acknowledgements delivers the messages over a [`RawConnection`], without copying them. This path
//! handles no errors: it stops at the first irregularity, and the caller continues with the [general
//! reader](waljet_stream::reader).

use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::Client;
use bytes::Bytes;
use serde_json::json;
use tokio::time::timeout;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_stream::{DeliveryMetadata, Part, Selection};

use crate::connect::api::JetStreamApi;
use crate::connect::raw_connection::{self, ConsumedMessage, OutgoingMessage, RawConnection};
use crate::options::NatsOptions;

/// The maximum messages and bytes per pull request. Small batches leave server CPU for publishers, and the server
/// disconnects a client that has 64 MiB pending.
const BATCH: u64 = 256;
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// How long the server keeps a request for messages.
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for any response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A message of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// The message's stream sequence.
    pub sequence: u64,
    /// When it was stored, by the server's clock.
    pub stored_at: Option<Timestamp>,
    /// The subject, if the message has one.
    pub subject: Option<&'a [u8]>,
    /// The raw header block.
    pub headers: &'a [u8],
    /// The message body.
    pub payload: &'a [u8],
}

/// A callback that receives each message, and returns whether to continue.
type OnMessage<'a> = dyn FnMut(&StreamMessage<'_>) -> bool + 'a;

/// What to do after a delivery.
enum NextStep {
    /// Wait for the next message of the current pull request.
    Continue,
    /// Send another pull request.
    Request,
    Stop,
}

/// Passes the messages in `range` that match `filter` to `on_message`, in order and without skipping any.
///
/// # Errors
///
/// A request failed. The read may also stop before the end of the range without an error.
pub async fn read_in_bulk(
    client: &Client,
    nats: &NatsOptions,
    (stream, filter): (&str, &str),
    range: RangeInclusive<u64>,
    on_message: &mut OnMessage<'_>,
) -> Result<(), Fault> {
    let (api, filters) = (JetStreamApi::on_client(client, nats, RESPONSE_TIMEOUT), [filter.to_owned()]);
    let config = Selection { stream, filters: &filters, from: *range.start(), part: Part::Whole }.consumer();
    let created = api.create_consumer(stream, &config).await;
    let (consumer, max_batch) = created.map_err(|error| error.fault("read the stream", stream))?;
    let subject = format!("{}.CONSUMER.MSG.NEXT.{stream}.{consumer}", nats.js_prefix());
    let result = pull(nats, (&subject, &client.new_inbox()), max_batch.min(BATCH), range, on_message).await;
    // If the deletion fails, the server removes the inactive consumer after a while.
    let _ = api.delete_consumer(stream, &consumer).await;
    result
}

/// Sends pull requests of `batch` messages to `subject`, until the range ends or anything irregular happens.
async fn pull(
    nats: &NatsOptions,
    (subject, inbox): (&str, &str),
    batch: u64,
    range: RangeInclusive<u64>,
    on_message: &mut OnMessage<'_>,
) -> Result<(), Fault> {
    let mut raw_connection: RawConnection = Box::pin(raw_connection::open(nats, &[])).await?;
    raw_connection.subscribe(inbox, RESPONSE_TIMEOUT).await?;
    let bytes = BATCH_BYTES + raw_connection.max_payload;
    let body = json!({ "batch": batch, "max_bytes": bytes, "expires": PULL_TIMEOUT.as_nanos() as u64 });
    let body = Bytes::from(body.to_string());
    let request = OutgoingMessage { subject, reply: (inbox, ""), payload: Some(&body), ..OutgoingMessage::default() };
    raw_connection.publish(&request);
    let (mut delivered, mut received_in_request) = (0, 0);
    loop {
        let next_step = raw_connection.consume(|message: &ConsumedMessage<'_>| {
            let Some(DeliveryMetadata { position, number, pending }) = DeliveryMetadata::parse(message.reply) else {
                // This is a status message, which ends the pull request. Newer servers also send one after a complete
                // batch; it arrives after the next request was sent, and is ignored.
                return match received_in_request {
                    0 if message.headers.starts_with(b"NATS/1.0 409 Batch Completed") => NextStep::Continue,
                    0 => NextStep::Stop,
                    _ => NextStep::Request,
                };
            };
            let sequence = position.sequence;
            (delivered, received_in_request) = (delivered + 1, received_in_request + 1);
            let stored_at = Some(Timestamp(position.stored_at));
            let ConsumedMessage { subject, headers, payload, .. } = *message;
            // A consumer without acknowledgements never redelivers, so stop if its delivery numbers show a lost
            // message.
            let is_taken = number == delivered
                && range.contains(&sequence)
                && on_message(&StreamMessage { sequence, stored_at, subject: Some(subject), headers, payload });
            if !is_taken || sequence == *range.end() || pending == 0 {
                NextStep::Stop
            } else if received_in_request == batch {
                NextStep::Request
            } else {
                NextStep::Continue
            }
        });
        match next_step? {
            Some(NextStep::Continue) => {}
            Some(NextStep::Request) => {
                received_in_request = 0;
                raw_connection.publish(&request);
            }
            Some(NextStep::Stop) => return Ok(()),
            None => match timeout(RESPONSE_TIMEOUT, raw_connection.receive()).await {
                Ok(received) => received?,
                Err(_) => return Ok(()),
            },
        }
    }
}

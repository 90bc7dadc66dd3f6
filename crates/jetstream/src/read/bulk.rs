//! A fast transport for many whole messages. Without it, `waljet verify` takes half as much CPU time again.
//!
//! A consumer without acknowledgements sends them over a [`Link`], which copies nothing. It decides nothing either: it
//! stops at the first doubt, and its caller continues with the [shared reader](waljet_stream::reader).

use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::Client;
use bytes::Bytes;
use serde_json::json;
use tokio::time::timeout;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_stream::{Part, Receipt, Selection};

use crate::connect::api::Api;
use crate::connect::link::{self, Consumed, Link, Outgoing};
use crate::options::NatsOptions;

/// The most messages and bytes of one request. Few messages keep the server's core free for publishers.
/// The server disconnects a client for which 64 MiB are waiting.
const BATCH: u64 = 256;
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// How long the server keeps a request for messages.
const EXPIRES: Duration = Duration::from_secs(5);
/// How long to wait for any answer.
const SILENCE: Duration = Duration::from_secs(10);

/// A message of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// Its sequence.
    pub sequence: u64,
    /// When it was stored, by the broker's clock.
    pub stored_at: Option<Timestamp>,
    /// Its subject, if it has one.
    pub subject: Option<&'a [u8]>,
    /// Its header block.
    pub headers: &'a [u8],
    /// Its payload.
    pub payload: &'a [u8],
}

/// Takes a message, and says whether more are wanted.
type Take<'a> = dyn FnMut(&StreamMessage<'_>) -> bool + 'a;

/// What to do after a delivery.
enum Then {
    Continue,
    Request,
    Stop,
}

/// Gives `take` the first messages of a range that are stored under the subjects of `filter`, without omitting one.
///
/// # Errors
///
/// Any fault of a request. Also without one, it may end before the range does.
pub async fn read_in_bulk(
    client: &Client,
    nats: &NatsOptions,
    (stream, filter): (&str, &str),
    range: RangeInclusive<u64>,
    take: &mut Take<'_>,
) -> Result<(), Fault> {
    let (api, filters) = (Api::on_client(client, nats, SILENCE), [filter.to_owned()]);
    let config = Selection { stream, filters: &filters, from: *range.start(), part: Part::Whole }.consumer();
    let created = api.create_consumer(stream, &config).await;
    let (consumer, most) = created.map_err(|error| error.fault("read the stream", stream))?;
    let subject = format!("{}.CONSUMER.MSG.NEXT.{stream}.{consumer}", nats.js_prefix());
    let result = pull(nats, (&subject, &client.new_inbox()), most.min(BATCH), range, take).await;
    // If this fails, the server removes it after a while.
    let _ = api.delete_consumer(stream, &consumer).await;
    result
}

async fn pull(
    nats: &NatsOptions,
    (subject, inbox): (&str, &str),
    batch: u64,
    range: RangeInclusive<u64>,
    take: &mut Take<'_>,
) -> Result<(), Fault> {
    let mut link: Link = Box::pin(link::open(nats, &[])).await?;
    link.subscribe(inbox, SILENCE).await?;
    let bytes = BATCH_BYTES + link.max_payload;
    let body = json!({ "batch": batch, "max_bytes": bytes, "expires": EXPIRES.as_nanos() as u64 });
    let body = Bytes::from(body.to_string());
    let request = Outgoing { subject, reply: (inbox, ""), payload: Some(&body), ..Outgoing::default() };
    link.publish(&request);
    let (mut delivered, mut of_request) = (0, 0);
    loop {
        let then = link.consume(|message: &Consumed<'_>| {
            let Some(Receipt { position, number, pending }) = Receipt::parse(message.reply) else {
                // A status ends the request. Newer servers send one even after a complete batch.
                return match of_request {
                    0 if message.headers.starts_with(b"NATS/1.0 409 Batch Completed") => Then::Continue,
                    0 => Then::Stop,
                    _ => Then::Request,
                };
            };
            let sequence = position.sequence;
            (delivered, of_request) = (delivered + 1, of_request + 1);
            let stored_at = Some(Timestamp(position.stored_at));
            let Consumed { subject, headers, payload, .. } = *message;
            // Such a consumer does not repeat a lost message, so each delivery must have the next number.
            let is_taken = number == delivered
                && range.contains(&sequence)
                && take(&StreamMessage { sequence, stored_at, subject: Some(subject), headers, payload });
            match of_request {
                _ if !is_taken || sequence == *range.end() || pending == 0 => Then::Stop,
                _ if of_request == batch => Then::Request,
                _ => Then::Continue,
            }
        });
        match then? {
            Some(Then::Continue) => {}
            Some(Then::Request) => {
                of_request = 0;
                link.publish(&request);
            }
            Some(Then::Stop) => return Ok(()),
            None => match timeout(SILENCE, link.receive()).await {
                Ok(received) => received?,
                Err(_) => return Ok(()),
            },
        }
    }
}

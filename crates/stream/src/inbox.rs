//! Sends pull requests to a JetStream consumer, and receives its responses.

use async_nats::{Client, HeaderMap, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;

use crate::{DeliveryMetadata, PackedHeaders, Refused};

/// A message from the relay has no more headers than this, unless its row adds many.
const USUAL_HEADERS: usize = 16;

/// A subscription for the responses to pull requests.
#[derive(Debug)]
pub(crate) struct Inbox {
    subject: String,
    responses: Subscriber,
}

/// What a consumer sends for a pull request.
pub(crate) enum PullResponse {
    /// A stored message.
    Message { metadata: DeliveryMetadata, subject: String, headers: PackedHeaders, payload: Bytes },
    /// The status code and the description with which the request ends.
    Status(u16, String),
}

impl Inbox {
    pub(crate) async fn open(client: &Client) -> Result<Self, Refused> {
        let subject = client.new_inbox();
        let responses = client.subscribe(subject.clone()).await.map_err(Refused::failed)?;
        Ok(Self { subject, responses })
    }

    /// Sends a request whose responses go to this inbox.
    pub(crate) async fn pull(&self, client: &Client, subject: String, body: Bytes) -> Result<(), Refused> {
        client.publish_with_reply(subject, self.subject.clone(), body).await.map_err(Refused::failed)
    }

    /// Returns `None` once the connection is closed. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Option<PullResponse> {
        let message = self.responses.next().await?;
        let Some(metadata) = message.reply.as_deref().and_then(|reply| DeliveryMetadata::parse(reply.as_bytes()))
        else {
            let code = message.status.map_or(0, |status| status.as_u16());
            return Some(PullResponse::Status(code, message.description.unwrap_or_default()));
        };
        let mut pairs = Vec::with_capacity(USUAL_HEADERS);
        for (name, values) in message.headers.iter().flat_map(HeaderMap::iter) {
            pairs.extend(values.iter().map(|value| (name, value)));
        }
        let (subject, headers) = (message.subject.as_str().to_owned(), PackedHeaders::new(&pairs));
        Some(PullResponse::Message { metadata, subject, headers, payload: message.payload })
    }
}

//! What the readers need from a NATS client.
//!
//! Services pass their own client to [`Requests::new`](crate::Requests::new), so its type is part of the public API.
//! The [`Connection`] trait lets that be a client of async-nats 0.51 as well as one of the current version.

use std::fmt::{self, Debug};
use std::pin::Pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};

use crate::{DeliveryMetadata, PackedHeaders, Refused, Silence};

/// The client type that a plain `Requests` stands for.
#[cfg(feature = "async-nats-0-51")]
pub(crate) type DefaultClient = async_nats_0_51::Client;
/// The client type that a plain `Requests` stands for.
#[cfg(not(feature = "async-nats-0-51"))]
pub(crate) type DefaultClient = async_nats::Client;

/// A message from the relay has no more headers than this, unless its row adds many.
const USUAL_HEADERS: usize = 16;

/// A connected NATS client.
pub trait Connection: Debug + Send + Sync + 'static {
    /// Sends a request, and returns the payload of the response.
    fn call<'a>(&'a self, subject: &'a str, body: Bytes) -> BoxFuture<'a, Result<Bytes, Refused>>;

    /// Subscribes to a new inbox.
    fn open_inbox(&self) -> BoxFuture<'_, Result<Inbox, Refused>>;

    /// Sends a request whose responses go to an inbox.
    fn pull(&self, subject: String, inbox: &Inbox, body: Bytes) -> BoxFuture<'_, Result<(), Refused>>;

    /// Returns how often the client has connected.
    fn connects(&self) -> u64;

    /// Returns `false` if a request would have to wait for a reconnect.
    fn is_connected(&self) -> bool;

    /// Describes the server that the client is connected to.
    fn server(&self) -> ServerFacts;
}

/// The parts of a server's `INFO` that the readers use.
#[derive(Debug)]
pub struct ServerFacts {
    pub(crate) has_jetstream: bool,
    pub(crate) domain: Option<String>,
    pub(crate) max_payload: usize,
}

/// A subscription for the responses to pull requests.
pub struct Inbox {
    subject: String,
    pub(crate) responses: Pin<Box<dyn Stream<Item = PullResponse> + Send + Sync>>,
}

impl Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Inbox").field(&self.subject).finish()
    }
}

/// What a consumer sends for a pull request.
pub(crate) enum PullResponse {
    /// A stored message.
    Message { metadata: DeliveryMetadata, subject: String, headers: PackedHeaders, payload: Bytes },
    /// The status code and the description with which the request ends.
    Status(u16, String),
}

macro_rules! impl_connection {
    ($library:ident) => {
        impl Connection for $library::Client {
            fn call<'a>(&'a self, subject: &'a str, body: Bytes) -> BoxFuture<'a, Result<Bytes, Refused>> {
                Box::pin(async move {
                    match self.request(subject.to_owned(), body).await {
                        Ok(response) => Ok(response.payload),
                        // The client may have a timeout of its own.
                        Err(error) if error.kind() == $library::RequestErrorKind::TimedOut => {
                            Err(Refused::failed(Silence(subject.to_owned())))
                        }
                        Err(error) => Err(Refused::failed(error)),
                    }
                })
            }

            fn open_inbox(&self) -> BoxFuture<'_, Result<Inbox, Refused>> {
                fn convert(message: $library::Message) -> PullResponse {
                    let Some(metadata) =
                        message.reply.as_deref().and_then(|reply| DeliveryMetadata::parse(reply.as_bytes()))
                    else {
                        let code = message.status.map_or(0, |status| status.as_u16());
                        return PullResponse::Status(code, message.description.unwrap_or_default());
                    };
                    let mut pairs = Vec::with_capacity(USUAL_HEADERS);
                    for (name, values) in message.headers.iter().flat_map($library::HeaderMap::iter) {
                        pairs.extend(values.iter().map(|value| (name, value)));
                    }
                    let (subject, headers) = (message.subject.as_str().to_owned(), PackedHeaders::new(&pairs));
                    PullResponse::Message { metadata, subject, headers, payload: message.payload }
                }
                Box::pin(async move {
                    let subject = self.new_inbox();
                    let subscriber = self.subscribe(subject.clone()).await.map_err(Refused::failed)?;
                    Ok(Inbox { subject, responses: Box::pin(subscriber.map(convert)) })
                })
            }

            fn pull(&self, subject: String, inbox: &Inbox, body: Bytes) -> BoxFuture<'_, Result<(), Refused>> {
                let reply = inbox.subject.clone();
                Box::pin(async move { self.publish_with_reply(subject, reply, body).await.map_err(Refused::failed) })
            }

            fn connects(&self) -> u64 {
                self.statistics().connects.load(Ordering::Relaxed)
            }

            fn is_connected(&self) -> bool {
                self.connection_state() == $library::connection::State::Connected
            }

            fn server(&self) -> ServerFacts {
                let info = self.server_info();
                ServerFacts { has_jetstream: info.jetstream, domain: info.domain, max_payload: info.max_payload }
            }
        }
    };
}

impl_connection!(async_nats);
#[cfg(feature = "async-nats-0-51")]
impl_connection!(async_nats_0_51);

//! A temporary stream for one run of `waljet test-consumer`.

use std::time::Duration;

use async_nats::jetstream;
use async_nats::{Client, HeaderMap, ServerAddr};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use waljet_fault::Fault;
use waljet_pipeline::OutboundMessage;

use crate::connect::api::{JetStreamApi, nanos};
use crate::connect::api_error::ApiError;
use crate::connect::client::{addresses, connect};
use crate::connect::credentials::Credentials;
use crate::connect::encryption;
use crate::connect::version::{Version, version};
use crate::error;
use crate::options::NatsOptions;
use crate::read::durable::ConsumerInfo;

/// How many messages may be unacknowledged at once while the events are published.
const MAX_UNACKED: usize = 500;
/// The first version with subject transforms.
const TRANSFORMS_SINCE: Version = (2, 10, 0);
/// The server's error codes if another stream has the same name or subjects.
const NAME_OR_SUBJECTS_TAKEN: [u64; 2] = [10058, 10065];
/// The hint if the server cannot be used for a test.
const USE_TEST_SERVER_HINT: &str = "set nats.url to a test server";

/// A stream that this process created, and removes again.
#[derive(Debug)]
pub struct TestStream {
    client: Client,
    api: JetStreamApi,
    name: String,
    /// The prefix with which messages are published. The stream removes it. Empty if no other stream has the subjects.
    prefix: String,
    /// `host:port` of the server.
    address: String,
    /// User and password for a URL, with the `@` after them.
    user: String,
}

/// The progress of all consumers of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerProgress {
    /// How many consumers there are.
    pub consumers: usize,
    /// Messages that are not delivered yet, or not acknowledged.
    pub open: u64,
    /// Whether any of them acknowledges messages.
    pub acknowledges: bool,
    /// Whether every consumer has `max_ack_pending` set to 1.
    pub one_at_a_time: bool,
    /// The time after which the server delivers an unacknowledged message again; the longest of all consumers.
    pub ack_wait: Duration,
}

impl TestStream {
    /// Creates a stream with this name and these subjects. If another stream already has the name or the subjects, the
    /// new stream gets a different name, and its messages still have the same subjects.
    pub async fn create(nats: &NatsOptions, name: &str, subjects: &[String]) -> Result<Self, Fault> {
        let client = connect(nats).await?;
        let servers = addresses(nats, &[])?;
        let server = servers.first().ok_or_else(|| Fault::new(error::OPTIONS, "nats.url names no server"))?;
        if client.server_info().tls_required || encryption::is_required(nats, &servers) || nats.tls.first {
            let what = format!("{} requires TLS, but the test has to inspect the consumer's traffic", nats.describe());
            return Err(Fault::new(error::OPTIONS, what).hint(USE_TEST_SERVER_HINT));
        }
        let api = JetStreamApi::on_client(&client, nats, nats.connect_timeout);
        let user = user(nats, &servers)?;
        let address = format!("{}:{}", server.host(), server.port());
        let stream = Self { client, api, name: name.to_owned(), prefix: String::new(), address, user };
        match stream.api.create_stream(name, &settings(name, subjects)).await {
            Ok(()) => Ok(stream),
            Err(ApiError::Broker { err_code, .. }) if NAME_OR_SUBJECTS_TAKEN.contains(&err_code) => {
                stream.create_with_unique_name().await
            }
            Err(error) => Err(error.fault("create the stream of the test", name)),
        }
    }

    /// Creates the stream under a unique name, with a subject transform that restores the original subjects.
    async fn create_with_unique_name(mut self) -> Result<Self, Fault> {
        let found = &self.client.server_info().version;
        if version(found).is_none_or(|version| version < TRANSFORMS_SINCE) {
            let what = format!(
                "stream {:?} or its subjects are in use, and a second stream for them needs nats-server 2.10, \
                 found {found}",
                self.name
            );
            return Err(Fault::new(error::SERVER_VERSION, what).hint(USE_TEST_SERVER_HINT));
        }
        self.name = format!("{}_TEST_{}", self.name, random());
        self.prefix = format!("waljet-test.{}.", self.name);
        let own = format!("{}>", self.prefix);
        let mut settings = settings(&self.name, std::slice::from_ref(&own));
        settings["subject_transform"] = json!({ "src": own, "dest": ">" });
        let created = self.api.create_stream(&self.name, &settings).await;
        created.map_err(|error| error.fault("create the stream of the test", &self.name))?;
        Ok(self)
    }

    /// Returns the stream's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns `host:port` of the server.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the URL of a local proxy on `port` that forwards to the server, with user and password or the token.
    #[must_use]
    pub fn url_at(&self, port: u16) -> String {
        format!("nats://{}127.0.0.1:{port}", self.user)
    }

    /// Stores messages, in order.
    pub async fn publish(&self, messages: &[OutboundMessage]) -> Result<(), Fault> {
        let failed = |cause: Box<dyn std::error::Error + Send + Sync>| {
            Fault::new(error::BROKER, format!("could not store an event in stream {:?}", self.name)).cause(cause)
        };
        let jetstream = jetstream::new(self.client.clone());
        for chunk in messages.chunks(MAX_UNACKED) {
            let mut acks = Vec::with_capacity(chunk.len());
            for message in chunk {
                let mut headers = HeaderMap::new();
                message.headers.iter().for_each(|(name, value)| headers.insert(name, value));
                let subject = format!("{}{}", self.prefix, message.subject.as_str());
                let sent = jetstream.publish_with_headers(subject, headers, message.payload.clone()).await;
                acks.push(sent.map_err(|error| failed(error.into()))?);
            }
            for ack in acks {
                ack.await.map_err(|error| failed(error.into()))?;
            }
        }
        Ok(())
    }

    /// Asks the server to deliver a message again at once. `subject` is that of its acknowledgement.
    pub async fn deliver_again(&self, subject: &str) -> Result<(), Fault> {
        let sent = self.client.publish(subject.to_owned(), "-NAK".into()).await;
        sent.map_err(|error| {
            Fault::new(error::DISCONNECTED, "could not ask for another delivery of a test event").cause(error)
        })
    }

    /// Reads the progress of the stream's consumers.
    pub async fn progress(&self) -> Result<ConsumerProgress, Fault> {
        let consumers = self.api.consumers(&self.name).await;
        let consumers = consumers.map_err(|error| error.fault("list the consumers", &self.name))?;
        let acknowledges = |consumer: &ConsumerInfo| !matches!(consumer.config.ack_policy.as_str(), "" | "none");
        Ok(ConsumerProgress {
            consumers: consumers.len(),
            open: consumers.iter().map(ConsumerInfo::waiting).sum(),
            acknowledges: consumers.iter().any(acknowledges),
            one_at_a_time: consumers.iter().all(|consumer| consumer.config.max_ack_pending == 1),
            ack_wait: consumers.iter().map(|consumer| nanos(consumer.config.ack_wait)).max().unwrap_or_default(),
        })
    }

    /// Deletes the stream, with its messages and consumers.
    pub async fn remove(self) -> Result<(), Fault> {
        self.api.delete_stream(&self.name).await.map_err(|error| error.fault("remove the stream", &self.name))
    }
}

/// Returns stream settings that are unique to this test. With identical settings, the server would report success for
/// another test's existing stream.
fn settings(name: &str, subjects: &[String]) -> serde_json::Value {
    let description = format!("made by waljet test-consumer, which removes it; test {}", random());
    json!({
        "name": name, "subjects": subjects, "description": description, "retention": "limits", "storage": "file",
    })
}

fn random() -> String {
    std::iter::repeat_with(fastrand::alphanumeric).take(8).collect()
}

/// Returns the user and password of this process for the consumer. A consumer that needs a key or a JWT has to know it
/// by itself.
fn user(nats: &NatsOptions, servers: &[ServerAddr]) -> Result<String, Fault> {
    let encoded = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    Ok(match Credentials::read(nats, servers)? {
        Credentials::UserPassword(user, password) => format!("{}:{}@", encoded(&user), encoded(&password)),
        Credentials::Token(token) => format!("{}@", encoded(&token)),
        Credentials::None | Credentials::NKey(_) | Credentials::Jwt { .. } => String::new(),
    })
}

//! [`Requests`], a minimal client for the JetStream API. It sends JSON requests, and reads single messages from a
//! stream's leader.
//!
//! The readers of this crate are built from a `Requests`, so it also carries their two optional sources in PostgreSQL.
//! The *journal* is the relay's record of the event at each sequence. The *archive* rebuilds the messages that the
//! built-in NATS server of `waljet serve` has evicted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::{Client, RequestErrorKind};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Code;

use crate::archive::SharedArchive;
use crate::response;
use crate::{Archive, Journal, Message, PackedHeaders, Refused, Selection, Silence, StreamPosition, headers};

/// There is no stream that can be read.
pub const STREAM: Code = Code::halt("consumer-stream");

/// How long a response may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Parses an RFC 3339 time into microseconds since 2000, PostgreSQL's epoch. Returns 0 for invalid text.
pub(crate) fn micros(time: &str) -> i64 {
    parse_commit_time(time).map_or(0, |time| time.0)
}

/// The JetStream API of one account.
#[derive(Clone, Debug)]
pub struct Requests {
    client: Client,
    pub(crate) prefix: String,
    pub(crate) journal: Option<Arc<dyn Journal>>,
    pub(crate) archive: Option<Arc<SharedArchive>>,
}

impl Requests {
    /// Wraps a connected client. The API prefix is usually `$JS.API`.
    #[must_use]
    pub fn new(client: Client, prefix: &str) -> Self {
        Self { client, prefix: prefix.trim_end_matches('.').to_owned(), journal: None, archive: None }
    }

    /// Lets its readers ask a journal why a sequence is empty.
    #[must_use]
    pub fn with_journal(self, journal: Option<Arc<dyn Journal>>) -> Self {
        Self { journal, ..self }
    }

    /// Lets readers of the archive's stream fall back to `archive` for messages that NATS has evicted.
    #[must_use]
    pub fn with_archive(self, archive: Option<Arc<dyn Archive>>) -> Self {
        Self { archive: archive.map(SharedArchive::new), ..self }
    }

    /// Returns the connection.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns how often the client has connected.
    pub(crate) fn connects(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    /// Returns whether responses may travel over a leaf node connection. A response larger than `max_payload` closes
    /// that connection for all services that share it.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        let server = self.client.server_info();
        let is_own_domain = server.domain.is_some_and(|domain| self.prefix == format!("$JS.{domain}.API"));
        // JetStream is elsewhere if this server has none, or if the prefix names another domain or account.
        !server.jetstream || (self.prefix != "$JS.API" && !is_own_domain)
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, request: &str, body: &Value) -> Result<T, Refused> {
        Ok(response::parse(&self.send_raw(request, body).await?)?)
    }

    async fn send_raw(&self, request: &str, body: &Value) -> Result<Bytes, Refused> {
        let subject = format!("{}.{request}", self.prefix);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        match timeout(TIMEOUT, self.client.request(subject.clone(), body.into())).await {
            Ok(Ok(response)) => Ok(response.payload),
            // The client may have a timeout of its own.
            Ok(Err(error)) if error.kind() != RequestErrorKind::TimedOut => Err(Refused::failed(error)),
            _ => Err(Refused::failed(Silence(subject))),
        }
    }

    /// Asks the stream's leader for the first message of a filter, at or after a sequence.
    async fn ask_leader(&self, stream: &str, filter: &str, sequence: u64) -> Result<Option<Message>, Refused> {
        let query = json!({ "seq": sequence, "next_by_subj": filter });
        let response = self.send_raw(&format!("STREAM.MSG.GET.{stream}"), &query).await?;
        let Some(found) = response::message(&response)? else { return Ok(None) };
        let (headers, payload) = (PackedHeaders::new(&headers::parse(&found.headers()?)), found.body()?.into());
        Ok(Some(Message::new(StreamPosition::new(found.seq, micros(&found.time)), found.subject, headers, payload)))
    }

    /// Reads the first message of a selection from the leader, never through a consumer. On a stream that removes
    /// consumed messages, even a temporary consumer would affect which messages are kept.
    pub(crate) async fn first_of_leader(&self, selection: Selection<'_>) -> Result<Option<Message>, Refused> {
        self.earliest(selection, false).await
    }

    /// Looks up each filter on its own, and returns the earliest result. With `try_consumer`, the leader is only asked
    /// about the filters for which a consumer finds nothing.
    pub(crate) async fn earliest(
        &self,
        selection: Selection<'_>,
        try_consumer: bool,
    ) -> Result<Option<Message>, Refused> {
        let mut found = Vec::new();
        // The filters are queried one after another. After filter A has found nothing, the stream may store a message
        // for A and then one for B. The query for B would then return the later message. A second pass over all filters
        // but the last finds the earlier one.
        let second_pass = selection.filters.split_last().map_or(&[][..], |(_, earlier)| earlier);
        for (index, filter) in selection.filters.iter().chain(second_pass).enumerate() {
            // If the first pass found nothing, no earlier message can have been overtaken, so skip the second pass.
            if index == selection.filters.len() && found.is_empty() {
                break;
            }
            let single = Selection { filters: std::slice::from_ref(filter), ..selection };
            if try_consumer && let Some(message) = Box::pin(self.peek_single(single)).await? {
                found.push(message);
            } else {
                found.extend(self.ask_leader(selection.stream, filter, selection.from.max(1)).await?);
            }
        }
        Ok(found.into_iter().min_by_key(|message| message.position.sequence))
    }
}

//! A minimal client for the JetStream API, which sends and parses plain JSON.
//!
//! async-nats parses replies into types that servers before 2.10 do not fill completely. So the few necessary fields
//! are parsed here, each with a default.
//!
//! Responses are parsed by `waljet-stream`. Requests are not sent through that crate's [`Requests`], because the relay
//! also needs a configurable timeout, an error code for each kind of failure, and the server's reports of permission
//! violations.

pub(crate) mod consumers;

use std::sync::Arc;
use std::time::Duration;

use async_nats::header::{NATS_EXPECTED_LAST_SEQUENCE, NATS_EXPECTED_STREAM};
use async_nats::{Client, HeaderMap, Request, Subscriber};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use waljet_event::SubjectSpace;
use waljet_fault::Fault;
pub(crate) use waljet_stream::info::{ClusterInfo, StreamConfig, StreamInfo};
use waljet_stream::response::{self, EncodedMessage, NO_STREAM, parse};
use waljet_stream::{Part, Requests, Selection};

use crate::connect::api_error::{ApiError, request_fault, timeout_fault};
use crate::connect::client::{ApiConnection, ConnectionEvents, ConnectionOrigin, Reconnect};
use crate::connect::stored::{MessageHead, StoredHeaders, is_marker};
use crate::connect::version::{METADATA_SINCE, version};
use crate::options::NatsOptions;
use crate::{error, subject};

/// Converts a duration in nanoseconds, as the JetStream API reports it. A negative value becomes zero.
pub(crate) fn nanos(value: i64) -> Duration {
    Duration::from_nanos(u64::try_from(value).unwrap_or(0))
}

/// The JetStream API of one account.
#[derive(Clone, Debug)]
pub(crate) struct JetStreamApi {
    client: Client,
    /// Disconnects and permission violations, which end a request early. `None` on a client that others opened.
    events: Option<watch::Receiver<ConnectionEvents>>,
    /// The options and discovered servers for opening another connection. `None` if this client opens none.
    origin: Option<Arc<ConnectionOrigin>>,
    /// The subject prefix of the API, such as `$JS.API`.
    prefix: String,
    timeout: Duration,
}

impl JetStreamApi {
    /// Creates an API client that also watches the connection for disconnects and permission violations.
    pub(crate) fn new(connection: &ApiConnection, nats: &NatsOptions, timeout: Duration) -> Self {
        let ApiConnection { client, events, origin } = connection;
        Self { events: Some(events.clone()), origin: Some(origin.clone()), ..Self::on_client(client, nats, timeout) }
    }

    /// Creates the API on an existing client.
    pub(crate) fn on_client(client: &Client, nats: &NatsOptions, timeout: Duration) -> Self {
        Self { client: client.clone(), events: None, origin: None, prefix: nats.js_prefix(), timeout }
    }

    /// Returns a handle with which the readers of `waljet-stream` use this connection.
    pub(crate) fn requests(&self) -> Requests {
        Requests::new(self.client.clone(), &self.prefix)
    }

    /// Like [`requests`](Self::requests), but on a new connection if the server allows one. Use it to read through a
    /// consumer: async-nats disconnects when it receives a header that is not UTF-8, and the sink must not lose its
    /// connection that way.
    pub(crate) async fn requests_on_new_connection(&self) -> Requests {
        self.on_new_connection().await.requests()
    }

    /// Returns whether a response that contains a whole message of this stream could exceed `max_payload` on a leaf
    /// node connection, which would close that connection. A stream smaller than half of the limit is safe.
    pub(crate) fn may_close_leaf_connection(&self, info: &StreamInfo) -> bool {
        self.requests().is_remote() && info.state.bytes >= self.client.server_info().max_payload as u64 / 2
    }

    /// Reads the headers of the first message at or after `from` through a consumer, if fetching the whole message from
    /// the leader could close a leaf node connection. `None` means that no consumer was used or it found nothing, so
    /// the caller must ask the leader.
    async fn peek(&self, stream: &str, filter: &str, from: u64) -> Option<MessageHead> {
        if !self.requests().is_remote() {
            return None;
        }
        // On a work-queue or interest stream, a temporary consumer would affect which messages are retained.
        let info = self.stream_info(stream).await.ok()?;
        if info.removes_consumed() || !self.may_close_leaf_connection(&info) {
            return None;
        }
        let (filters, requests) = ([filter.to_owned()], self.requests_on_new_connection().await);
        let found = Box::pin(requests.peek(Selection { stream, filters: &filters, from, part: Part::Headers })).await;
        found.ok().flatten().map(MessageHead::from)
    }

    /// Reads the message with a sequence, without its body.
    pub(crate) async fn head(&self, stream: &str, sequence: u64) -> Result<Option<MessageHead>, ApiError> {
        if let Some(found) = Box::pin(self.peek(stream, ">", sequence)).await.filter(|found| found.seq == sequence) {
            return Ok(Some(found));
        }
        self.get_head(stream, &json!({ "seq": sequence })).await
    }

    /// Reads the first message with a subject of `filter` and at least this sequence, without its body.
    pub(crate) async fn next_head(
        &self,
        stream: &str,
        filter: &str,
        sequence: u64,
    ) -> Result<Option<MessageHead>, ApiError> {
        match Box::pin(self.peek(stream, filter, sequence)).await {
            Some(found) => Ok(Some(found)),
            None => self.get_head(stream, &json!({ "seq": sequence, "next_by_subj": filter })).await,
        }
    }

    /// Reads the stream's information from its leader.
    pub(crate) async fn stream_info(&self, stream: &str) -> Result<StreamInfo, ApiError> {
        self.request(&format!("STREAM.INFO.{stream}"), Bytes::new()).await
    }

    /// Like [`stream_info`](Self::stream_info), but converts the error into a [`Fault`].
    pub(crate) async fn state(&self, stream: &str) -> Result<StreamInfo, Fault> {
        self.stream_info(stream).await.map_err(|error| error.fault("read the state of the stream", stream))
    }

    /// Like [`state`](Self::state), but also returns the complete stream configuration as JSON.
    pub(crate) async fn state_and_settings(&self, stream: &str) -> Result<(StreamInfo, Value), Fault> {
        let read = async {
            let response = self.request_raw(&format!("STREAM.INFO.{stream}"), Bytes::new()).await?;
            Ok((parse(&response)?, parse::<Value>(&response)?.get_mut("config").map(Value::take).unwrap_or_default()))
        };
        read.await.map_err(|error: ApiError| error.fault("read the state of the stream", stream))
    }

    /// Like [`stream_info`](Self::stream_info), but returns `None` if the stream does not exist. `what` names the
    /// operation in error messages.
    pub(crate) async fn find_stream(&self, what: &str, stream: &str) -> Result<Option<StreamInfo>, Fault> {
        match self.stream_info(stream).await {
            Err(ApiError::Broker { err_code: NO_STREAM, .. }) => Ok(None),
            found => found.map(Some).map_err(|error| error.fault(what, stream)),
        }
    }

    /// Sends a `STREAM.INFO` request padded to `size` bytes, to probe whether messages of that size reach the stream.
    pub(crate) async fn probe_with_size(&self, stream: &str, size: usize) -> Result<(), ApiError> {
        self.command(&format!("STREAM.INFO.{stream}"), vec![b' '; size].into()).await
    }

    /// Creates a stream.
    pub(crate) async fn create_stream(&self, stream: &str, settings: &Value) -> Result<(), ApiError> {
        self.command(&format!("STREAM.CREATE.{stream}"), settings.to_string().into()).await
    }

    /// Removes a stream.
    pub(crate) async fn delete_stream(&self, stream: &str) -> Result<(), ApiError> {
        self.command(&format!("STREAM.DELETE.{stream}"), Bytes::new()).await
    }

    /// Removes all messages that match `filter`, or only those up to and including the sequence `up_to`.
    pub(crate) async fn purge(&self, stream: &str, filter: &str, up_to: Option<u64>) -> Result<(), ApiError> {
        let query = json!({ "filter": filter, "seq": up_to.map_or(0, |last| last + 1) });
        self.command(&format!("STREAM.PURGE.{stream}"), query.to_string().into()).await
    }

    /// Removes one message.
    pub(crate) async fn delete_message(&self, stream: &str, sequence: u64) -> Result<(), ApiError> {
        let query = json!({ "seq": sequence, "no_erase": true });
        self.command(&format!("STREAM.MSG.DELETE.{stream}"), query.to_string().into()).await
    }

    /// Publishes an empty placeholder (a filler) that uses up `sequence`. NATS rejects it if it would get another
    /// sequence.
    pub(crate) async fn publish_filler(&self, stream: &str, subject: &str, sequence: u64) -> Result<(), ApiError> {
        let mut headers = HeaderMap::new();
        headers.insert(waljet_event::headers::FILLER, "true");
        headers.insert(NATS_EXPECTED_STREAM, stream);
        headers.insert(NATS_EXPECTED_LAST_SEQUENCE, (sequence - 1).to_string());
        self.publish::<Value>(subject, headers, Bytes::new()).await.map(drop)
    }

    /// Publishes the message at `sequence` once more, and returns its new sequence. `None` if NATS has not stored it.
    pub(crate) async fn publish_again(&self, stream: &str, sequence: u64) -> Result<Option<u64>, ApiError> {
        #[derive(Deserialize)]
        struct Ack {
            seq: u64,
            #[serde(default)]
            duplicate: bool,
        }
        let Some(message) = self.get(stream, &json!({ "seq": sequence })).await? else { return Ok(None) };
        // NATS remembers an id for the duplicate window, even if its message is deleted. To the server, a tab before the
        // value makes it another id, while clients skip the tab like any whitespace after a header's colon.
        for indent in ["", "\t"] {
            let mut headers = HeaderMap::new();
            for (name, value) in waljet_stream::headers::parse(&message.headers()?) {
                if name == waljet_event::headers::MSG_ID {
                    headers.append(name, format!("{indent}{value}"));
                } else if !name.starts_with("Nats-Expected-") && !name.starts_with("Nats-Batch-") {
                    headers.append(name, value);
                }
            }
            let ack: Ack = self.publish(&message.subject, headers, message.body()?.into()).await?;
            if !ack.duplicate {
                return Ok(Some(ack.seq));
            }
        }
        Ok(None)
    }

    async fn publish<T: DeserializeOwned>(
        &self,
        subject: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<T, ApiError> {
        let request = Request::new().headers(headers).payload(body).timeout(Some(self.timeout));
        let response = self.client.send_request(subject.to_owned(), request).await.map_err(|error| {
            ApiError::Other(Fault::new(error::DISCONNECTED, format!("no response on {subject:?}")).cause(error))
        })?;
        Ok(parse(&response.payload)?)
    }

    /// Changes some settings of a stream.
    pub(crate) async fn edit(&self, stream: &str, change: impl FnOnce(&mut Value)) -> Result<(), ApiError> {
        let mut info: Value = self.request(&format!("STREAM.INFO.{stream}"), Bytes::new()).await?;
        change(&mut info["config"]);
        self.command(&format!("STREAM.UPDATE.{stream}"), info["config"].to_string().into()).await
    }

    /// Returns the `INFO` of the connected server. The server id changes with every restart.
    pub(crate) fn server(&self) -> async_nats::ServerInfo {
        self.client.server_info()
    }

    /// Returns a client on a new connection, or on the current one if connecting fails. Use it for requests that may be
    /// denied: the sink treats any permission violation on its own connection as a publishing failure.
    pub(crate) async fn on_new_connection(&self) -> Self {
        let Some(ConnectionOrigin { options, advertised }) = self.origin.as_deref() else { return self.clone() };
        let opened = ApiConnection::open(options, advertised, Reconnect::Once).await;
        opened.map_or_else(|_| self.clone(), |connection| Self::new(&connection, options, self.timeout))
    }

    /// Like [`on_new_connection`](Self::on_new_connection), for a caller that keeps the new connection. The returned
    /// client never opens another one.
    pub(crate) async fn dedicated(&self) -> Self {
        Self { origin: None, ..self.on_new_connection().await }
    }

    /// Returns whether the server's streams have `metadata`.
    pub(crate) fn has_metadata(&self) -> bool {
        version(&self.client.server_info().version).is_some_and(|version| version >= METADATA_SINCE)
    }

    /// Returns the streams that store subjects of `filter`.
    pub(crate) async fn streams_on(&self, filter: &str) -> Result<Vec<String>, ApiError> {
        #[derive(Deserialize)]
        struct StreamNamesPage {
            #[serde(default)]
            total: usize,
            streams: Option<Vec<String>>,
        }
        let mut names = Vec::new();
        loop {
            let body = json!({ "subject": filter, "offset": names.len() }).to_string();
            let StreamNamesPage { total, streams } = self.request("STREAM.NAMES", body.into()).await?;
            let page = streams.unwrap_or_default();
            let is_last = page.is_empty();
            names.extend(page);
            if is_last || names.len() >= total {
                return Ok(names);
            }
        }
    }

    /// Returns the names of the streams that store any subject of `space`.
    pub(crate) async fn streams_in(&self, space: &SubjectSpace) -> Result<Vec<String>, ApiError> {
        let mut names = Vec::new();
        for filter in space.filters() {
            names.extend(self.streams_on(filter).await?);
        }
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Returns the names of the account's streams.
    pub(crate) async fn streams(&self) -> Result<Vec<String>, ApiError> {
        self.streams_on("").await
    }

    /// Reads the account's information. This fails if the account has no JetStream.
    pub(crate) async fn account(&self) -> Result<(), ApiError> {
        self.command("INFO", Bytes::new()).await
    }

    /// Reads the event headers of the message at `sequence`. A delete marker, which the server writes for a removed
    /// message, is flagged as `unreadable`, so that it is not taken for another publisher's message.
    pub(crate) async fn message(&self, stream: &str, sequence: u64) -> Result<Option<StoredHeaders>, ApiError> {
        let Some(found) = self.head(stream, sequence).await? else { return Ok(None) };
        let stored = found.stored_headers();
        Ok(Some(StoredHeaders { unreadable: stored.unreadable || is_marker(&found.headers), ..stored }))
    }

    /// Reads the message at exactly `sequence` from the stream's leader; `None` unless its subject matches a filter.
    pub(crate) async fn message_below(
        &self,
        stream: &str,
        filters: &[String],
        sequence: u64,
    ) -> Result<Option<MessageHead>, ApiError> {
        let found = self.get_head(stream, &json!({ "seq": sequence })).await?;
        let matches_filter = |found: &MessageHead| filters.iter().any(|filter| subject::covers(filter, &found.subject));
        Ok(found.filter(matches_filter))
    }

    /// Reads the last message that matches `filter`, from the stream's leader.
    ///
    /// This is not a direct get, because any replica may serve that, even if it lacks the latest messages. The response
    /// has the whole message: see [`may_close_leaf_connection`](Self::may_close_leaf_connection).
    pub(crate) async fn last_message(&self, stream: &str, filter: &str) -> Result<Option<StoredHeaders>, ApiError> {
        Ok(self.get_head(stream, &json!({ "last_by_subj": filter })).await?.as_ref().map(MessageHead::stored_headers))
    }

    /// Reads the sequence and the body of the last message on `subject`, from the stream's leader.
    pub(crate) async fn last_value(&self, stream: &str, subject: &str) -> Result<Option<(u64, Vec<u8>)>, ApiError> {
        let found = self.get(stream, &json!({ "last_by_subj": subject })).await?;
        found.map(|found| Ok((found.seq, found.body()?))).transpose()
    }

    /// Reads the sequence, subject and body of the first message that matches `filter`, at or after a sequence, from
    /// the stream's leader.
    pub(crate) async fn next_value(
        &self,
        stream: &str,
        filter: &str,
        sequence: u64,
    ) -> Result<Option<(u64, String, Vec<u8>)>, ApiError> {
        let found = self.get(stream, &json!({ "seq": sequence, "next_by_subj": filter })).await?;
        let Some(found) = found else { return Ok(None) };
        let body = found.body()?;
        Ok(Some((found.seq, found.subject, body)))
    }

    /// Like [`get`](Self::get), but discards the body.
    async fn get_head(&self, stream: &str, query: &Value) -> Result<Option<MessageHead>, ApiError> {
        Ok(self.get(stream, query).await?.map(MessageHead::from))
    }

    /// Reads the whole message that a query selects, from the stream's leader.
    pub(crate) async fn get(&self, stream: &str, query: &Value) -> Result<Option<EncodedMessage>, ApiError> {
        Ok(response::message(&self.request_raw(&format!("STREAM.MSG.GET.{stream}"), query.to_string().into()).await?)?)
    }

    /// Reads the sequences between the stream's first and last one that were removed.
    pub(crate) async fn removed(&self, stream: &str) -> Result<Vec<u64>, ApiError> {
        let body = json!({ "deleted_details": true }).to_string();
        let info: StreamInfo = self.request(&format!("STREAM.INFO.{stream}"), body.into()).await?;
        Ok(info.state.deleted.unwrap_or_default())
    }

    /// Creates an ephemeral consumer. Returns its name, and the maximum batch size of a pull request.
    pub(crate) async fn create_consumer(&self, stream: &str, config: &Value) -> Result<(String, u64), ApiError> {
        #[derive(Deserialize)]
        struct Created {
            name: String,
            #[serde(default)]
            config: Value,
        }
        let body = json!({ "stream_name": stream, "config": config });
        let created: Created = self.request(&format!("CONSUMER.CREATE.{stream}"), body.to_string().into()).await?;
        let max_batch = created.config["max_batch"].as_u64().filter(|max_batch| *max_batch > 0);
        Ok((created.name, max_batch.unwrap_or(u64::MAX)))
    }

    /// Reads a consumer's information.
    pub(crate) async fn consumer_info<T: DeserializeOwned>(&self, stream: &str, name: &str) -> Result<T, ApiError> {
        self.request(&format!("CONSUMER.INFO.{stream}.{name}"), Bytes::new()).await
    }

    /// Creates a durable consumer.
    pub(crate) async fn create_durable(&self, stream: &str, name: &str, config: &Value) -> Result<(), ApiError> {
        let body = json!({ "stream_name": stream, "config": config }).to_string();
        self.command(&format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"), body.into()).await
    }

    /// Declares a durable or named consumer. With the action `create`, it does not change an existing one.
    pub(crate) async fn declare(&self, stream: &str, name: &str, config: &Value, action: &str) -> Result<(), ApiError> {
        let body = json!({ "stream_name": stream, "config": config, "action": action }).to_string();
        let subject = match config.get("durable_name") {
            Some(_) => format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"),
            // The name is in the settings. Unlike the subject that includes it, this one needs no further permission.
            None => format!("CONSUMER.CREATE.{stream}"),
        };
        self.command(&subject, body.into()).await
    }

    /// Resets a consumer's delivery state, so that it resumes at `sequence`.
    pub(crate) async fn reset_consumer(&self, stream: &str, name: &str, sequence: u64) -> Result<(), ApiError> {
        let body = json!({ "seq": sequence }).to_string();
        self.command(&format!("CONSUMER.RESET.{stream}.{name}"), body.into()).await
    }

    /// Waits for a consumer's messages as a client would, until the subscription ends. `config` are its settings.
    pub(crate) async fn listen(&self, stream: &str, name: &str, config: &Value) -> Result<Subscriber, ApiError> {
        let listen = async {
            let Some(subject) = config["deliver_subject"].as_str().map(str::to_owned) else {
                let (inbox, next) =
                    (self.client.new_inbox(), format!("{}.CONSUMER.MSG.NEXT.{stream}.{name}", self.prefix));
                let subscriber = self.client.subscribe(inbox.clone()).await?;
                let pull = json!({ "batch": 1, "group": config["priority_groups"][0] });
                self.client.publish_with_reply(next, inbox, pull.to_string().into()).await?;
                return Ok(subscriber);
            };
            Ok::<_, async_nats::Error>(match config["deliver_group"].as_str() {
                Some(group) => self.client.queue_subscribe(subject, group.to_owned()).await?,
                None => self.client.subscribe(subject).await?,
            })
        };
        let failed = |cause| Fault::new(error::DISCONNECTED, format!("could not subscribe to {name:?}: {cause}"));
        listen.await.map_err(|cause| ApiError::Other(failed(cause)))
    }

    /// Deletes a consumer.
    pub(crate) async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<(), ApiError> {
        self.command(&format!("CONSUMER.DELETE.{stream}.{consumer}"), Bytes::new()).await
    }

    async fn request<T: DeserializeOwned>(&self, subject: &str, body: Bytes) -> Result<T, ApiError> {
        Ok(parse(&self.request_raw(subject, body).await?)?)
    }

    /// Sends a request and checks only that the response is not an error.
    async fn command(&self, subject: &str, body: Bytes) -> Result<(), ApiError> {
        self.request::<Value>(subject, body).await.map(drop)
    }

    /// Sends a request, and waits for the response, the timeout, or a permission violation.
    fn request_raw<'a>(&'a self, request: &'a str, body: Bytes) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        Box::pin(async move {
            let subject = format!("{}.{request}", self.prefix);
            let response = tokio::time::timeout(self.timeout, self.client.request(subject.clone(), body));
            let refused = wait_for_violation(self.events.clone(), request);
            let result = tokio::select! {
                biased;
                // If both are ready, the response takes precedence over the violation.
                result = response => result,
                fault = refused => return Err(ApiError::Other(fault)),
            };
            let fault = match result {
                Ok(Ok(message)) => return Ok(message.payload),
                Ok(Err(error)) => request_fault(error, &subject, self.timeout),
                Err(_) => timeout_fault(&subject, self.timeout),
            };
            Err(ApiError::Other(fault))
        })
    }
}

/// Waits until the server reports a permission violation for `request` or for the reply inbox, or until the connection
/// is lost.
async fn wait_for_violation(events: Option<watch::Receiver<ConnectionEvents>>, request: &str) -> Fault {
    let Some(mut events) = events else { return std::future::pending().await };
    loop {
        {
            let current_events = events.borrow_and_update();
            if current_events.lost {
                return Fault::new(error::DISCONNECTED, "the connection to the server was lost");
            }
            match &current_events.violation {
                // The user may not subscribe to the reply inbox, so no response can arrive.
                Some(violation) if violation.permission == "subscribe" => {
                    return violation.fault(&inbox_filter(&violation.subject));
                }
                // Compare only the end of the subject: within a JetStream domain, the server reports it without the
                // domain. The permission must be granted for the subject as reported.
                Some(violation) if violation.subject.ends_with(request) => return violation.fault(&violation.subject),
                _ => {}
            }
        }
        if events.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Returns the wildcard subject that the user needs permission to subscribe to, given one concrete inbox.
pub(crate) fn inbox_filter(inbox: &str) -> String {
    match inbox.split_once('.') {
        Some((prefix, _)) => format!("{prefix}.>"),
        None => inbox.to_owned(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "a test may stop at the first surprise")]
mod tests {
    use super::*;

    #[test]
    fn an_error_answer_is_distinguished_from_a_reply() {
        let response = br#"{"type":"x","error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        match parse::<StreamInfo>(response).map_err(ApiError::from) {
            Err(ApiError::Broker { err_code: 10059, description }) => assert_eq!(description, "stream not found"),
            other => panic!("{other:?}"),
        }
        assert!(matches!(
            parse::<Value>(response).map_err(ApiError::from),
            Err(ApiError::Broker { err_code: 10059, .. })
        ));
        assert!(matches!(parse::<StreamInfo>(b"{}").map_err(ApiError::from), Err(ApiError::Other(_))));
    }

    #[test]
    fn an_answer_of_an_old_server_can_be_parsed() {
        let response = br#"{"config":{"name":"S","subjects":["a.>"],"retention":"limits","num_replicas":1,
            "max_consumers":-1,"duplicate_window":120000000000},"created":"2026-01-01T00:00:00Z","state":{"last_seq":7}}"#;
        let info: StreamInfo = parse(response).unwrap();
        assert_eq!((info.state.last_seq, info.config.subjects.len()), (7, 1));
        assert!(info.cluster.is_none() && !info.config.sealed);
    }
}

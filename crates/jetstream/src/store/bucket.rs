//! A minimal client for a JetStream key-value bucket, which is a stream with one subject per key.
//!
//! It is accessed with plain API requests, because the client's own functions for buckets cannot parse the responses of
//! servers before 2.10.

use std::time::Duration;

use async_nats::{Client, HeaderMap, Request};
use bytes::Bytes;
use serde_json::json;
use tokio::sync::Mutex;
use waljet_fault::Fault;
use waljet_stream::response::NO_STREAM;
use waljet_stream::{Cursor, Part, Refused, Selection};

use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::options::{NatsOptions, StreamOptions};
use crate::publish::limits;
use crate::setup::provision::{InitOutcome, InitResult, create_replicated};
use crate::{error, read};

/// How long a write waits for its acknowledgement.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of values in one request.
const BATCH: u64 = 256;

/// A bucket, and the connection to it.
#[derive(Debug)]
pub(crate) struct Bucket {
    nats: NatsOptions,
    name: &'static str,
    /// Creates the fault for a bucket that does not exist.
    missing: fn() -> Fault,
    client: Mutex<Option<Client>>,
    /// The server's `max_payload` for this user, cached on first use.
    max_size: Mutex<Option<usize>>,
}

/// A key's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BucketEntry {
    /// The whole key.
    pub(crate) key: String,
    /// The sequence of its last change.
    pub(crate) sequence: u64,
    /// The value; empty if the key was deleted.
    pub(crate) value: Bytes,
}

impl Bucket {
    pub(crate) fn new(nats: NatsOptions, name: &'static str, missing: fn() -> Fault) -> Self {
        Self { nats, name, missing, client: Mutex::new(None), max_size: Mutex::new(None) }
    }

    /// Returns the name of the bucket's stream.
    pub(crate) fn stream(&self) -> String {
        format!("KV_{}", self.name)
    }

    fn subject(&self, key: &str) -> String {
        format!("$KV.{}.{key}", self.name)
    }

    /// Creates the bucket if it does not exist.
    pub(crate) async fn init(&self, options: &StreamOptions) -> Result<InitResult, Fault> {
        let api = self.api().await?.1;
        let (what, stream) = (format!("bucket {:?}", self.name), self.stream());
        let settings = json!({
            "name": stream,
            "subjects": [self.subject(">")],
            "storage": "file",
            "discard": "new",
            "max_msgs_per_subject": 1,
            "num_replicas": options.replicas.unwrap_or(1),
            "allow_rollup_hdrs": true,
            "deny_delete": true,
            "allow_direct": true,
        });
        if api.find_stream("read the bucket", &stream).await?.is_some() {
            return Ok(InitResult { what, outcome: InitOutcome::Existed, warning: None });
        }
        let created = create_replicated(&api, &stream, &settings, options.replicas.is_none()).await;
        created.map_err(|error| error.fault("create the bucket", &stream))?;
        Ok(InitResult { what, outcome: InitOutcome::Created, warning: None })
    }

    /// Returns the client and its API, and connects first if necessary.
    async fn api(&self) -> Result<(Client, JetStreamApi), Fault> {
        let mut client = self.client.lock().await;
        let client = match &*client {
            Some(client) => client.clone(),
            None => client.insert(crate::connect::client::connect(&self.nats).await?).clone(),
        };
        let api = JetStreamApi::on_client(&client, &self.nats, self.nats.connect_timeout);
        Ok((client, api))
    }

    /// Returns the maximum size of a value, with space for headers.
    pub(crate) async fn max_value_size(&self) -> Result<usize, Fault> {
        let mut max_size = self.max_size.lock().await;
        let max_size = match *max_size {
            Some(max_size) => max_size,
            None => *max_size.insert(limits::max_payload(&self.nats).await?),
        };
        Ok(max_size / 2)
    }

    /// Returns `result`, and drops the connection if it is an error, so that the next request uses current credentials.
    pub(crate) async fn disconnect_on_error<T>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        if result.is_err() {
            *self.client.lock().await = None;
            *self.max_size.lock().await = None;
        }
        result
    }

    /// Reads a key with its sequence, from the leader; `None` if it never existed, or was purged.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<BucketEntry>, Fault> {
        let stream = self.stream();
        match self.api().await?.1.last_value(&stream, &self.subject(key)).await {
            Ok(found) => {
                Ok(found.map(|(sequence, value)| BucketEntry { key: key.to_owned(), sequence, value: value.into() }))
            }
            Err(ApiError::Broker { err_code: NO_STREAM, .. }) => Err((self.missing)()),
            Err(error) => Err(error.fault("read the bucket", &stream)),
        }
    }

    /// Compare-and-swap: writes a key if its revision is `expected`, which is 0 for a new key. Returns `false` on a
    /// mismatch. With `None`, the write is unconditional.
    pub(crate) async fn put(&self, key: &str, expected: Option<u64>, value: Bytes) -> Result<bool, Fault> {
        Ok(self.replace(key, expected, value).await?.is_some())
    }

    /// Like [`put`](Self::put), but returns the sequence of the change.
    pub(crate) async fn replace(&self, key: &str, expected: Option<u64>, value: Bytes) -> Result<Option<u64>, Fault> {
        let mut headers = HeaderMap::new();
        if let Some(expected) = expected {
            headers.insert("Nats-Expected-Last-Subject-Sequence", expected.to_string().as_str());
        }
        self.write(key, headers, value).await
    }

    /// Writes a new key, provided that the bucket's last sequence is still `last`. Returns the sequence of the write,
    /// or `None` if the key exists or anything was written since.
    pub(crate) async fn append(&self, key: &str, last: u64, value: Bytes) -> Result<Option<u64>, Fault> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Expected-Last-Subject-Sequence", "0");
        headers.insert("Nats-Expected-Last-Sequence", last.to_string().as_str());
        self.write(key, headers, value).await
    }

    /// Returns the sequence of the change, or `None` if the expected sequence was wrong.
    async fn write(&self, key: &str, headers: HeaderMap, value: Bytes) -> Result<Option<u64>, Fault> {
        let client = self.api().await?.0;
        let (subject, stream) = (self.subject(key), self.stream());
        let request = Request::new().payload(value).headers(headers).timeout(Some(WRITE_TIMEOUT));
        let failed = |cause: Box<dyn std::error::Error + Send + Sync>| {
            Fault::new(error::TIMEOUT, format!("could not write to the bucket {:?}", self.name))
                .cause(cause)
                .hint(format!("check that the user may publish to {subject:?}"))
        };
        let response = client.send_request(subject.clone(), request).await.map_err(|cause| failed(cause.into()))?;
        let response: serde_json::Value =
            serde_json::from_slice(&response.payload).map_err(|cause| failed(cause.into()))?;
        match response["error"]["err_code"].as_u64() {
            // The expected sequence was wrong. In a cluster, it may also mean that another write was still in progress.
            Some(10070 | 10071 | 10164) => Ok(None),
            Some(code) => {
                let description = response["error"]["description"].as_str().unwrap_or_default();
                Err(error::broker_fault(code, description, "write to the bucket", &stream))
            }
            None => Ok(Some(response["seq"].as_u64().unwrap_or_default())),
        }
    }

    /// Removes all keys of a filter completely, unless they were changed after the sequence `up_to`.
    pub(crate) async fn purge(&self, filter: &str, up_to: Option<u64>) -> Result<(), Fault> {
        let stream = self.stream();
        let purged = self.api().await?.1.purge(&stream, &self.subject(filter), up_to).await;
        purged.map_err(|error| error.fault("remove old keys of the bucket", &stream))
    }

    /// Reads all keys of a filter in the order of their last changes. A key that is changed meanwhile may come twice.
    pub(crate) async fn each(&self, filter: &str, each: &mut (dyn FnMut(BucketEntry) + Send)) -> Result<(), Fault> {
        let (api, stream, subject) = (self.api().await?.1, self.stream(), self.subject(filter));
        let failed = |error: ApiError| error.fault("read the bucket", &stream);
        let mut from = match api.next_value(&stream, &subject, 1).await {
            Ok(Some((first, ..))) => first,
            Ok(None) => return Ok(()),
            Err(ApiError::Broker { err_code: NO_STREAM, .. }) => return Err((self.missing)()),
            Err(error) => return Err(failed(error)),
        };
        // Read the keys through a consumer. It may run on a replica that lacks the latest changes, so first ask the
        // leader for the last one, to tell afterwards whether the consumer has delivered everything.
        let last = api.last_message(&stream, &subject).await.map_err(failed)?;
        let selection = Selection { stream: &stream, filters: std::slice::from_ref(&subject), from, part: Part::Whole };
        match Box::pin(Cursor::open(&api.requests(), selection, BATCH)).await {
            Ok(mut cursor) => {
                while cursor.pending() > 0
                    && let Ok(Some(message)) = cursor.next().await
                {
                    let sequence = message.position.sequence;
                    each(BucketEntry { key: key(&message.subject), sequence, value: message.payload });
                    from = sequence + 1;
                }
                let is_complete = cursor.pending() == 0 && last.is_some_and(|last| last.sequence < from);
                Box::pin(cursor.close()).await;
                if is_complete {
                    return Ok(());
                }
            }
            // The account may allow no more consumers, or not this kind.
            Err(Refused::Answered(..)) => {}
            Err(refused) => return Err(read::read_fault(refused, &stream)),
        }
        // Read whatever the consumer has not delivered from the leader, one key at a time.
        while let Some((sequence, subject, value)) = api.next_value(&stream, &subject, from).await.map_err(failed)? {
            each(BucketEntry { key: key(&subject), sequence, value: value.into() });
            from = sequence + 1;
        }
        Ok(())
    }
}

/// Returns the key of a bucket's subject.
fn key(subject: &str) -> String {
    subject.splitn(3, '.').nth(2).unwrap_or_default().to_owned()
}

//! Abstracts the *store*, the part of a stream that NATS holds, so that readers also work without NATS and in
//! simulations.
//!
//! There are three implementations: plain requests for consumers, a read-only one for CLI commands, and an empty one
//! for a reader that has only the archive (the events in PostgreSQL).

#![allow(clippy::disallowed_methods, reason = "this is the reader of the archive")]

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use crate::info::{StreamConfig, StreamCounters, StreamInfo};
use crate::{Archive, Cursor, Message, Part, RefillNote, Refused, Requests, Selection};

pub(super) type StoreFuture<'a, T> = BoxFuture<'a, Result<T, Refused>>;

/// The JetStream operations that a reader needs.
pub(super) trait StreamStore: Debug + Send + Sync {
    /// Reads the information about a stream, with the options of `STREAM.INFO`.
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> StoreFuture<'a, StreamInfo>;

    /// Reads the first message of a selection.
    fn first<'a>(&'a self, selection: Selection<'a>) -> StoreFuture<'a, Option<Message>>;

    /// Creates a consumer. Where the store allows none, readers ask for each message.
    fn cursor<'a>(&'a self, _selection: Selection<'a>, _batch: u64) -> StoreFuture<'a, Cursor> {
        no_cursor()
    }

    /// Returns `false` if a request would have to wait for a new connection.
    fn is_connected(&self) -> bool {
        true
    }

    /// Returns whether the store is backed by NATS.
    fn is_nats(&self) -> bool {
        true
    }
}

impl StreamStore for Requests {
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> StoreFuture<'a, StreamInfo> {
        Box::pin(async move { self.send(&format!("STREAM.INFO.{stream}"), &options).await })
    }

    fn first<'a>(&'a self, selection: Selection<'a>) -> StoreFuture<'a, Option<Message>> {
        Box::pin(Requests::first(self, selection))
    }

    fn cursor<'a>(&'a self, selection: Selection<'a>, batch: u64) -> StoreFuture<'a, Cursor> {
        Box::pin(Cursor::open(self, selection, batch))
    }

    fn is_connected(&self) -> bool {
        self.client().connection_state() == async_nats::connection::State::Connected
    }
}

/// The store for CLI commands, which must be able to read any stream without affecting it.
#[derive(Debug)]
pub(super) struct ReadOnlyStore {
    requests: Requests,
    /// Whether the stream removes consumed messages. Such a stream would reject a temporary consumer, or retain
    /// messages for it.
    removes_consumed: bool,
    /// Whether the whole stream was smaller than half of `max_payload` when it was opened. Then no response from the
    /// leader can be too large for a leaf node's connection.
    was_small: bool,
}

impl ReadOnlyStore {
    pub(super) async fn open(requests: Requests, stream: &str) -> Result<(Self, StreamInfo), Refused> {
        let info = requests.info(stream, Value::Null).await?;
        let removes_consumed = info.removes_consumed();
        let was_small = info.state.bytes < requests.client().server_info().max_payload as u64 / 2;
        Ok((Self { requests, removes_consumed, was_small }, info))
    }
}

impl StreamStore for ReadOnlyStore {
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> StoreFuture<'a, StreamInfo> {
        self.requests.info(stream, options)
    }

    fn first<'a>(&'a self, selection: Selection<'a>) -> StoreFuture<'a, Option<Message>> {
        Box::pin(async move {
            // Behind a leaf node (`is_remote`), prefer a temporary consumer: a direct response from the stream's leader
            // could be too large for the connection. Skip it if the stream allows none, or the response is small.
            let needs_no_consumer = self.removes_consumed || self.was_small && selection.part == Part::Headers;
            // If the consumer finds nothing or fails (the user may not be allowed to create one), ask the leader.
            if !needs_no_consumer
                && self.requests.is_remote()
                && let Ok(Some(found)) = self.requests.peek(selection).await
            {
                return Ok(Some(found));
            }
            self.requests.first_of_leader(selection).await
        })
    }

    fn cursor<'a>(&'a self, selection: Selection<'a>, batch: u64) -> StoreFuture<'a, Cursor> {
        if self.removes_consumed { no_cursor() } else { self.requests.cursor(selection, batch) }
    }
}

/// Returns the error that makes a reader request each message singly, as if the server had rejected a consumer.
fn no_cursor<'a>() -> StoreFuture<'a, Cursor> {
    Box::pin(ready(Err(Refused::Answered(0, "the store has no consumers".to_owned()))))
}

/// The store for a reader without NATS. It is always empty, as if it had evicted everything that the archive has.
#[derive(Debug)]
pub(super) struct EmptyStore(pub(super) Arc<dyn Archive>);

impl StreamStore for EmptyStore {
    fn info<'a>(&'a self, _stream: &'a str, _options: Value) -> StoreFuture<'a, StreamInfo> {
        Box::pin(async move {
            let extent = self.0.extent().await.map_err(Refused::of_archive)?.ok_or(Refused::NotFound)?;
            // The archive belongs to a relay with a journal, so give the simulated settings that relay's refill note.
            let mut settings = json!({});
            RefillNote::set(Some(&RefillNote::default()), &mut settings, true);
            Ok(StreamInfo {
                created: extent.history,
                config: StreamConfig { metadata: settings["metadata"].take(), ..StreamConfig::default() },
                state: StreamCounters { first_seq: extent.end + 1, last_seq: extent.end, ..StreamCounters::default() },
                ..StreamInfo::default()
            })
        })
    }

    fn first<'a>(&'a self, _selection: Selection<'a>) -> StoreFuture<'a, Option<Message>> {
        Box::pin(ready(Ok(None)))
    }

    fn is_nats(&self) -> bool {
        false
    }
}

//! What a reader asks of the stream's store in NATS.

#![allow(clippy::disallowed_methods, reason = "this is the reader of the archive")]

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::{Config, Info, State};
use crate::{Archive, Cursor, Message, Part, RefillNote, Refused, Requests, Selection};

pub(super) type Answer<'a, T> = BoxFuture<'a, Result<T, Refused>>;

/// A JetStream API.
pub(super) trait Store: Debug + Send + Sync {
    /// Reads the information about a stream, with the options of `STREAM.INFO`.
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> Answer<'a, Info>;

    /// Reads the first message of a selection.
    fn first<'a>(&'a self, selection: Selection<'a>) -> Answer<'a, Option<Message>>;

    /// Creates a consumer. Where the store allows none, readers ask for each message.
    fn cursor<'a>(&'a self, _selection: Selection<'a>, _batch: u64) -> Answer<'a, Cursor> {
        no_cursor()
    }

    /// Returns `false` if a request would have to wait for a new connection.
    fn is_connected(&self) -> bool {
        true
    }

    /// Returns whether it is a real store.
    fn is_nats(&self) -> bool {
        true
    }
}

impl Store for Requests<()> {
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> Answer<'a, Info> {
        Box::pin(async move { self.send(&format!("STREAM.INFO.{stream}"), &options).await })
    }

    fn first<'a>(&'a self, selection: Selection<'a>) -> Answer<'a, Option<Message>> {
        Box::pin(Requests::first(self, selection))
    }

    fn cursor<'a>(&'a self, selection: Selection<'a>, batch: u64) -> Answer<'a, Cursor> {
        Box::pin(Cursor::open(self, selection, batch))
    }

    fn is_connected(&self) -> bool {
        self.connection.is_connected()
    }
}

/// The store of a command, which has to read any stream without changing it.
#[derive(Debug)]
pub(super) struct Observed {
    requests: Requests<()>,
    /// A stream that removes consumed messages refuses our consumer, or counts it as a real one.
    is_queue: bool,
    /// Whether none of its messages was too large for a leaf node's connection. Half of the limit is safe.
    was_small: bool,
}

impl Observed {
    pub(super) async fn open(requests: Requests<()>, stream: &str) -> Result<(Self, Info), Refused> {
        let info = requests.info(stream, Value::Null).await?;
        let is_queue = !matches!(info.config.retention.as_str(), "" | "limits");
        let was_small = info.state.bytes < requests.connection.server().max_payload as u64 / 2;
        Ok((Self { requests, is_queue, was_small }, info))
    }
}

impl Store for Observed {
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> Answer<'a, Info> {
        self.requests.info(stream, options)
    }

    fn first<'a>(&'a self, selection: Selection<'a>) -> Answer<'a, Option<Message>> {
        Box::pin(async move {
            let needs_no_consumer = self.is_queue || self.was_small && selection.part == Part::Headers;
            // The user may lack the permission for consumers, so a failure also leads to the leader.
            if !needs_no_consumer
                && self.requests.is_remote()
                && let Ok(Some(found)) = self.requests.peek(selection).await
            {
                return Ok(Some(found));
            }
            self.requests.first_of_leader(selection).await
        })
    }

    fn cursor<'a>(&'a self, selection: Selection<'a>, batch: u64) -> Answer<'a, Cursor> {
        if self.is_queue { no_cursor() } else { self.requests.cursor(selection, batch) }
    }
}

fn no_cursor<'a>() -> Answer<'a, Cursor> {
    Box::pin(ready(Err(Refused::Answered(0, "the store has no consumers".to_owned()))))
}

/// The store of a reader without NATS: it has evicted all that the archive has, and has got nothing since.
#[derive(Debug)]
pub(super) struct EmptyStore(pub(super) Arc<dyn Archive>);

impl Store for EmptyStore {
    fn info<'a>(&'a self, _stream: &'a str, _options: Value) -> Answer<'a, Info> {
        Box::pin(async move {
            let extent = self.0.extent().await.map_err(Refused::of_archive)?.ok_or(Refused::NotFound)?;
            let mut settings = json!({});
            RefillNote::set(Some(&RefillNote::default()), &mut settings, true);
            Ok(Info {
                created: extent.history,
                config: Config { metadata: settings["metadata"].take(), ..Config::default() },
                state: State { first_seq: extent.end + 1, last_seq: extent.end, ..State::default() },
            })
        })
    }

    fn first<'a>(&'a self, _selection: Selection<'a>) -> Answer<'a, Option<Message>> {
        Box::pin(ready(Ok(None)))
    }

    fn is_nats(&self) -> bool {
        false
    }
}

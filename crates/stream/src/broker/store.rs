//! What a reader asks of the stream's store in NATS.

use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::{Config, Info, State};
use crate::{Archive, Cursor, Message, RefillNote, Refused, Requests, Selection};

pub(super) type Answer<'a, T> = BoxFuture<'a, Result<T, Refused>>;

/// A JetStream API.
pub(super) trait Store: Debug + Send + Sync {
    /// Reads the information about a stream, with the options of `STREAM.INFO`.
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> Answer<'a, Info>;

    /// Reads the first message of a selection.
    fn first<'a>(&'a self, selection: Selection<'a>) -> Answer<'a, Option<Message>>;

    /// Creates a consumer. Where the store allows none, readers ask for each message.
    fn cursor<'a>(&'a self, _selection: Selection<'a>, _batch: u64) -> Answer<'a, Cursor> {
        Box::pin(ready(Err(Refused::Answered(0, "the store has no consumers".to_owned()))))
    }
}

impl Store for Requests {
    fn info<'a>(&'a self, stream: &'a str, options: Value) -> Answer<'a, Info> {
        Box::pin(async move { self.send(&format!("STREAM.INFO.{stream}"), &options).await })
    }

    fn first<'a>(&'a self, selection: Selection<'a>) -> Answer<'a, Option<Message>> {
        Box::pin(Requests::first(self, selection))
    }

    fn cursor<'a>(&'a self, selection: Selection<'a>, batch: u64) -> Answer<'a, Cursor> {
        Box::pin(Cursor::open(self, selection, batch))
    }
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
}

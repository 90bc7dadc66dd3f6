//! Reads any range of a stream, for an operator who looks for events. A stream has no index of ids or aggregates.

use std::ops::{ControlFlow, Range};

use async_nats::Client;
use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_stream::{Message, Part, Selection};

use crate::connect::api::{Api, StreamInfo};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};
use crate::read::failed;
use crate::read::scan::{Head, Scan};

/// The messages that a stream had at one moment. Reading them changes nothing, and keeps none in memory.
#[derive(Debug)]
pub struct StreamSearch {
    api: Api,
    stream: String,
    space: String,
    info: StreamInfo,
}

/// Each method fails with any fault of a request, and may be cancelled.
impl StreamSearch {
    /// Looks at a stream, to read the messages that were published to the subjects of `space`.
    pub fn open<'a>(
        client: &'a Client,
        nats: &'a NatsOptions,
        (stream, space): (&'a str, &'a str),
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
            Ok(Self { info: api.state(stream).await?, api, stream: stream.to_owned(), space: space.to_owned() })
        })
    }

    /// Returns the sequences of its messages.
    #[must_use]
    pub fn sequences(&self) -> Range<u64> {
        let end = self.info.state.last_seq + 1;
        self.info.state.first_seq.clamp(1, end)..end
    }

    /// Reads the first message at or after a sequence, without its payload.
    pub fn next(&self, sequence: u64) -> BoxFuture<'_, Result<Option<Message>, Fault>> {
        Box::pin(async move { Ok(self.scan().next_head(sequence).await?.map(Message::from)) })
    }

    /// Gives the messages of a range to `take`, in order and without their payloads.
    pub fn read<'a>(
        &'a self,
        range: Range<u64>,
        take: &'a mut (dyn FnMut(Message) + Send),
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            if range.is_empty() {
                return Ok(());
            }
            let mut take_head = |head| {
                take(match head {
                    Head::Requested(head) => head.into(),
                    Head::Delivered(message) => message,
                });
                ControlFlow::Continue(())
            };
            self.scan().read_heads(range.start..=range.end - 1, &mut take_head).await
        })
    }

    /// Reads the message with a sequence, with its payload.
    pub fn whole(&self, sequence: u64) -> BoxFuture<'_, Result<Option<Message>, Fault>> {
        Box::pin(async move {
            let (requests, filters) = (self.api.requests(), [">".to_owned()]);
            let selection = Selection { stream: &self.stream, filters: &filters, from: sequence, part: Part::Whole };
            let found = if self.info.removes_consumed() {
                requests.first_of_leader(selection).await
            } else {
                requests.first(selection).await
            };
            let found = found.map_err(|refused| failed(refused, &self.stream))?;
            Ok(found.filter(|message| message.position.sequence == sequence))
        })
    }

    fn scan(&self) -> Scan<'_> {
        Scan::new(&self.api, &self.stream, &self.space, &self.info)
    }
}

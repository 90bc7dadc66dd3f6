//! When a stream stored its messages, whoever published them.

use async_nats::Client;
use futures_util::future::BoxFuture;
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;
use waljet_stream::gap::{Gap, Seen, can_begin};
use waljet_stream::{Message, StreamPosition};

use crate::connect::api::Api;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};

/// The range of a stream at one moment, and a way to read the times of its messages.
#[derive(Debug)]
pub struct StreamTimes {
    api: Api,
    stream: String,
    pub(crate) subjects: Vec<String>,
    /// When the stream was created, or the lost one whose sequences it continues.
    pub created: Option<Timestamp>,
    /// The first sequence that it still has, or will have.
    pub first: u64,
    /// The last sequence that it ever had.
    pub last: u64,
    /// When that message was stored, even if it was removed since.
    pub last_at: Option<Timestamp>,
}

impl StreamTimes {
    /// Reads the state of a stream.
    pub fn read<'a>(client: &'a Client, nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
            let info = api.state(stream).await?;
            let (first, last) = (info.state.first_seq.max(1), info.state.last_seq);
            let (created, last_at) = (parse_commit_time(&info.history()), parse_commit_time(&info.state.last_ts));
            Ok(Self { api, stream: stream.to_owned(), subjects: info.config.subjects, created, first, last, last_at })
        })
    }

    /// Returns sequence and time of the first message with a subject of `filter`, at or after a sequence.
    pub async fn next(&self, filter: &str, sequence: u64) -> Result<Option<(u64, Timestamp)>, Fault> {
        let found = self.api.next_head(&self.stream, filter, sequence).await;
        let found = found.map_err(|error| error.fault("read a message", &self.stream))?;
        Ok(found.and_then(|message| Some((message.seq, parse_commit_time(&message.time)?))))
    }

    /// Returns when a message was stored, if the stream still has it.
    pub async fn stored_at(&self, sequence: u64) -> Result<Option<Timestamp>, Fault> {
        let next = self.next(">", sequence.max(1)).await?;
        Ok(next.filter(|(found, _)| *found == sequence).map(|(_, time)| time))
    }

    /// Returns what is missing after a position, in the stream that was created at this time.
    pub fn gap(&self, created: Timestamp, position: StreamPosition) -> BoxFuture<'_, Result<Option<Gap>, Fault>> {
        Box::pin(async move {
            let found = self.api.next_head(&self.stream, ">", position.sequence.max(1)).await;
            let found = found.map_err(|error| error.fault("read a message", &self.stream))?.map(Message::from);
            let seen = Seen {
                created: self.created.unwrap_or_default().0,
                first: self.first,
                last: StreamPosition::new(self.last, self.last_at.unwrap_or_default().0),
                message: found.map(|found| found.position).filter(|found| found.sequence == position.sequence),
                ..Seen::default()
            };
            Ok(can_begin(created.0, position, &seen).err())
        })
    }
}

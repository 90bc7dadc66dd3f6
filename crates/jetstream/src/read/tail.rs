//! The tail of the stream: the last event of a relay in it.

use std::ops::ControlFlow;

use async_nats::Client;
use futures_util::future::BoxFuture;
use waljet_event::{Position, SubjectSpace};
use waljet_fault::{Action, Fault, shell_word};
use waljet_pipeline::{StoredEvent, StreamMark};

use crate::connect::api::{Api, StreamInfo};
use crate::connect::api_error::ApiError;
use crate::connect::stored::StoredHeaders;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions, StreamOptions};
use crate::read::scan::Scan;

/// How far the first step goes back if the last messages are from other publishers.
const FIRST_STEP: u64 = 1024;
/// The factor by which each further step is longer, down to the beginning of the stream.
const STEP_FACTOR: u64 = 4;
/// How often to repeat reading if the stream changes meanwhile.
const ATTEMPTS: usize = 16;

/// The last event of a relay in a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// Its position; `None` if there is none, or if it cannot be determined.
    pub position: Option<Position>,
    /// Its sequence; 0 if there is none.
    pub sequence: u64,
    /// Whether the stream's last message came from another publisher.
    pub other_publisher: bool,
    /// Whether the stream's last message is a copy that a replay published.
    pub copies: bool,
    /// The sequence of the last message that may contain an event: it has an id, but perhaps no readable position.
    pub(crate) marked: u64,
    /// How many messages were read to find it.
    pub(crate) messages_read: u64,
}

impl Tail {
    /// Returns the event with its sequence.
    #[must_use]
    pub fn event(&self) -> Option<StoredEvent> {
        self.position.map(|position| StoredEvent { sequence: self.sequence, position })
    }
}

/// Reads the tail of `stream` below `subject_space`, with the API prefix or domain of `nats`.
pub fn read_tail<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
    subject_space: &'a SubjectSpace,
) -> BoxFuture<'a, Result<Tail, Fault>> {
    Box::pin(async move {
        let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        Ok(info_and_tail(&api, stream, subject_space).await?.1)
    })
}

/// Reads the information that identifies a stream.
pub fn mark<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a StreamOptions,
) -> BoxFuture<'a, Result<StreamMark, Fault>> {
    Box::pin(async move {
        let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        let (info, tail) = info_and_tail(&api, &stream.stream, &stream.subject_space).await?;
        Ok(StreamMark {
            stream: stream.stream.clone(),
            created: info.created,
            last_sequence: info.state.last_seq,
            event: tail.event(),
        })
    })
}

/// Reads the position of the message at a sequence, in the form of [`waljet_pipeline::StreamReading::found`].
pub fn event_at<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
    sequence: u64,
) -> BoxFuture<'a, Result<Option<Option<Position>>, Fault>> {
    Box::pin(async move { read_event(&Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT), stream, sequence).await })
}

pub(crate) async fn read_event(api: &Api, stream: &str, sequence: u64) -> Result<Option<Option<Position>>, Fault> {
    let found = api.message(stream, sequence).await;
    let found = found.map_err(|e| e.fault("read the last event of the stream", stream))?;
    Ok(found.map(|found| found.position.or(found.late)))
}

/// Returns whether a stream still contains all messages that it ever stored; this is also true for one that does not
/// exist.
pub fn is_whole<'a>(client: &'a Client, nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        let Some(info) = api.find_stream("read the state of the stream", stream).await? else { return Ok(true) };
        // A stream may have been created with another first sequence than 1.
        let has_first = info.state.last_seq == 0 || info.state.first_seq <= info.config.first_seq.max(1);
        Ok(has_first && info.state.num_deleted == 0)
    })
}

/// Returns the stream that stores the subjects of a filter.
///
/// # Errors
///
/// There is none, or more than one; or any fault of a request.
pub fn stream_of<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    filter: &'a str,
) -> BoxFuture<'a, Result<String, Fault>> {
    Box::pin(async move {
        let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        let names = api.streams_on(filter).await.map_err(|error| error.fault("look for streams", filter))?;
        match names.as_slice() {
            [name] => Ok(name.clone()),
            [] => {
                let what = format!("no stream stores subjects of {filter:?}");
                Err(Fault::acting(crate::error::STREAM_MISSING, Action::Halt, what)
                    .hint(format!("nats stream add REPLAY --subjects {} --defaults", shell_word(filter))))
            }
            several => {
                let what = format!("several streams store subjects of {filter:?}: {}", several.join(", "));
                Err(Fault::new(crate::error::STREAM_OVERLAP, what).hint("name one that stores all of them"))
            }
        }
    })
}

/// Reads the stream's state and its tail so that no event of a relay was stored in between.
///
/// If the last sequence were older than the tail, the broker would refuse the first message, and the second one would
/// take its sequence.
pub(crate) async fn info_and_tail(api: &Api, stream: &str, space: &SubjectSpace) -> Result<(StreamInfo, Tail), Fault> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let info = api.state(stream).await?;
        let tail = locate(api, stream, space, &info).await?;
        if tail.marked <= info.state.last_seq {
            return Ok((info, tail));
        }
        if attempt == ATTEMPTS {
            let what = format!("could not read the tail of stream {stream:?}: it changes faster than it can be read");
            return Err(Fault::new(crate::error::FENCE, what));
        }
    }
}

/// Finds the last message with a position.
async fn locate(api: &Api, stream: &str, space: &SubjectSpace, info: &StreamInfo) -> Result<Tail, Fault> {
    let state = &info.state;
    if state.messages == 0 || state.last_seq == 0 {
        return Ok(Tail::default());
    }
    let failed = |error: ApiError| error.fault("read the tail of the stream", stream);
    let last = api.message(stream, state.last_seq).await.map_err(failed)?;
    if let Some(tail) = last.as_ref().and_then(ours) {
        return Ok(tail);
    }
    // A relay of another version is not another publisher.
    let copies = last.as_ref().is_some_and(|last| last.copy.is_some());
    let other_publisher = !copies && last.is_some_and(|last| !last.unreadable);
    let below = match space.single_filter().filter(|_| !api.may_end_leaf_connection(info)) {
        Some(filter) => api.last_message(stream, filter).await.map_err(failed)?,
        None => None,
    };
    if let Some(tail) = below.as_ref().and_then(ours) {
        return Ok(Tail { other_publisher, copies, ..tail });
    }
    // 2.9 finds nothing by subject after the last message was deleted, and another publisher may write below our
    // subjects. So search back through the headers.
    let mut tail = Tail { other_publisher, copies, ..Tail::default() };
    let mut scan = Scan::new(api, stream, space, info);
    let (mut high, mut step) = (below.as_ref().map_or(state.last_seq + 1, |below| below.sequence + 1), FIRST_STEP);
    while high > state.first_seq && tail.position.is_none() {
        let low = high.saturating_sub(step).max(state.first_seq);
        // There may be no messages so far back.
        let next = scan.next(low).await?.map(|next| next.sequence);
        if let Some(start) = next.filter(|start| *start < high) {
            scan.read(start..=high - 1, &mut |message| {
                if message.id.is_some() || message.unreadable {
                    tail.marked = tail.marked.max(message.sequence);
                }
                if message.position.is_some() {
                    (tail.position, tail.sequence) = (message.position, message.sequence);
                }
                ControlFlow::Continue(())
            })
            .await?;
        }
        (high, step) = (low, step.saturating_mul(STEP_FACTOR));
    }
    Ok(Tail { messages_read: scan.messages(), marked: tail.marked.max(tail.sequence), ..tail })
}

/// Returns the tail for a message, if it is from a relay.
fn ours(stored: &StoredHeaders) -> Option<Tail> {
    let sequence = stored.sequence;
    stored.position.map(|position| Tail { position: Some(position), sequence, marked: sequence, ..Tail::default() })
}

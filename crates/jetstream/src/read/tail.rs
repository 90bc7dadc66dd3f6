//! Finds the *tail* of a stream: the last event that this relay published to it.
//!
//! A message is the relay's if it has a WAL position in its headers and is stored under one of the relay's subjects, or
//! if the checkpoint (the relay's saved progress) names it. Events on other subjects are those of other relays, and
//! their positions mean nothing to this one.
//!
//! The search tries the stream's last message, then the last message of each of the relay's subject filters, and
//! finally scans backwards.

pub(crate) mod search;

use std::sync::Arc;

use async_nats::Client;
use futures_util::future::{BoxFuture, try_join_all};
use waljet_event::{Position, SubjectSpace, Timestamp};
use waljet_fault::{Action, Fault, shell_word};
use waljet_pipeline::read_back::{HeaderReader, ReadBackScope};
use waljet_pipeline::{StoredEvent, StreamMark};
use waljet_stream::stored_subjects;

use self::search::{ForeignHistory, search};
use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::api_error::ApiError;
use crate::connect::stored::{StoredHeaders, is_marker};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions, StreamOptions};
use crate::read::scan::HeaderScan;

/// The maximum number of filters whose last messages are requested. With more, the search begins at the stream's end.
const MAX_FILTERS: usize = 32;
/// How often to repeat reading if the stream changes meanwhile.
const ATTEMPTS: usize = 16;

/// The relay's last event in a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// The event's WAL position; `None` if there is no such event, or if the position cannot be determined.
    pub position: Option<Position>,
    /// The event's stream sequence; 0 if there is no such event.
    pub sequence: u64,
    /// When the event was committed, according to its header.
    pub(crate) commit_time: Option<Timestamp>,
    /// Whether the stream's last message came from another publisher.
    pub other_publisher: bool,
    /// Whether the stream's last message is a copy that a replay published.
    pub copies: bool,
    /// The sequence of the last message that may contain an event: it has an id, but perhaps no readable position.
    pub(crate) marked: u64,
    /// How many messages were read to find it.
    pub(crate) messages_read: u64,
    /// If the relay has no event in the stream: the newest messages from other publishers on the relay's subjects.
    pub(crate) history: Option<Arc<ForeignHistory>>,
}

impl Tail {
    /// Returns the event with its sequence.
    #[must_use]
    pub fn event(&self) -> Option<StoredEvent> {
        self.position.map(|position| StoredEvent { sequence: self.sequence, position })
    }

    /// Returns what the search for the tail has found out for a read-back.
    pub(crate) fn scope(&self) -> ReadBackScope<'_> {
        let foreign_ids = self.history.as_ref().map(|history| history.ids.as_slice());
        ReadBackScope { tail: self.event(), last_candidate: self.marked, foreign_ids, ..ReadBackScope::default() }
    }

    /// Returns the time before which messages were not searched, if the search gave up without finding an event.
    #[must_use]
    pub fn unread_before(&self) -> Option<Timestamp> {
        self.history.as_ref()?.unread_before
    }
}

/// Reads the tail of `stream` among the subjects of `subject_space`, with the API prefix or domain of `nats`.
pub fn read_tail<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
    subject_space: &'a SubjectSpace,
) -> BoxFuture<'a, Result<Tail, Fault>> {
    Box::pin(async move {
        let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        Ok(info_and_tail(&api, stream, subject_space).await?.1)
    })
}

/// Reads the stream's *mark*: its name, creation time, last sequence and last event, which later reveal a data loss.
pub fn read_stream_mark<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a StreamOptions,
) -> BoxFuture<'a, Result<StreamMark, Fault>> {
    Box::pin(async move {
        let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
        let (info, tail) = info_and_tail(&api, &stream.stream, &stream.subject_space).await?;
        Ok(StreamMark {
            stream: stream.stream.clone(),
            created: info.created,
            last_sequence: info.state.last_seq,
            event: tail.event(),
        })
    })
}

/// Reads the position of the message at a sequence, in the form of [`waljet_pipeline::StreamSample::found`].
pub fn event_at<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
    sequence: u64,
) -> BoxFuture<'a, Result<Option<Option<Position>>, Fault>> {
    Box::pin(async move {
        read_event(&JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT), stream, sequence).await
    })
}

/// Returns `None` if there is no message at `sequence`, and `Some(None)` if the message has no position.
pub(crate) async fn read_event(
    api: &JetStreamApi,
    stream: &str,
    sequence: u64,
) -> Result<Option<Option<Position>>, Fault> {
    let found = api.message(stream, sequence).await;
    let found = found.map_err(|e| e.fault("read the last event of the stream", stream))?;
    Ok(found.map(|found| found.position.or(found.late)))
}

/// Returns whether a stream still contains all messages that it ever stored; this is also true for one that does not
/// exist.
pub fn has_all_messages<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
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
/// There is none, or more than one; or a request failed.
pub fn stream_of<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    filter: &'a str,
) -> BoxFuture<'a, Result<String, Fault>> {
    Box::pin(async move {
        let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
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
                Err(Fault::new(crate::error::STREAM_OVERLAP, what)
                    .hint("specify a single stream that stores all of these subjects"))
            }
        }
    })
}

/// Reads the stream's state and its tail consistently: no relay event is stored between the two reads.
///
/// In `chain` mode, each message names the stream's expected last sequence, counted from this state. If the state were
/// one message behind, the server would reject the first message, but accept the second, and so skip an event.
pub(crate) async fn info_and_tail(
    api: &JetStreamApi,
    stream: &str,
    space: &SubjectSpace,
) -> Result<(StreamInfo, Tail), Fault> {
    info_and_tail_since(api, stream, space, None).await
}

/// Like [`info_and_tail`], for a relay that is `known` to have stored an event. The search goes back at least that far.
pub(crate) async fn info_and_tail_since(
    api: &JetStreamApi,
    stream: &str,
    space: &SubjectSpace,
    known: Option<StoredEvent>,
) -> Result<(StreamInfo, Tail), Fault> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let info = api.state(stream).await?;
        let tail = locate(api, stream, space, &info, known).await?;
        // Retry if the tail is newer than the state. On a shared stream, only the relay's own events count: another
        // publisher may never pause, and fencing is off there anyway.
        let newest = if tail.other_publisher { tail.sequence } else { tail.marked };
        if newest <= info.state.last_seq {
            return Ok((info, tail));
        }
        if attempt == ATTEMPTS {
            let what =
                format!("could not find the last event in stream {stream:?}: it changes faster than it can be read");
            return Err(Fault::new(crate::error::FENCE, what));
        }
    }
}

/// Finds the relay's last message with a position.
async fn locate(
    api: &JetStreamApi,
    stream: &str,
    space: &SubjectSpace,
    info: &StreamInfo,
    known: Option<StoredEvent>,
) -> Result<Tail, Fault> {
    let state = &info.state;
    if state.messages == 0 || state.last_seq == 0 {
        return Ok(Tail::default());
    }
    let failed = |error: ApiError| error.fault("find the last event in the stream", stream);
    let subjects = SubjectSpace::from(stored_subjects(space, info.config.subject_transform.as_ref()));
    let (mut other_publisher, mut copies) = (false, false);
    // First try the stream's last message. If it is not the tail, it shows who else publishes.
    if let Some(last) = api.head(stream, state.last_seq).await.map_err(failed)? {
        let stored = last.stored_headers();
        let event = stored.position.or(stored.late).map(|position| StoredEvent { sequence: last.seq, position });
        let is_known_event = event.is_some() && event == known;
        let may_be_ours = subjects.covers(&last.subject) || is_known_event;
        if let Some(tail) = as_tail(&stored).filter(|_| may_be_ours) {
            return Ok(tail);
        }
        copies = stored.copy.is_some();
        // A retried dead letter, or an event from another version of the relay, has no usable position. Like a replay's
        // copy and the server's delete marker, it is no sign of another publisher.
        let is_ours_without_position = may_be_ours && stored.unreadable;
        other_publisher = !(copies || is_ours_without_position || is_marker(&last.headers));
    }
    // Next, try the last message of each of the relay's subject filters.
    let mut newest = None;
    if subjects.filters().len() <= MAX_FILTERS && !api.may_close_leaf_connection(info) {
        let found = try_join_all(subjects.filters().iter().map(|filter| api.last_message(stream, filter))).await;
        let found = found.map_err(failed)?;
        let has_all_results = found.iter().all(Option::is_some);
        newest = found.into_iter().flatten().max_by_key(|message| message.sequence);
        // An empty result is not reliable: after a subject's last message was deleted, nats-server 2.9 finds nothing
        // for it, although earlier ones may exist. So search forwards, and discard the result if there is a newer
        // message.
        let after = newest.as_ref().map_or(state.first_seq, |newest| newest.sequence + 1);
        if !has_all_results {
            match HeaderScan::new(api, stream, space, info).next(after).await? {
                Some(_) => newest = None,
                None if newest.is_none() => return Ok(Tail { other_publisher, copies, ..Tail::default() }),
                None => {}
            }
        }
    }
    // If no event was found so far, scan backwards.
    let tail = match newest.as_ref().and_then(as_tail) {
        Some(tail) => tail,
        None => {
            let last = newest.map_or(state.last_seq, |newest| newest.sequence);
            Box::pin(search(api, (stream, space), info, last, known)).await?
        }
    };
    Ok(Tail { other_publisher, copies, ..tail })
}

/// Returns the tail that consists of this message, if the message has a WAL position.
fn as_tail(stored: &StoredHeaders) -> Option<Tail> {
    let sequence = stored.sequence;
    stored.position.map(|position| Tail {
        position: Some(position),
        sequence,
        commit_time: stored.commit_time,
        marked: sequence,
        ..Tail::default()
    })
}

//! Searches backwards for the relay's last event (the *tail*), among the messages of other publishers on its subjects.
//!
//! A stream that a relay takes over from another publisher has no event from the relay, but may have millions of
//! messages. So the search stops after [`LIMIT`] messages, unless it is known that the relay has published further
//! back. The stream is read in *steps*: ranges of sequences, each just before the previous one.
//!
//! If no event is found, the search returns the ids of the other publishers' messages, so that the relay does not
//! publish again what its predecessor has already sent.

use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::Mutex;
use waljet_event::{SubjectSpace, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::read_back::{FOREIGN_SEARCH_LIMIT as LIMIT, HeaderReader};
use waljet_pipeline::{IdDigest, StoredEvent};
use waljet_stream::{Message, stored_subjects};

use super::Tail;
use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::stored::StoredHeaders;
use crate::read::scan::HeaderScan;

/// The number of sequences in the first step, and in the shortest one.
const FIRST_STEP: u64 = 128;
/// The factor by which the steps of an unlimited search grow.
const STEP_FACTOR: u64 = 4;
/// The steps stop growing once they have this many messages, because most of the last step is read in vain.
const FULL_STEP: u64 = 8192;
/// How many messages past the end of a step a consumer may deliver.
const PREFETCH: u64 = 1024;
/// The maximum number of limited steps. It is reached only if most messages are on other subjects.
const MAX_STEPS: usize = 32;

/// Caches the last search that found no event. Several parts of a command look for the tail, each over its own
/// connection, and [`LIMIT`] applies to all of them together.
static LAST_RESULT: Mutex<Option<Arc<ForeignHistory>>> = Mutex::const_new(None);

/// Identifies what a search has read, so that its cached result is not applied to another stream.
#[derive(Debug, PartialEq, Eq)]
struct SearchedStream {
    name: String,
    created: String,
    subjects: SubjectSpace,
}

/// The newest messages on the relay's subjects, if none of them is from a relay.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ForeignHistory {
    source: SearchedStream,
    /// The first sequence that was searched.
    pub(crate) first: u64,
    /// The newest message, by which a later search recognizes the stream.
    newest: StoredHeaders,
    /// When the oldest message that was read had been stored, if there are older ones.
    pub(crate) unread_before: Option<Timestamp>,
    /// The digests of the messages' ids, newest first: each id alone, and combined with its subject.
    pub(crate) ids: Vec<(IdDigest, IdDigest)>,
}

impl ForeignHistory {
    /// Returns whether the cached result still applies: the stream has the same newest message, or has removed it.
    async fn is_valid(&self, api: &JetStreamApi, info: &StreamInfo) -> Result<bool, Fault> {
        let stream = &self.source.name;
        let sequence = self.newest.sequence;
        let found =
            api.head(stream, sequence).await.map_err(|e| e.fault("find the last event in the stream", stream))?;
        Ok(sequence <= info.state.last_seq && found.is_none_or(|found| found.stored_headers() == self.newest))
    }
}

/// The accumulated results of a backward search.
#[derive(Default)]
struct TailSearch {
    tail: Tail,
    /// Whether a message was a relay's, such as a dead letter or a replay's copy. Its events may be further back.
    has_relay_message: bool,
    /// How many messages were read.
    messages: u64,
    /// The newest message that was read.
    newest: Option<StoredHeaders>,
    /// When the oldest message that was read had been stored.
    oldest_time: Option<Timestamp>,
    /// The digests for `ForeignHistory::ids`, newest first.
    ids: Vec<(IdDigest, IdDigest)>,
}

impl TailSearch {
    /// Reads one step of the search, `low..=high`, which lies just before the previous step.
    async fn read(&mut self, scan: &mut HeaderScan<'_>, low: u64, high: u64) -> Result<(), Fault> {
        let (mut ids, mut last, mut oldest_time) = (Vec::new(), None, None);
        let mut take = |head| {
            let message = Message::from(head);
            let stored = StoredHeaders::new(message.position.sequence, |name| message.headers.get(name));
            self.messages += 1;
            self.has_relay_message |= stored.unreadable || stored.copy.is_some();
            if stored.id.is_some() || stored.unreadable {
                self.tail.marked = self.tail.marked.max(stored.sequence);
            }
            if stored.position.is_some() {
                (self.tail.position, self.tail.sequence) = (stored.position, stored.sequence);
                self.tail.commit_time = stored.commit_time;
            }
            if self.messages <= LIMIT {
                let digest = |compares_subjects| stored.foreign_digest(&message.subject, compares_subjects);
                ids.extend(digest(false).zip(digest(true)));
            }
            oldest_time.get_or_insert(Timestamp(message.position.stored_at));
            last = Some(stored);
            ControlFlow::Continue(())
        };
        scan.read_heads(low..=high, &mut take).await?;
        self.ids.extend(ids.into_iter().rev());
        self.newest = self.newest.take().or(last);
        self.oldest_time = oldest_time.or(self.oldest_time);
        Ok(())
    }
}

/// Keeps a search within [`LIMIT`] messages where no event of the relay is known to exist.
struct ReadBudget {
    /// How many messages may still be read.
    remaining: u64,
    /// How many steps were charged to the budget.
    steps: usize,
    /// Whether the server sends only the messages on the relay's subjects.
    is_filtered_by_server: bool,
}

impl ReadBudget {
    /// Returns how many sequences the next step may cover, or `None` if the budget is used up. `messages_read` is the
    /// number of messages that the search has read so far.
    fn reserve_step(&mut self, messages_read: u64) -> Option<u64> {
        // A consumer may deliver this many messages beyond the end of the step, and they count, too.
        let excess = match self.steps {
            0 => FIRST_STEP,
            _ if self.is_filtered_by_server => messages_read.min(PREFETCH),
            _ => PREFETCH,
        };
        let length = if self.steps == 0 { FIRST_STEP } else { self.remaining.saturating_sub(excess) };
        if length < FIRST_STEP || self.steps == MAX_STEPS {
            return None;
        }
        // Without a server-side filter, every sequence costs a message. With one, `charge_received` counts them later.
        let cost = if self.is_filtered_by_server { excess } else { excess + length };
        self.remaining = self.remaining.saturating_sub(cost);
        self.steps += 1;
        Some(length)
    }

    /// Charges the messages that a step has received, unless `reserve_step` has already charged the whole step.
    fn charge_received(&mut self, messages: u64) {
        if self.is_filtered_by_server {
            self.remaining = self.remaining.saturating_sub(messages);
        }
    }
}

/// Finds the last event up to sequence `last`. If the relay is `known` to have stored an event, the search goes back at
/// least that far, even beyond `LIMIT` messages.
pub(super) async fn search(
    api: &JetStreamApi,
    (stream, space): (&str, &SubjectSpace),
    info: &StreamInfo,
    last: u64,
    known: Option<StoredEvent>,
) -> Result<Tail, Fault> {
    let source = SearchedStream { name: stream.to_owned(), created: info.created.clone(), subjects: space.clone() };
    let mut last_result = LAST_RESULT.lock().await;
    let cached = match last_result.clone().filter(|cached| known.is_none() && cached.source == source) {
        Some(cached) => cached.is_valid(api, info).await?.then_some(cached),
        None => None,
    };
    // With a valid cached result, only the messages that have arrived since need to be searched.
    let first = cached.as_ref().map_or(0, |cached| cached.newest.sequence + 1).max(info.state.first_seq).max(1);
    // With several filters, the server also sends the messages on other subjects.
    let is_filtered_by_server = stored_subjects(space, info.config.subject_transform.as_ref()).len() == 1;
    let mut budget = ReadBudget { remaining: LIMIT, steps: 0, is_filtered_by_server };
    let mut scan = HeaderScan::new(api, stream, space, info);
    let mut found = TailSearch::default();
    let mut end = last + 1;
    let mut step = FIRST_STEP;
    // Each step reads `low..end`. Down to `floor`, where events of the relay are known to exist, the steps grow
    // exponentially and have no budget. Below `floor`, they are charged to the budget.
    while end > first && found.tail.position.is_none() {
        let floor = if found.has_relay_message { first } else { known.map_or(end, |known| known.sequence) };
        let is_charged = floor >= end;
        let low = if is_charged {
            let Some(length) = budget.reserve_step(found.messages) else { break };
            end.saturating_sub(length).max(first)
        } else {
            end.saturating_sub(step).max(floor).max(first)
        };
        let messages_before = scan.messages();
        found.read(&mut scan, low, end - 1).await?;
        let received = scan.messages() - messages_before;
        if is_charged {
            budget.charge_received(received);
        }
        end = low;
        if received < FULL_STEP {
            step = step.saturating_mul(STEP_FACTOR);
        }
    }
    let TailSearch { mut tail, has_relay_message, newest, oldest_time, mut ids, .. } = found;
    if tail.position.is_none() && !has_relay_message {
        // No relay has published here. Cache the foreign ids, merged with the cached ones if the two ranges adjoin.
        let adjoining = if end <= first { cached } else { None };
        tail.history = match (adjoining, newest) {
            (cached, None) => cached,
            (Some(cached), Some(newest)) => {
                // A relay that waits for its first event must not collect ids without limit.
                ids.extend(cached.ids.iter().take((2 * LIMIT as usize).saturating_sub(ids.len())));
                let (first, unread_before) = (cached.first, cached.unread_before);
                Some(Arc::new(ForeignHistory { source, first, newest, unread_before, ids }))
            }
            (None, Some(newest)) => {
                let oldest = if end > info.state.first_seq { scan.next(info.state.first_seq).await? } else { None };
                let unread_before = oldest.filter(|oldest| oldest.sequence < end).and(oldest_time);
                Some(Arc::new(ForeignHistory { source, first: end, newest, unread_before, ids }))
            }
        };
        last_result.clone_from(&tail.history);
    }
    Ok(Tail { messages_read: scan.messages(), marked: tail.marked.max(tail.sequence), ..tail })
}

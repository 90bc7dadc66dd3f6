//! Reads any range of a stream, for an operator who looks for events.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::SeekTarget;
use waljet_stream::{Archive, Excerpt, Message};

use super::Streams;
use super::times::first_kept;

/// Gets the messages of a range.
type Take<'a> = &'a mut (dyn FnMut(Message) + Send);
/// Says whether a message is needed, of which only the position and the id are known.
type IsNeeded<'a> = &'a (dyn Fn(Message) -> bool + Sync);

/// The messages that a stream had at one moment. Each method may be cancelled.
#[derive(Debug)]
pub(crate) struct StreamSearch {
    store: Option<waljet_jetstream::StreamSearch>,
    archive: Option<Arc<dyn Archive>>,
    sequences: Range<u64>,
}

impl Streams {
    /// Looks at a stream, to read the messages that were published to the subjects of `space`.
    pub(crate) fn search<'a>(&'a self, name: &'a str, space: &'a str) -> BoxFuture<'a, Result<StreamSearch, Fault>> {
        Box::pin(async move {
            let archive = self.archive_of(name);
            let Some(client) = self.client().await? else {
                let times = self.times(name).await?;
                return Ok(StreamSearch {
                    store: None,
                    archive,
                    sequences: times.first..times.first.max(times.last + 1),
                });
            };
            let store = waljet_jetstream::StreamSearch::open(client, &self.nats, (name, space)).await?;
            let sequences = first_kept(archive.as_ref(), store.sequences().start).await?..store.sequences().end;
            Ok(StreamSearch { store: Some(store), archive, sequences })
        })
    }

    /// Returns a sequence from which the relay's stream has all events that were committed since a time.
    pub(crate) async fn first_since(&self, name: &str, time: Timestamp) -> Result<u64, Fault> {
        let Some(client) = self.client().await?.filter(|_| self.archive.is_none()) else {
            return Ok(self.times(name).await?.last_before(time).await? + 1);
        };
        Ok(Box::pin(waljet_jetstream::seek(client, &self.nats, name, &self.space, SeekTarget::Time(time)))
            .await?
            .sequence)
    }
}

impl StreamSearch {
    pub(crate) fn sequences(&self) -> Range<u64> {
        self.sequences.clone()
    }

    /// Returns whether it can have messages whose rows are gone.
    pub(crate) fn has_store(&self) -> bool {
        self.store.is_some()
    }

    /// Reads the first message at or after a sequence. It may have only its position and its id.
    pub(crate) async fn next_id(&self, sequence: u64) -> Result<Option<Message>, Fault> {
        let (stored, mut evicted) = self.next_in_store(sequence).await?;
        let mut last = sequence;
        while let Some(archive) = self.archive.as_ref().filter(|_| !evicted.is_empty()) {
            let excerpt = archive.ids(evicted.start..=last).await?;
            if let Some(found) = advance(&mut evicted, excerpt).into_iter().next() {
                return Ok(Some(found));
            }
            last = evicted.end - 1;
        }
        Ok(stored)
    }

    /// Reads the message with a sequence, without its payload.
    pub(crate) async fn head(&self, sequence: u64) -> Result<Option<Message>, Fault> {
        match self.next_in_store(sequence).await?.0.filter(|found| found.position.sequence == sequence) {
            None => Ok(self.archived(sequence).await?.map(without_payload)),
            stored => Ok(stored),
        }
    }

    /// Reads the message with a sequence.
    pub(crate) async fn whole(&self, sequence: u64) -> Result<Option<Message>, Fault> {
        if let Some(store) = &self.store
            && let Some(found) = store.whole(sequence).await?
        {
            return Ok(Some(found));
        }
        self.archived(sequence).await
    }

    /// Gives the messages of a range to `take`, in order and without their payloads.
    pub(crate) fn read<'a>(&'a self, range: Range<u64>, take: Take<'a>) -> BoxFuture<'a, Result<(), Fault>> {
        self.read_needed(range, None, take)
    }

    /// The same, but it may leave out the messages that are not needed. The archive then reads far fewer rows.
    pub(crate) fn read_needed<'a>(
        &'a self,
        mut range: Range<u64>,
        is_needed: Option<IsNeeded<'a>>,
        take: Take<'a>,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            // The store may evict more while the archive is read, so it is asked again.
            while let Some(archive) = self.archive.as_ref().filter(|_| !range.is_empty()) {
                let evicted = range.start..self.next_in_store(range.start).await?.1.end.min(range.end);
                if evicted.is_empty() {
                    break;
                }
                range.start = evicted.end;
                match is_needed {
                    Some(is_needed) => read_needed_rows(&**archive, evicted, is_needed, take).await?,
                    None => read_rows(&**archive, evicted, take).await?,
                }
            }
            let Some(store) = &self.store else { return Ok(()) };
            store.read(range, take).await
        })
    }

    /// Returns the store's first message from a sequence on, and the sequences before that.
    async fn next_in_store(&self, sequence: u64) -> Result<(Option<Message>, Range<u64>), Fault> {
        let found = match &self.store {
            Some(store) => store.next(sequence).await?,
            None => None,
        };
        let end = found.as_ref().map_or(self.sequences.end, |found| found.position.sequence);
        Ok((found, sequence..end))
    }

    async fn archived(&self, sequence: u64) -> Result<Option<Message>, Fault> {
        let Some(archive) = &self.archive else { return Ok(None) };
        Ok(archive.read(sequence..=sequence).await?.messages.pop())
    }
}

async fn read_rows(archive: &dyn Archive, mut range: Range<u64>, take: Take<'_>) -> Result<(), Fault> {
    while !range.is_empty() {
        let excerpt = archive.read(range.start..=range.end - 1).await?;
        advance(&mut range, excerpt).into_iter().map(without_payload).for_each(&mut *take);
    }
    Ok(())
}

async fn read_needed_rows(
    archive: &dyn Archive,
    mut range: Range<u64>,
    is_needed: IsNeeded<'_>,
    take: Take<'_>,
) -> Result<(), Fault> {
    while !range.is_empty() {
        let excerpt = archive.ids(range.start..=range.end - 1).await?;
        let if_needed = |message: Message| Some(message.position.sequence).filter(|_| is_needed(message));
        let needed: Vec<u64> = advance(&mut range, excerpt).into_iter().filter_map(if_needed).collect();
        if let Some((first, last)) = needed.first().zip(needed.last()) {
            read_rows(archive, *first..last + 1, take).await?;
        }
    }
    Ok(())
}

/// Takes an excerpt off the beginning of a range. Nothing is left of it if the archive ends there.
fn advance(range: &mut Range<u64>, Excerpt { messages, last, .. }: Excerpt) -> Vec<Message> {
    range.start = if last < range.start { range.end } else { last + 1 };
    messages
}

fn without_payload(message: Message) -> Message {
    Message { payload: Bytes::new(), ..message }
}
